//! Reports which copies would remain of volumes whose writer is lost. Only a copy's own host knows its age, so
//! snapshots lack it.

use membership::member::MemberState;
use shoal_core::what_if::WhatIfPlan;
use shoal_model::spec::volume_policy::FAILOVER;

use super::volumes::copy_status;
use crate::backend::ReplicatedVolume;

/// Returns one note for each volume whose writer would be down.
pub(super) fn notes(plan: &WhatIfPlan, volumes: &[ReplicatedVolume]) -> Vec<String> {
    let is_down = |name: &str| {
        plan.hosts.iter().any(|host| host.name == name && host.state.1 == MemberState::Down)
    };
    let note = |ReplicatedVolume { term, copies, .. }: &ReplicatedVolume| {
        let left = copies.iter().filter(|(host, _)| !is_down(host));
        let left: Vec<String> = left
            .map(|(host, state)| {
                format!("its copy on {host} ({})", copy_status(state.as_ref(), term.policy))
            })
            .collect();
        let left = if left.is_empty() { "no copy".to_owned() } else { left.join(" and ") };
        if term.policy.never_fails_over {
            return format!(
                "volume {} would wait for {}, because it belongs to a member of a group",
                term.volume, term.writer
            );
        }
        if term.policy.is_unfenced {
            return format!(
                "volume {} would wait for {}, because it is not fenced. `shoal volume force-promote` could start it from {left}",
                term.volume, term.writer
            );
        }
        if term.policy.waits_for_host {
            return format!(
                "volume {} would wait for {}, because it has {FAILOVER}=wait",
                term.volume, term.writer
            );
        }
        format!("volume {} would be left with {left}", term.volume)
    };
    volumes.iter().filter(|volume| is_down(&volume.term.writer)).map(note).collect()
}
