//! A member's removal is final, whatever the timestamps of its admission record.
//!
//! Admissions are last-writer-wins registers, and a removed node that has not heard of its removal can write a later one, for
//! example with a new address. The removal then survives as a conflict record, which is stored in the same write and replicated
//! like any other. The view honours it from there.

use std::net::Ipv4Addr;

use membership::id::NodeId;
use membership::record::{Kind, Record};
use membership::registers::{Conflict, Registers};

use crate::view::View;
use crate::view::members::{Admission, AdmissionBody, MemberEntry};

/// Returns the body of an admission record if it is a removal.
fn removal(record: &Record) -> Option<AdmissionBody> {
    let body: AdmissionBody = serde_json::from_slice(record.body.as_deref()?).ok()?;
    (body.state == Admission::Removed).then_some(body)
}

/// The removals that a concurrent admission has overwritten.
pub(crate) fn overwritten(registers: &Registers) -> Vec<(NodeId, AdmissionBody)> {
    let conflicts =
        registers.conflicts().into_iter().filter(|conflict| conflict.key.kind == Kind::Admission);
    conflicts
        .filter(|conflict| registers.get(&conflict.key).and_then(removal).is_none())
        .filter_map(|conflict| Some((NodeId(conflict.key.id), removal(&conflict.loser)?)))
        .collect()
}

/// Returns the admission of a node that a token rotation revokes, whatever its own record says.
pub(super) fn of_revoked(member: &MemberEntry) -> AdmissionBody {
    AdmissionBody {
        v: 1,
        state: Admission::Removed,
        name: member.name(),
        addr: member.addr().unwrap_or((Ipv4Addr::UNSPECIFIED, 0).into()),
        since_ms: member.admission.as_ref().map_or(0, |admission| admission.since_ms),
        learner: false,
        moved_to: None,
        fingerprint: member.recorded_fingerprint(),
        behind_nat: member.admission.as_ref().is_some_and(|admission| admission.behind_nat),
        timing_profile: None,
        needs_confirmed_ports: true,
        pool: member.pool.clone(),
    }
}

impl View {
    pub(crate) fn is_removed_member(&self, id: NodeId) -> bool {
        self.members().get(id).is_some_and(MemberEntry::is_removed)
    }

    /// The conflicts that operators can see and dismiss. Those about a removed member need no decision.
    pub(crate) fn open_conflicts(&self) -> Vec<Conflict> {
        let mut conflicts = self.registers().conflicts();
        conflicts.retain(|conflict| {
            let mut sides =
                self.registers().get(&conflict.key).into_iter().chain([&conflict.loser]);
            conflict.key.kind != Kind::Admission || sides.all(|side| removal(side).is_none())
        });
        conflicts
    }
}
