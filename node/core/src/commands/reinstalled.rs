//! Retires the old member entry of a reinstalled host, which joins with a new key. The old entry would otherwise count
//! as a down member and cost the cluster its majority at the next failure.

use membership::member::MemberState;
use membership::time::Now;

use crate::commands::drafter::Drafter;
use crate::view::members::{Admission, MemberEntry};

impl Drafter<'_> {
    /// Retires down members that had this node's name and address. They are marked as left rather than removed, so that
    /// the old node can rejoin if its disk is restored.
    pub(crate) fn retire_predecessors(&mut self, now: Now) {
        if self.peers.in_initial_sync() || self.peers.is_leaving() || self.store.busy() {
            return;
        }
        let profile = self.peers.profile();
        // A clone of another member would remove a voter that its original's side of a partition can then do without.
        let me = self.env.view.members().get(self.env.me);
        if !self.peers.is_recorded_host(self.env) {
            return;
        }
        // A host at another site may have the same name and private address.
        let has_nat = self.env.view.has_nat();
        if has_nat && me.and_then(MemberEntry::recorded_fingerprint).is_none() {
            return;
        }
        let here = me.map(|me| me.location(has_nat));
        // After an interrupted join this node has no records, and cannot tell whether the old entry wrote a volume.
        let (members, me) = (self.env.view.members(), self.env.me);
        if members.iter().all(|(id, member)| id == me || member.admission.is_none()) {
            return;
        }
        let same_host = self.env.view.members().iter().filter(|(id, known)| {
            // A clone may have run here while its original runs at the recorded address.
            let is_recorded =
                known.admission.as_ref().is_none_or(|admission| admission.addr == profile.addr);
            let is_same = is_recorded
                && known.name() == profile.name
                && Some(known.location(has_nat)) == here;
            *id != self.env.me && known.is_member() && known.state == MemberState::Down && is_same
        });
        // Keep the entry of a volume's recorded writer: it shows operators where the newest data was.
        let wrote_last = |id| self.env.view.writer_terms().iter().any(|term| term.writer == id);
        let old: Vec<_> = same_host.map(|(id, _)| id).filter(|id| !wrote_last(*id)).collect();
        for id in old {
            let Some(record) =
                self.store.write_admission(self.env, self.peers, id, Admission::Left, now)
            else {
                continue;
            };
            self.store.push_own(vec![record]);
            let text =
                format!("this host was a member before, as node {id}: that entry is retired");
            self.env.warn(text);
        }
    }
}
