//! `shoal backup FILE` and `shoal restore FILE`: the cluster state in an encrypted file.
//!
//! The state is that of the node that is asked, so the command warns if other members may have changes that it lacks.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::Method;
use membership::record::{Kind, Record};
use shoal_backups::state::{self as backup, BackupError, ClusterState};
use shoal_files::AtomicFile;
use shoal_model::io::problem::ProblemKind;
use shoal_model::spec::document::DocumentBody;
use shoal_model::spec::floating::AddressSpec;
use shoal_secrets::secret_key::{BACKUP_PREFIX, SecretKey};
use shoal_wire::v1::Status;
use tokio::time::{sleep, timeout};

use super::RestoreFlags;
use super::location::read_key;
use crate::client::{Client, ClientError};
use crate::exit::{Failure, Outcome};
use crate::output::{note, print_line, print_secret, short_id};

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

fn holds_key(file: &Path) -> bool {
    shoal_files::read_text(file, 1024)
        .is_ok_and(|text| text.trim_start().starts_with(BACKUP_PREFIX))
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    matches!((one.canonicalize(), other.canonicalize()), (Ok(one), Ok(other)) if one == other)
}

/// The kind that a user would call a record's object. All Kubernetes objects but workloads are stored as configs.
fn object_kind(record: &Record) -> Option<Kind> {
    match DocumentBody::decode(record) {
        Some(document) if document.name.contains("_secrets/") => Some(Kind::Secret),
        Some(document) => document.name.contains("_configmaps/").then_some(Kind::Config),
        None => record.body.as_ref().map(|_| record.key.kind),
    }
}

pub(super) fn describe(state: &ClusterState) -> String {
    let kinds = Vec::from_iter(state.records.iter().filter_map(object_kind));
    let count = |wanted| kinds.iter().filter(|kind| **kind == wanted).count();
    let (services, secrets, configs) =
        (count(Kind::Service), count(Kind::Secret), count(Kind::Config));
    format!("services: {services}, secrets: {secrets}, configs: {configs}")
}

/// Reads a backup file, or only the first bytes of any other file.
fn read_backup(path: &Path) -> io::Result<Vec<u8>> {
    let source = File::open(path)?;
    let mut file = Vec::new();
    (&source).take(1024).read_to_end(&mut file)?;
    if backup::split_header(&file).is_ok() {
        source.take(backup::MAX_BYTES as u64).read_to_end(&mut file)?;
    }
    Ok(file)
}

