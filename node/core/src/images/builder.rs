//! Chooses the host that builds a project's images if the project names none.
//!
//! A build can use all of a host's memory and disk bandwidth, so it avoids the hosts that write a replicated volume. Apart from
//! that it stays where its cache is: a build without the cache is slow, and its result usually restarts the services.

use std::cmp::Reverse;

use membership::id::NodeId;

/// A member that is up.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BuildCandidate {
    pub id: NodeId,
    /// It is the node that the client talks to.
    pub is_me: bool,
    /// It takes new work, and its Docker engine responds.
    pub is_available: bool,
    pub architecture: String,
    pub memory_bytes: u64,
    /// It is the writer of a replicated volume.
    pub writes_volume: bool,
    /// The time of its latest build of the project, in nanoseconds since 1970.
    pub last_build: Option<i64>,
}

/// Returns `None` only if no candidate is this node.
///
/// This node is always eligible, because an operator may have drained it to keep it for builds. Other hosts need its architecture.
pub fn choose_builder(hosts: &[BuildCandidate]) -> Option<NodeId> {
    let me = hosts.iter().find(|host| host.is_me)?;
    let is_eligible = |host: &&BuildCandidate| {
        host.is_me || (host.is_available && host.architecture == me.architecture)
    };
    let best = hosts.iter().filter(is_eligible).min_by_key(|host| {
        let memory = Reverse(host.memory_bytes);
        (host.writes_volume, Reverse(host.last_build), !host.is_me, memory, host.id)
    });
    best.map(|host| host.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Chooses among four equal hosts after `edit`. The client talks to the one with index 1.
    fn choose(edit: impl FnOnce(&mut [BuildCandidate])) -> u128 {
        let mut hosts = [0, 1, 2, 3].map(|index| BuildCandidate {
            id: NodeId(index),
            is_me: index == 1,
            is_available: true,
            architecture: "x86_64".to_owned(),
            memory_bytes: 8,
            writes_volume: false,
            last_build: None,
        });
        edit(&mut hosts);
        let chosen = choose_builder(&hosts).unwrap();
        hosts.reverse();
        assert_eq!(choose_builder(&hosts), Some(chosen), "the order of the hosts matters");
        chosen.0
    }

    #[test]
    fn a_build_stays_with_the_latest_cache_or_else_with_the_node() {
        assert_eq!(choose(|hosts| hosts[3].memory_bytes = 64), 1);
        assert_eq!(choose(|hosts| hosts[1].is_available = false), 1);
        let chosen = choose(|hosts| {
            hosts[1].last_build = Some(5);
            hosts[2].last_build = Some(7);
            hosts[3].last_build = Some(6);
        });
        assert_eq!(chosen, 2);
    }

    #[test]
    fn a_build_leaves_a_writer_for_the_largest_other_host_although_its_cache_stays_behind() {
        assert_eq!(choose(|hosts| hosts[1].writes_volume = true), 0);
        let chosen = choose(|hosts| {
            hosts[1].writes_volume = true;
            hosts[1].last_build = Some(5);
            hosts[3].memory_bytes = 64;
        });
        assert_eq!(chosen, 3);
    }

    #[test]
    fn the_cache_decides_if_every_host_is_a_writer() {
        let chosen = choose(|hosts| {
            hosts.iter_mut().for_each(|host| host.writes_volume = true);
            hosts[2].last_build = Some(5);
        });
        assert_eq!(chosen, 2);
    }

    #[test]
    fn a_host_that_is_unavailable_or_has_another_architecture_is_not_chosen() {
        let chosen = choose(|hosts| {
            hosts[1].writes_volume = true;
            hosts[0].is_available = false;
            hosts[0].last_build = Some(5);
            hosts[2].architecture = "aarch64".to_owned();
            hosts[3].writes_volume = true;
        });
        assert_eq!(chosen, 1);
    }

    #[test]
    fn the_node_builds_if_it_is_alone() {
        choose(|hosts| {
            hosts[1].writes_volume = true;
            assert_eq!(choose_builder(&hosts[1..2]), Some(NodeId(1)));
        });
    }
}
