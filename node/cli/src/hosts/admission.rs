//! Waits until the cluster lists a host that `shoal node add` has set up.

use std::time::Duration;

use shoal_settings::DEFAULT_DATA_DIR;
use shoal_wire::v1::Member;
use tokio::time::{Instant, sleep};

use super::PROBE_SCRIPT;
use super::probe::HostProbe;
use super::ssh::SshTarget;
use crate::client::Client;
use crate::rosters::remember_destination;

/// How long a host may take to appear among the cluster's members.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn probe(login: &SshTarget) -> Result<HostProbe, String> {
    Ok(HostProbe::parse(&login.run("sh -s", PROBE_SCRIPT.as_bytes()).await?))
}

/// Returns the id of its node. The host's own word is not enough: one that was removed while it was cut off
/// still takes itself for a member.
pub(super) async fn wait_for_admission(
    client: &Client,
    login: &SshTarget,
    mut host: HostProbe,
) -> Result<String, String> {
    let (deadline, mut pause) = (Instant::now() + ADMISSION_TIMEOUT, Duration::ZERO);
    loop {
        host.check_not_removed()?;
        let members: Vec<Member> = client
            .get_as("/shoal/v1/members")
            .await
            .map_err(|error| format!("cannot check that it has joined: {error}"))?;
        let checked = check_admission(&members, host.node_id());
        if checked.is_ok() {
            remember_destination(host.node_id(), &login.destination);
        }
        if checked.is_ok() || Instant::now() >= deadline {
            return checked.map(|()| host.node_id().to_owned());
        }
        sleep(std::mem::replace(&mut pause, POLL_INTERVAL)).await;
        // The node may have started, or got another id, since the last probe.
        host = probe(login).await?;
    }
}

fn check_admission(members: &[Member], id: &str) -> Result<(), String> {
    match members.iter().find(|member| member.id == id) {
        Some(member) if member.state == "pending" => {
            Err(format!("it waits for `shoal node approve {}`", member.name))
        }
        Some(member) if member.state != "left" => Ok(()),
        _ => Err(format!(
            "the cluster does not list its node as a member: see `shoal status` there. If the host was removed, stop shoal there, move {DEFAULT_DATA_DIR} aside, and add it again"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_added_only_once_the_cluster_lists_it_as_a_member() {
        let check = |id: &str, state: &str| {
            check_admission(
                &[Member { id: id.into(), state: state.into(), ..Member::default() }],
                "n1",
            )
        };
        assert_eq!(check("n1", "alive"), Ok(()));
        assert!(check("n2", "alive").unwrap_err().contains("If the host was removed"));
        assert!(check("n1", "left").is_err());
        assert!(check("n1", "pending").unwrap_err().contains("shoal node approve"));
    }
}