/// Refuses to replace anything but a backup of this cluster. The existing backup is kept under another name if its cluster is
/// unknown, or if this cluster has been emptied since.
fn protect_existing(path: &Path, state: &ClusterState, key: &SecretKey) -> io::Result<()> {
    let file = match read_backup(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    let existing =
        backup::decrypt(&file, key).ok().and_then(|bytes| ClusterState::decode(&bytes).ok());
    let origin = match backup::split_header(&file) {
        Ok((origin, _)) => origin.or_else(|| existing.as_ref().map(ClusterState::origin)),
        Err(BackupError::NotABackup) if file.is_empty() => return Ok(()),
        Err(BackupError::NotABackup) => {
            return Err(io::Error::other("it exists and is not a backup: name another file"));
        }
        Err(_) => None,
    };
    match origin {
        Some(origin) if !state.continues(&origin) => Err(io::Error::other(format!(
            "it holds a backup of cluster {}, whose state this node does not have. Restore it, or name another file",
            short_id(&origin.cluster)
        ))),
        Some(_) if !has_objects(state) && existing.as_ref().is_some_and(has_objects) => {
            keep_copy(path, "has services or secrets, unlike the cluster")
        }
        Some(_) => Ok(()),
        None => keep_copy(path, "may be of another cluster"),
    }
}

fn has_objects(state: &ClusterState) -> bool {
    let mut kinds = state.records.iter().filter_map(object_kind);
    kinds.any(|kind| matches!(kind, Kind::Service | Kind::Secret))
}

fn keep_copy(path: &Path, reason: &str) -> io::Result<()> {
    let mut kept = path.to_owned();
    while kept.exists() {
        kept.as_mut_os_string().push(".old");
    }
    std::fs::copy(path, &kept)?;
    File::open(&kept)?.sync_all()?;
    note(format!("the existing backup {reason}, and is kept as {}", kept.display()));
    Ok(())
}

pub(super) async fn fetch_state(client: &Client) -> Result<ClusterState, Failure> {
    fn failed(error: &dyn std::fmt::Display) -> Failure {
        Failure::failed(format!("cannot read the node's state: {error}"))
    }
    let bytes = transfer_state(client, "/shoal/v1/backup", Vec::new(), failed).await?;
    ClusterState::decode(&bytes).map_err(|error| failed(&error))
}

/// Posts a request whose body or response is a state, and returns the response. `failed` describes a slow or broken transfer.
pub(super) async fn transfer_state(
    client: &Client,
    path: &str,
    body: Vec<u8>,
    failed: fn(&dyn std::fmt::Display) -> Failure,
) -> Result<Bytes, Failure> {
    let download = async {
        let response = client.transfer(Method::POST, path, Full::new(Bytes::from(body))).await?;
        let body = Limited::new(response.into_body(), backup::MAX_BYTES).collect().await;
        body.map(|body| body.to_bytes()).map_err(|error| failed(&error))
    };
    timeout(TRANSFER_TIMEOUT, download).await.map_err(|error| failed(&error))?
}

pub(super) async fn create(
    client: &Client,
    backup_file: &Path,
    key_file: Option<&Path>,
) -> Outcome {
    let path = backup_file.display();
    let failed = |error: &dyn std::fmt::Display| {
        Failure::failed(format!("no backup was written to {path}: {error}"))
    };
    if backup_file.metadata().is_ok_and(|metadata| !metadata.is_file())
        || backup_file == Path::new("-")
    {
        return Err(Failure::usage(format!("{path} is not a regular file")));
    }
    if holds_key(backup_file) {
        return Err(Failure::usage(format!("{path} holds a backup's key: name another file")));
    }
    let key = match key_file {
        Some(file) if is_same_file(file, backup_file) => {
            return Err(Failure::usage(format!("{path} is the key file: name another file")));
        }
        Some(file) => read_key(file)?,
        None => SecretKey::generate(BACKUP_PREFIX).map_err(|error| failed(&error))?,
    };
    let mut file = AtomicFile::among_user_files(backup_file).map_err(|error| failed(&error))?;
    let state = fetch_state(client)
        .await
        .map_err(|error| Failure { code: error.code, ..failed(&error) })?;
    let bytes = state.encode().map_err(|error| failed(&error))?;
    protect_existing(backup_file, &state, &key).map_err(|error| failed(&error))?;
    let encrypted =
        backup::encrypt(&bytes, &state.origin(), &key).map_err(|error| failed(&error))?;
    file.file().write_all(&encrypted).map_err(|error| failed(&error))?;
    // The key goes first: a backup whose key was not printed must not replace an earlier one.
    if key_file.is_none() {
        print_secret(key.reveal()).map_err(|error| failed(&error))?;
        note(
            "\nKeep this key apart from the backup. It is shown only once, and nothing else opens the backup.",
        );
    }
    file.commit().map_err(|error| failed(&error))?;
    note(format!("wrote {path} ({})", describe(&state)));
    if let Ok(status) = client.get_as::<Status>("/shoal/v1/status").await {
        for outage in &status.outages {
            let is_own_disk =
                outage.kind == ProblemKind::Disk.name() && outage.subject == status.node.name;
            if is_own_disk || outage.kind == ProblemKind::Host.name() {
                note(format!(
                    "warning: the backup may lack changes that only other members have: {}",
                    outage.text
                ));
            }
        }
    }
    Ok(())
}

pub(super) async fn restore(client: &Client, backup_file: &Path, flags: &RestoreFlags) -> Outcome {
    let path = backup_file.display();
    let failed =
        |error: &dyn std::fmt::Display| Failure::failed(format!("cannot restore {path}: {error}"));
    let invalid = |error: BackupError| failed(&error);
    let file = read_backup(backup_file).map_err(|error| failed(&error))?;
    backup::split_header(&file).map_err(invalid)?;
    let bytes = backup::decrypt(&file, &read_key(&flags.key_file)?).map_err(invalid)?;
    let state = ClusterState::decode(&bytes).map_err(invalid)?;
    if flags.check {
        return print_line(format!("{path} is intact ({})", describe(&state)));
    }
    let status = upload_state(client, &state, Bytes::from_owner(bytes)).await?;
    print_line(format!("restored {path} ({})", describe(&state)))?;
    note(
        "\nThis node is the only member, with a new join token. Join the other hosts with empty data directories, and restore the volumes with `shoal volume import`.",
    );
    print_next_steps(&status, &state);
    Ok(())
}

/// Sends the encoded `state` to an empty node, and waits until that has restarted with it.
pub(super) async fn upload_state(
    client: &Client,
    state: &ClusterState,
    bytes: Bytes,
) -> Result<Status, Failure> {
    let cluster = state.token.cluster().to_string();
    let before = client.get_as::<Status>("/shoal/v1/status").await;
    let is_other_cluster = before.is_ok_and(|status| status.cluster.id != cluster);
    let upload = client.transfer(Method::POST, "/shoal/v1/restore", Full::new(bytes));
    let response = timeout(TRANSFER_TIMEOUT, upload)
        .await
        .map_err(|_| ClientError::Timeout(TRANSFER_TIMEOUT))?;
    let failure = match response {
        Ok(_) => Failure::not_converged(
            "the node has accepted the backup, but does not respond yet: check its log",
        ),
        // A slow node may restart before it has responded. Its cluster id then shows whether it has taken the backup.
        Err(error @ ClientError::Interrupted(_)) if is_other_cluster => error.into(),
        Err(error) => return Err(error.into()),
    };
    let restarted = async {
        loop {
            match client.get_as::<Status>("/shoal/v1/status").await {
                Ok(status) if status.cluster.id == cluster => return status,
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };
    timeout(RESTART_TIMEOUT, restarted).await.map_err(|_| failure)
}

pub(super) fn print_next_steps(status: &Status, state: &ClusterState) {
    let kinds = [ProblemKind::Held.name(), ProblemKind::Backup.name()];
    for outage in status.outages.iter().filter(|outage| kinds.contains(&outage.kind.as_str())) {
        note(format!("  {}", outage.text));
    }
    for spec in state.records.iter().filter_map(AddressSpec::decode) {
        note(format!("  floating address {} {}", spec.address, spec.describe_pause()));
    }
    if state.records.iter().any(|record| record.key == shoal_model::access::AUTOLOCK) {
        note(
            "\nAutolock is on, with the old cluster's key. Save the output of `docker swarm unlock-key` before this host reboots.",
        );
    }
}
