//! `shoal backup ls`, `verify` and `fetch`, which only read a repository.

use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use futures_util::TryStreamExt;
use serde_json::json;
use shoal_archive::digest::DigestWriter;
use shoal_backups::{Manifest, Repository, StreamKind};
use shoal_model::io::backups::SeriesState;
use shoal_model::rfc3339;
use shoal_model::spec::backup::is_directory;
use shoal_model::units::format_size;
use shoal_wire::v1::BackupSeries;
use tokio::io::AsyncWriteExt;

use super::source::{self, AtFlag, SourceFlags, describe_backup, describe_stream};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::{self, Format, note, print_line};
use crate::volumes::archive::{Output, until_interrupted};
use crate::volumes::progress::Progress;
use crate::{escape, interrupt};

#[derive(Args, Clone, Debug)]
pub(super) struct VerifyFlags {
    /// Backups, as in `shoal backup ls` [default: the latest of the cluster state, and of each volume and dump]
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// Verify every backup on the target
    #[arg(long, conflicts_with = "ids")]
    all: bool,
    #[command(flatten)]
    source: SourceFlags,
}

#[derive(Args, Clone, Debug)]
pub(super) struct FetchFlags {
    /// Name of a volume, path of a host's directory, or with --dump name of a dump, as in `shoal backup ls`
    name: String,
    /// Download a dump instead of a volume
    #[arg(long)]
    dump: bool,
    /// Download only this file, given by its path in the volume. It needs a restic target
    #[arg(long, value_name = "PATH", conflicts_with = "dump")]
    file: Option<PathBuf>,
    /// Write to this file, which is replaced only by a complete download. With --file, it can be a directory [default: standard output]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    #[command(flatten)]
    time: AtFlag,
    #[command(flatten)]
    source: SourceFlags,
}

fn describe_contents(backup: &Manifest) -> String {
    let streams = backup.streams.iter().map(|stream| describe_stream(stream.kind, &stream.name));
    Vec::from_iter(streams).join(", ") + if backup.is_empty { " (empty)" } else { "" }
}

pub(super) async fn list(client: &Client, flags: &SourceFlags, format: Format) -> Outcome {
    let mut listing = flags.open(client).await?.list().await?;
    source::warn_of_unreadable(&listing);
    listing.backups.sort_by_key(|backup| backup.taken);
    if matches!(format, Format::Json) {
        let object = |backup: &Manifest| {
            let contents = backup.streams.iter().map(
                |stream| json!({ "kind": stream.kind, "name": stream.name, "bytes": stream.bytes }),
            );
            json!({
                "id": backup.id.to_string(),
                "taken": rfc3339::from_wall(backup.taken),
                "cluster": backup.cluster(),
                "stored_bytes": backup.stored_bytes(),
                "contents": Vec::from_iter(contents),
            })
        };
        return output::json(&listing.backups.iter().map(object).collect());
    }
    let row = |backup: &Manifest| {
        vec![
            backup.id.to_string(),
            rfc3339::with_seconds(backup.taken),
            format_size(backup.bytes()),
            format_size(backup.stored_bytes()),
            backup.cluster().to_owned(),
            describe_contents(backup),
        ]
    };
    output::table(
        &["ID", "TAKEN", "SIZE", "STORED", "CLUSTER", "CONTENTS"],
        &Vec::from_iter(listing.backups.iter().map(row)),
    )
}

pub(super) async fn verify(client: &Client, flags: &VerifyFlags) -> Outcome {
    let repository = flags.source.open(client).await?;
    let listing = repository.list().await?;
    source::warn_of_unreadable(&listing);
    let find = |id: &String| {
        let found = listing.backups.iter().find(|backup| backup.id.to_string() == *id);
        found.ok_or_else(|| Failure::failed(format!("the target has no readable backup {id}")))
    };
    let (backups, mut failures): (Vec<&Manifest>, usize) = if flags.all {
        (listing.backups.iter().collect(), listing.unreadable.len())
    } else if flags.ids.is_empty() {
        (listing.latest(None, |_| true), listing.unreadable_latest().count())
    } else {
        (flags.ids.iter().map(find).collect::<Result<_, _>>()?, 0)
    };
    let total = backups.len() + failures;
    for backup in backups {
        let result = read_back(&repository, backup).await;
        interrupt::check()?;
        failures += usize::from(result.is_err());
        let verdict = result.map_or_else(|failure| failure.message, |()| "intact".to_owned());
        // A closed pipe must not look like a successful verification.
        print_line(format!(
            "{} ({}): {verdict}",
            describe_backup(backup),
            describe_contents(backup)
        ))
        .map_err(|failure| Failure::failed(failure.message))?;
    }
    let remedy = if repository.is_restic() {
        "new backups would share the damaged data, so run `restic check --read-data` and follow its advice"
    } else {
        "check the target, and take new ones with `shoal backup run`"
    };
    match (total, failures) {
        (0, _) => Err(Failure::failed("the target has no backups")),
        (_, 0) if flags.ids.is_empty() => check_complete(&flags.source.list_series(client).await?),
        (_, 0) => Ok(()),
        _ => {
            Err(Failure::failed(format!("{failures} of {total} backups cannot be read: {remedy}")))
        }
    }
}

