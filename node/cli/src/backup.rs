//! `shoal backup` and `shoal restore`.
//!
//! Commands that read backups contact the target themselves, so that they also work when no node is left.

mod coverage;
mod file;
mod history;
mod inspect;
mod location;
mod planner;
mod prune;
mod relay;
mod restore_cluster;
mod restore_stack;
pub(crate) mod restore_volume;
mod run_stack;
mod schedule;
mod source;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};

use self::location::S3Flags;
pub(crate) use self::schedule::TargetName;
use self::source::{AtFlag, SourceFlags};
use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::Format;
use crate::service::FormatFlag;

#[derive(Args, Clone, Debug)]
#[command(subcommand_negates_reqs = true)]
pub(crate) struct BackupFlags {
    #[command(subcommand)]
    command: Option<BackupCommand>,
    /// Write the cluster state, without volumes and images, to this file; it is replaced only by a complete backup of the
    /// same cluster
    #[arg(required = true)]
    file: Option<PathBuf>,
    /// Encrypt FILE with the key in this file, such as that of an earlier backup [default: print a new key]
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

#[derive(Subcommand, Clone, Debug)]
enum BackupCommand {
    /// Manage the targets of scheduled backups
    #[command(subcommand)]
    Target(schedule::TargetCommand),
    /// Take all scheduled backups now, and wait for them
    Run {
        /// The target's name [default: all that are not paused]
        target: Option<String>,
        /// Back up only this stack, and the cluster state
        #[arg(long, value_name = "STACK", value_parser = restore_stack::parse_name)]
        stack: Option<String>,
    },
    /// Show the last and the next backup of each volume, each dump and the cluster state, and the volumes without backups
    Status(FormatFlag),
    /// Delete the backups that a changed schedule or retention no longer keeps, after asking
    Prune(prune::PruneFlags),
    /// List the backups on a target
    #[command(alias = "list")]
    Ls {
        #[command(flatten)]
        source: SourceFlags,
        #[command(flatten)]
        format: FormatFlag,
    },
    /// Download backups, and check that every byte can be decrypted and decompressed
    Verify(inspect::VerifyFlags),
    /// Download a volume's tar archive, one of its files, or a service's dump
    Fetch(inspect::FetchFlags),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct RestoreFlags {
    /// A file written by `shoal backup FILE`
    #[arg(required_unless_present_any = ["from", "stack"], conflicts_with_all = ["from", "at", "cluster", "hold", "S3Flags"])]
    file: Option<PathBuf>,
    /// Restore the cluster state and the volumes from s3://BUCKET/PREFIX, a directory or restic:LOCATION. Repeat it after an interruption
    #[arg(long, value_name = "LOCATION")]
    from: Option<String>,
    /// Read the backup's key from a file; `-` is standard input
    #[arg(long, value_name = "FILE", default_value = "-")]
    key_file: PathBuf,
    /// Only check that the key opens FILE; this needs no node
    #[arg(long = "dry-run", conflicts_with = "from")]
    check: bool,
    /// Start no service until `shoal service resume`, for example in a drill or a twin
    #[arg(long)]
    hold: bool,
    #[command(flatten)]
    single: restore_stack::StackFlags,
    #[command(flatten)]
    time: AtFlag,
    #[command(flatten)]
    s3: S3Flags,
}

impl From<shoal_backups::Error> for Failure {
    fn from(error: shoal_backups::Error) -> Self {
        Self::failed(error.to_string())
    }
}

pub(crate) async fn run(client: &Client, flags: BackupFlags) -> Outcome {
    let command = match (flags.command, flags.file, flags.key_file) {
        (None, Some(path), key_file) => {
            check_not_mistyped(&path)?;
            return file::create(client, &path, key_file.as_deref()).await;
        }
        (Some(command), None, None) => command,
        _ => {
            return Err(Failure::usage("give either a file, or a command followed by its options"));
        }
    };
    match command {
        BackupCommand::Target(command) => schedule::manage_targets(client, command).await,
        BackupCommand::Run { target, stack } => {
            schedule::run_now(client, target, stack.as_deref()).await
        }
        BackupCommand::Status(flags) => {
            let is_json = flags.format == Format::Json;
            schedule::show_status(client, flags).await?;
            if is_json { Ok(()) } else { coverage::print_uncovered(client).await }
        }
        BackupCommand::Prune(flags) => prune::run(client, flags).await,
        BackupCommand::Ls { source, format } => inspect::list(client, &source, format.format).await,
        BackupCommand::Verify(flags) => inspect::verify(client, &flags).await,
        BackupCommand::Fetch(flags) => inspect::fetch(client, &flags).await,
    }
}

/// `shoal backup verfy` would otherwise write a file of that name and succeed.
fn check_not_mistyped(path: &Path) -> Outcome {
    let typed = path.to_string_lossy();
    let commands = BackupCommand::augment_subcommands(clap::Command::new("backup"));
    let mut names = commands.get_subcommands().map(clap::Command::get_name);
    match names.find(|name| strsim::osa_distance(name, &typed) == 1) {
        Some(name) if typed.chars().all(char::is_alphabetic) && !path.exists() => {
            Err(Failure::usage(format!(
                "did you mean `shoal backup {name}`? To write a file of this name, use ./{typed}"
            )))
        }
        _ => Ok(()),
    }
}

pub(crate) async fn restore(client: &Client, flags: &RestoreFlags) -> Outcome {
    if let Some(stack) = &flags.single.stack {
        let key_file = Some(flags.key_file.clone()).filter(|path| path != Path::new("-"));
        let source = SourceFlags { from: flags.from.clone(), key_file, s3: flags.s3.clone() };
        return Box::pin(restore_stack::run(
            client,
            stack,
            &flags.single,
            &source,
            &flags.time,
            flags.hold,
        ))
        .await;
    }
    match (&flags.file, &flags.from) {
        (Some(path), None) => file::restore(client, path, flags).await,
        (None, Some(location)) => restore_cluster::run(client, location, flags).await,
        _ => Err(Failure::usage("give either a file or --from")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mistyped_command_is_not_taken_for_a_file() {
        for (typed, is_file) in [
            ("verfy", false),
            ("stauts", false),
            ("./verfy", true),
            ("state", true),
            ("run1", true),
        ] {
            assert_eq!(check_not_mistyped(Path::new(typed)).is_ok(), is_file, "{typed}");
        }
    }
}
