//! `shoal volume`: replicated volumes, their backups and their conflict copies.

pub(crate) mod archive;
mod conflict_copies;
mod convert;
pub(crate) mod found;
pub(crate) mod progress;
pub(crate) mod removal;
pub(crate) mod way_back;

use std::path::PathBuf;

use clap::Subcommand;
use http_body_util::Empty;
use hyper::Method;
use membership::time::Millis;
use shoal_model::units::{format_size, parse_duration};
use shoal_wire::v1::{StandbyCopy, Volume};

use self::archive::restore_failure;
use crate::age;
use crate::backup::restore_volume::{self, VolumeRestoreFlags};
use crate::client::{Client, url_encode};
use crate::exit::Outcome;
use crate::output::{self, note, print_line};
use crate::service::FormatFlag;

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum VolumeCommand {
    /// List replicated volumes with their size, services, writer and standby copies
    #[command(alias = "list")]
    Ls {
        /// List conflict copies instead
        #[arg(long)]
        conflicts: bool,
        #[command(flatten)]
        format: FormatFlag,
    },
    /// Write a crash-consistent tar archive of a volume, while its service keeps running
    ///
    /// Works on any node for replicated volumes and conflict copies, and for the plain local volumes of this node. Each export
    /// covers one volume: archives of several volumes are consistent with each other only if the service is scaled to
    /// 0.
    Export {
        /// Name of a volume or a conflict copy
        volume: String,
        /// Write to this file, which is replaced only by a complete archive [default: standard output]
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
        /// Read this host's data, for example a standby copy, instead of the writer's
        #[arg(long, value_name = "HOST")]
        node: Option<String>,
        /// Suppress progress output
        #[arg(short, long)]
        quiet: bool,
    },
    /// Replace a volume's data with a tar archive; the previous data is kept as a conflict copy
    ///
    /// Scale the volume's services to 0 first. The volume and its service need not exist yet. Each import covers one
    /// volume.
    Import {
        /// Name of the volume
        volume: String,
        /// A tar archive, plain or compressed with gzip or zstd [default: standard input]
        file: Option<PathBuf>,
        /// Put the data on this host [default: the last writer if it is reachable, else this node]
        #[arg(long, value_name = "HOST")]
        node: Option<String>,
        /// Suppress progress output
        #[arg(short, long)]
        quiet: bool,
    },
    /// Replace the data of a volume, and of the others that its services mount, with a backup; the previous data is kept as conflict copies
    ///
    /// Scale the volume's services to 0 first, or pass --stop.
    Restore(Box<VolumeRestoreFlags>),
    /// Give a volume and the others of the same services a size, so that they are replicated from snapshots
    ///
    /// It checks the hosts, proposes a size and asks. The standby copies are then converted while the service runs, and the service
    /// is stopped only for one move. After an interruption, run the command again.
    Convert(convert::ConvertFlags),
    /// Make a conflict copy the volume's data; the previous data is kept as a conflict copy
    ///
    /// Scale the volume's services to 0 first.
    Promote {
        /// Name or id, as in `shoal volume ls --conflicts`
        conflict_copy: String,
    },
    /// Promote one host's copy of a volume, although it may lack an unreachable writer's latest writes
    ///
    /// Use this when a service is waiting for data on a host that will not return. If the chosen host has no copy, it
    /// fetches the newest reachable one. The volume starts empty only if its last writer has lost it and there is no copy.
    ForcePromote {
        /// Name of a replicated volume
        volume: String,
        /// The host whose data is used [default: this node]
        #[arg(long, value_name = "HOST")]
        node: Option<String>,
    },
    /// Delete conflict copies or, with --data, volumes, on whichever hosts they are
    ///
    /// It asks first. A host that is down deletes its copies when it returns.
    #[command(alias = "remove")]
    Rm {
        /// Names or ids, as in `shoal volume ls --conflicts`
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// Delete the volumes of these names, which no service may use, with their standby copies
        #[arg(long)]
        data: bool,
        /// Do not ask, even if a copy may be all that is left of its volume
        #[arg(short, long)]
        yes: bool,
    },
    /// Delete all conflict copies, optionally filtered by volume or age
    ///
    /// A copy is kept while no reachable host has its volume's data.
    Prune {
        /// Only the conflict copies of these volumes
        volumes: Vec<String>,
        /// Only those older than this, such as 30d or 12h
        #[arg(long, value_name = "AGE", value_parser = parse_duration)]
        older_than: Option<Millis>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

pub(crate) async fn run(client: &Client, command: VolumeCommand) -> Outcome {
    match command {
        VolumeCommand::Ls { conflicts: false, format } => {
            output::show(format.format, client.get("/shoal/v1/volumes").await?, table)
        }
        VolumeCommand::Ls { format, .. } => conflict_copies::list(client, format.format).await,
        VolumeCommand::Export { volume, output, node, quiet } => {
            archive::export(client, &volume, output.as_deref(), node.as_deref(), quiet).await
        }
        VolumeCommand::Import { volume, file, node, quiet } => {
            archive::import(client, &volume, file.as_deref(), node.as_deref(), quiet).await
        }
        VolumeCommand::Restore(flags) => Box::pin(restore_volume::run(client, &flags)).await,
        VolumeCommand::Convert(flags) => Box::pin(convert::run(client, &flags)).await,
        VolumeCommand::Promote { conflict_copy } => {
            conflict_copies::promote(client, &conflict_copy).await
        }
        VolumeCommand::ForcePromote { volume, node } => {
            let path = action_path(&volume, "force-promote", node.as_deref());
            client.transfer(Method::POST, &path, Empty::new()).await.map_err(restore_failure)?;
            let host = node.as_deref().unwrap_or("this node");
            print_line(format!("{volume}: its service continues with the data on {host}"))
        }
        VolumeCommand::Rm { names, data: true, yes } => removal::remove(client, &names, yes).await,
        VolumeCommand::Rm { names, yes, .. } => conflict_copies::remove(client, &names, yes).await,
        VolumeCommand::Prune { volumes, older_than, yes } => {
            conflict_copies::prune(client, &volumes, older_than, yes).await
        }
    }
}

fn action_path(volume: &str, action: &str, node: Option<&str>) -> String {
    let query = node.map(|node| format!("?node={}", url_encode(node))).unwrap_or_default();
    format!("/shoal/v1/volumes/{}/{action}{query}", url_encode(volume))
}

fn table(volumes: Vec<Volume>) -> Outcome {
    let rows: Vec<Vec<String>> = volumes.into_iter().map(row).collect();
    output::table(&["VOLUME", "WRITER", "SINCE", "SIZE", "SERVICES", "STANDBY COPIES"], &rows)?;
    if rows.is_empty() {
        note("no volume is replicated: add volume-label=shoal.copies=1 to a service's mount");
    }
    Ok(())
}

/// Shorter freezes appear only in the JSON output.
const NOTABLE_FREEZE_MS: u64 = 100;

fn row(volume: Volume) -> Vec<String> {
    let or_none = |text: String| if text.is_empty() { "none".to_owned() } else { text };
    let copy = |copy: StandbyCopy| {
        let verified = copy.verified_ms.map(|ms| age::format_duration((ms / 1_000) as i64));
        let verified = verified.map(|span| format!(", verified {span} ago")).unwrap_or_default();
        let mismatches = match copy.mismatches {
            0 => String::new(),
            count => format!(", scrub mismatches: {count}"),
        };
        format!("{}: {}{verified}{mismatches}", copy.host, copy.status.unwrap_or(copy.state))
    };
    let mut copies = or_none(volume.copies.into_iter().map(copy).collect::<Vec<_>>().join("; "));
    if volume.awaits_second_host {
        copies.push_str(" until there is a second host");
    }
    if volume.method.as_deref() == Some("snapshots") {
        copies.push_str("; from snapshots");
    }
    let long_freeze = volume.freeze_ms.filter(|ms| *ms >= NOTABLE_FREEZE_MS);
    copies.extend(long_freeze.map(|ms| format!("; last freeze {ms} ms")));
    copies.extend(volume.problem.map(|problem| format!("; writer: {problem}")));
    let services = or_none(volume.services.join(","));
    let mut used = size(volume.bytes);
    used.extend(volume.size_bytes.map(|bytes| format!(" of {}", format_size(bytes))));
    vec![volume.name, volume.host, age::ago(&volume.since), used, services, copies]
}

fn size(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "unknown".to_owned(), format_size)
}