/// Fails for the data of which the target has no backup although one is due, because intact backups would suggest that all is well.
fn check_complete(series: &[BackupSeries]) -> Outcome {
    // Pinned data gains sources under the same name, so the earlier backups of a failing series may lack some.
    let has_failed = |one: &BackupSeries| {
        one.series.starts_with("pinned/") && one.state == SeriesState::Failed.name()
    };
    let lacking =
        series.iter().filter(|one| one.last.is_none() || has_failed(one)).filter_map(|one| {
            Some(escape::line(&format!("{}: {}", one.series, one.problem.as_ref()?)))
        });
    match Vec::from_iter(lacking).join("\n- ") {
        lines if lines.is_empty() => Ok(()),
        lines => Err(Failure::failed(format!("the backups are incomplete:\n- {lines}"))),
    }
}

/// Downloads and authenticates all streams of a backup.
pub(super) async fn read_back(repository: &Repository, backup: &Manifest) -> Outcome {
    let progress = Progress::default();
    progress.phase(format!("verifying {}", describe_contents(backup)), Some(backup.bytes()));
    let work = async {
        for index in 0..backup.streams.len() {
            let mut chunks = repository.read(backup, index);
            while let Some(chunk) = chunks.try_next().await? {
                progress.add(chunk.len());
            }
        }
        Ok(())
    };
    interrupt::cancellable(progress.show_during(false, work)).await?
}

pub(super) async fn fetch(client: &Client, flags: &FetchFlags) -> Outcome {
    let path = flags.output.as_deref().filter(|path| *path != Path::new("-"));
    let path = path.map(|path| match flags.file.as_deref().and_then(Path::file_name) {
        Some(name) if path.is_dir() => path.join(name),
        _ => path.to_owned(),
    });
    let path = path.as_deref();
    if path.is_none() && io::stdout().is_terminal() {
        return Err(Failure::usage(
            "refusing to write a backup to a terminal: redirect the output, or use -o FILE",
        ));
    }
    let repository = flags.source.open(client).await?;
    let history = flags.source.history(client, &flags.time).await?;
    let listing = source::list_for_restore(&repository, &history).await?;
    let kind = if flags.dump { StreamKind::Dump } else { StreamKind::Volume };
    let stream = flags.name.trim_end_matches('/');
    let (backup, index) =
        source::select_checked(client, &listing, kind, stream, flags.time.at).await?;
    // A directory has no other way to be restored.
    if is_directory(&flags.name) && flags.time.at.is_none() {
        super::restore_volume::plan::check_not_shrunk(&listing, backup)?;
    }
    let mut subject = describe_stream(kind, &flags.name);
    let (bytes, mut chunks) = match &flags.file {
        None => (backup.streams[index].bytes, repository.read(backup, index)),
        Some(_) if !repository.is_restic() => {
            return Err(Failure::usage(
                "--file needs a restic target. On this one, pipe the whole archive into `tar -x ./PATH`",
            ));
        }
        Some(file) => {
            let found = repository.read_file(backup, index, file).await?;
            let missing = format!(
                "{subject} has no regular file {} in {}. The path is relative to its root. For a directory, pipe the whole archive into `tar -x ./PATH`",
                file.display(),
                describe_backup(backup)
            );
            subject = format!("{} of {subject}", file.display());
            found.ok_or_else(|| Failure::failed(missing))?
        }
    };
    let name = path.map_or("the output".into(), Path::to_string_lossy);
    let unwritable = |error: io::Error| Failure::failed(format!("cannot write {name}: {error}"));
    let mut output = Output::open(path).map_err(unwritable)?;
    let progress = Progress::default();
    progress.phase(format!("fetching {subject}"), Some(bytes));
    let work = Box::pin(async {
        // Outside the target, only the digest reveals damage to an archive.
        let is_archive = kind == StreamKind::Volume && flags.file.is_none();
        let mut digested = is_archive.then(|| DigestWriter::new(Vec::new()));
        while let Some(mut chunk) = chunks.try_next().await? {
            progress.add(chunk.len());
            if let Some(digested) = &mut digested {
                digested.write_all(&chunk).map_err(unwritable)?;
                chunk = std::mem::take(digested.get_mut()).into();
            }
            output.file.write_all(&chunk).await.map_err(unwritable)?;
        }
        if let Some(digested) = digested {
            let end = digested.finish().map_err(unwritable)?;
            output.file.write_all(&end).await.map_err(unwritable)?;
        }
        output.finish().await.map_err(unwritable)
    });
    progress.show_during(false, until_interrupted(work)).await?;
    note(format!(
        "fetched {subject} from {}: {}",
        describe_backup(backup),
        format_size(progress.bytes())
    ));
    Ok(())
}
