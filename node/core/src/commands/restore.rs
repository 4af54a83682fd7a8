//! Turns the records of a backup into those of a cluster with one new member.

use std::collections::BTreeSet;

use membership::clock::Clock;
use membership::id::{CellId, NodeId};
use membership::record::{Key, Kind, Record};
use membership::registers::Registers;
use membership::time::Wall;
use shoal_model::io::command::{CommandError, conflict, invalid};
use shoal_model::spec::files::RedactedBytes;

use crate::backups::Lineage;
use crate::commands::backups::pause_targets;
use crate::commands::floating::pause_addresses;
use crate::commands::holds::hold_services;
use crate::commands::notifications::pause_notifications;
use crate::desired::confirmed_ports::ConfirmedPorts;
use crate::desired::trust::{Trust, TrustRecord};
use crate::records::json_body;
use crate::view::members::{Admission, AdmissionBody};
use crate::view::project_ports::project_of;

/// Removes the old members, and rotates the join token to the encrypted `secret`. An old member that returns could otherwise
/// merge records whose tombstones one side has dropped.
///
/// The writer terms of volumes are kept, so that a service waits for its data instead of starting with an empty volume.
/// Services that would not wait are held until an operator resumes them.
///
/// # Errors
/// The backup's cluster has revoked this node.
pub fn restored_records(
    mut records: Vec<Record>,
    me: NodeId,
    secret: &RedactedBytes,
    wall: Wall,
) -> Result<Vec<Record>, CommandError> {
    let projects = BTreeSet::from_iter(records.iter().filter_map(project_of));
    // The records about the old hosts do not apply to the new cluster, and this node must not be marked as removed
    // below.
    let own = Key { kind: Kind::Admission, id: me.0 };
    records.retain(|record| {
        let is_about_hosts =
            matches!(record.key.kind, Kind::NodeSettings | Kind::Hosts | Kind::Conflict);
        !is_about_hosts && record.key != own
    });
    let trust = Trust::read(records.iter().filter(|record| record.key.kind == Kind::Entry));
    if trust.revoked().contains(&me) {
        let text = "the backup's cluster has revoked this node: restore on a node with an empty data directory";
        return Err(conflict(text));
    }
    hold_services(&mut records, wall)?;
    pause_targets(&mut records)?;
    pause_notifications(&mut records)?;
    pause_addresses(&mut records)?;
    let rotation = trust.next_rotation(secret, wall.0, [me].into(), BTreeSet::new());
    let lineage = Lineage::read(&records).after_restore(me, wall);
    let mut registers = Registers::load(CellId(0), records);
    let mut changes = vec![(Lineage::KEY, json_body(&lineage)?)];
    // A restore has no releases, so a project without this record would open its ports on every new host.
    for stack in projects.iter().filter(|stack| ConfirmedPorts::read(&registers, stack).is_none()) {
        changes.push(ConfirmedPorts::none(stack).write()?);
    }
    for (_, record) in registers.live(Kind::Admission) {
        let body =
            serde_json::from_slice::<AdmissionBody>(record.body.as_deref().unwrap_or_default());
        let Ok(body) = body else { continue };
        changes
            .push((record.key, json_body(&AdmissionBody { state: Admission::Removed, ..body })?));
    }
    let mut clock = Clock::starting_after(registers.last_stamp());
    for (key, body) in changes {
        let drafted = registers.draft(key, body, me, &mut clock, wall);
        let drafted = drafted.map_err(|error| invalid(error.to_string()))?;
        drafted.into_iter().for_each(|record| drop(registers.merge(record)));
    }
    let rotation = json_body(&TrustRecord::Rotation(rotation))?.unwrap_or_default();
    Ok(registers.iter().cloned().chain([Record::immutable(CellId(0), me, rotation)]).collect())
}
