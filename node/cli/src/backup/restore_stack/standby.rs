//! Waits until the restored volumes have a standby copy.
//!
//! The volumes are replaced one by one, so for a moment the standby has a part of them. If the writer is lost just then, the restore
//! has to stay unfinished. An operator would otherwise promote that copy, and start the stack on it.

use std::collections::BTreeMap;
use std::time::Duration;

use shoal_wire::v1::{Member, Volume};
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::exit::{Failure, Outcome};
use crate::output::note;

/// The services are stopped meanwhile, so the copy of a large volume is not waited for.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// # Errors
/// A writer is lost, or replaced, before its standby has the data.
pub(super) async fn wait_for_copies(client: &Client, names: &[&str]) -> Outcome {
    let (deadline, mut writers) = (Instant::now() + TIMEOUT, BTreeMap::new());
    loop {
        let mut volumes: Vec<Volume> = client.get_as("/shoal/v1/volumes").await?;
        volumes.retain(|volume| names.contains(&volume.name.as_str()));
        let members: Vec<Member> = client.get_as("/shoal/v1/members").await?;
        let pending = find_pending(&volumes, &members, &mut writers)?;
        if pending.is_empty() {
            return Ok(());
        }
        if Instant::now() >= deadline {
            note(format!(
                "warning: no standby has the restored data of {} yet. If its host is lost before `shoal volume ls` shows a copy in sync, repeat the restore instead of promoting a copy",
                pending.join(", ")
            ));
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the volumes whose standbys lack the data. `writers` remembers the first host of each such volume.
fn find_pending<'v>(
    volumes: &'v [Volume],
    members: &[Member],
    writers: &mut BTreeMap<String, String>,
) -> Result<Vec<&'v str>, Failure> {
    let mut pending = Vec::new();
    for Volume { name, host, copies, unprotected, .. } in volumes {
        let is_pending = !copies.is_empty() && unprotected.is_some();
        if is_pending {
            writers.entry(name.clone()).or_insert_with(|| host.clone());
            pending.push(name.as_str());
        }
        let is_down = members.iter().any(|member| member.name == *host && member.state == "down");
        if let Some(writer) = writers.get(name)
            && (writer != host || is_pending && is_down)
        {
            return Err(Failure::failed(format!(
                "{writer} was lost before another host had the restored volume {name}"
            )));
        }
    }
    Ok(pending)
}

#[cfg(test)]
mod tests {
    use shoal_wire::v1::StandbyCopy;

    use super::*;

    fn volume(host: &str, is_in_sync: bool) -> [Volume; 1] {
        [Volume {
            name: "db".into(),
            host: host.into(),
            unprotected: (!is_in_sync).then(|| "it is syncing".into()),
            copies: vec![StandbyCopy::default()],
            ..Volume::default()
        }]
    }

    #[test]
    fn the_wait_fails_if_the_writer_is_lost_or_replaced_before_a_copy_is_in_sync() {
        let down = [Member { name: "h0".into(), state: "down".into(), ..Member::default() }];
        let (syncing, mut writers) = (volume("h0", false), BTreeMap::new());
        assert_eq!(find_pending(&syncing, &[], &mut writers).unwrap(), ["db"]);
        assert!(find_pending(&syncing, &down, &mut writers).is_err());
        assert!(find_pending(&volume("h1", true), &[], &mut writers).is_err());
        assert!(find_pending(&volume("h0", true), &down, &mut writers).unwrap().is_empty());
    }
}
