//! Compares how many files a container may open by default on each host.
//!
//! The packages of Docker 29 have lowered that limit from about a million to 1,024. In a mixed cluster, a service can therefore
//! run out of file descriptors only after a failover.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use membership::id::NodeId;
use shoal_api::v1::Check;
use shoal_core::Node;

use crate::{LocalNode, peer_rpc};

const SUBJECT: &str = "limits";
/// Each host starts a container. This is shorter than the client's timeout, so that the other results still reach it.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns `None` if no healthy host runs containers.
pub(super) async fn check(node: &LocalNode) -> Option<Check> {
    let hosts = node.core.read(docker_hosts).await.filter(|hosts| !hosts.is_empty())?;
    let limits = hosts.into_iter().map(|(id, name)| async move {
        let limit = tokio::time::timeout(TIMEOUT, measure(node, id)).await;
        (name, limit.unwrap_or_else(|_| Err("no response in time".to_owned())))
    });
    Some(compare(join_all(limits).await))
}

/// Restricted hosts are left out, because they take no requests.
fn docker_hosts(node: &Node) -> Vec<(NodeId, String)> {
    let healthy = node.healthy_hosts();
    let mut members = node.members();
    members.retain(|member| {
        let has_docker = member.profile.as_ref().is_some_and(|profile| profile.runtime == "docker");
        has_docker && member.pool.is_none() && healthy.contains_key(&member.id)
    });
    members.into_iter().map(|member| (member.id, member.name)).collect()
}

async fn measure(node: &LocalNode, host: NodeId) -> Result<u64, String> {
    match &node.volume_admin {
        Some(admin) if host == node.gossip.node() => admin.anchor.measure_open_file_limit().await,
        _ => peer_rpc::open_file_limit(&node.gossip, host).await,
    }
}

/// A host that cannot be measured is named, but causes no warning.
fn compare(hosts: Vec<(String, Result<u64, String>)>) -> Check {
    let mut groups: BTreeMap<Result<u64, String>, Vec<String>> = BTreeMap::new();
    for (name, limit) in hosts {
        groups.entry(limit).or_default().push(name);
    }
    let differs = groups.keys().flatten().count() > 1;
    let describe = |(limit, mut names): (Result<u64, String>, Vec<String>)| {
        names.sort_unstable();
        match limit {
            Ok(limit) => format!("{limit} on {}", names.join(", ")),
            Err(reason) => format!("unknown on {} ({reason})", names.join(", ")),
        }
    };
    let list = Vec::from_iter(groups.into_iter().map(describe)).join("; ");
    if !differs {
        return Check::ok(SUBJECT, format!("containers' default limit of open files is {list}"));
    }
    Check::warning(
        SUBJECT,
        format!(
            "containers' default limit of open files differs, so a service may run out of them after it moves: {list}. \
             Set the same `default-ulimits` in each engine's daemon.json, or give the services `ulimits`"
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_limits_that_are_known_to_differ_cause_a_warning() {
        let check = |second: u64| {
            let hosts = [("c", Ok(1_024)), ("b", Ok(second)), ("a", Err("timed out".to_owned()))];
            compare(hosts.map(|(name, limit)| (name.to_owned(), limit)).into())
        };
        let (same, different) = (check(1_024), check(65_536));
        assert_eq!((same.result.as_str(), different.result.as_str()), (Check::OK, Check::WARNING));
        assert!(same.text.ends_with("1024 on b, c; unknown on a (timed out)"), "{}", same.text);
        assert!(different.text.contains("1024 on c; 65536 on b; unknown"), "{}", different.text);
    }
}
