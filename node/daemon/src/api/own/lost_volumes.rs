//! What would be left of the volumes that lost hosts write. How old a copy is only its own host knows, so no snapshot has it.

use membership::member::MemberState;
use node::foresight::Foresight;

use super::volumes::released_state;
use crate::api::backend::ReplicatedVolume;

/// One for each volume whose writer would be down.
pub(super) fn notes(found: &Foresight, volumes: &[ReplicatedVolume]) -> Vec<String> {
    let is_down = |name: &str| {
        found.hosts.iter().any(|host| host.name == name && host.state.1 == MemberState::Down)
    };
    let note = |ReplicatedVolume { tenure, copies, .. }: &ReplicatedVolume| {
        let left = copies.iter().filter(|(host, _)| !is_down(host));
        let left: Vec<String> = left
            .map(|(host, state)| format!("its copy on {host} ({})", released_state(state.as_ref())))
            .collect();
        let left = if left.is_empty() { "no copy".to_owned() } else { left.join(" and ") };
        format!("of volume {} there would be left {left}", tenure.volume)
    };
    volumes.iter().filter(|volume| is_down(&volume.tenure.writer)).map(note).collect()
}
