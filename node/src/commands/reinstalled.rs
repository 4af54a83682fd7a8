//! A host that was reinstalled joins with a new key. It takes the place of its old entry, which would otherwise count as a member
//! that is down, and cost the cluster its majority at the next failure.

use membership::member::MemberState;
use membership::time::Now;

use crate::desired::tenures::Tenure;
use crate::io::{Effect, Notice};
use crate::node::Node;
use crate::records::queue::{Batch, Origin};
use crate::view::members::Admission;

impl Node {
    /// Retires members that are down and had this node's name and address. They count as having left, not as removed: if the old
    /// disk is put back, that node may join again.
    pub(crate) fn retire_predecessors(&mut self, now: Now) {
        if self.peers.is_settling() || self.peers.is_leaving() || self.records.busy() {
            return;
        }
        let profile = self.peers.profile();
        let same_host = self.view.members().iter().filter(|(id, known)| {
            let is_same = known.name() == profile.name && known.addr() == Some(profile.addr);
            *id != self.me && known.belongs() && known.state == MemberState::Down && is_same
        });
        // While it is a volume's recorded writer, its entry tells operators where the newest data was.
        let wrote_last =
            |id| Tenure::all(self.view.registers()).any(|it| !it.removed && it.writer == id);
        let old: Vec<_> = same_host.map(|(id, _)| id).filter(|id| !wrote_last(*id)).collect();
        for id in old {
            let Some(record) = self.write_admission(id, Admission::Left, now) else { continue };
            self.records.push(Batch { records: vec![record], origin: Origin::Own });
            let text =
                format!("this host was a member before, as node {id}: that entry is retired");
            self.out.push(Effect::Notice(Notice::Warning { text }));
        }
    }
}
