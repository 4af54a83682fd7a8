//! How many further hosts would help, and which host could go.

use std::collections::BTreeMap;

use membership::id::NodeId;

use crate::foresight::{Change, ChangeError, NewHost, Snapshot};
use crate::io::hosts::{Question, Room};
use crate::slot::Slot;

/// How many hosts are tried out as the one that leaves.
const TRIED: usize = 4;

/// What further hosts would do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Further {
    /// The fewest with which as much runs as with any number of them.
    pub hosts: usize,
    /// So many more replicas would then run, or could leave the host that they should leave.
    pub helped: usize,
    /// And so many would still wait.
    pub left: usize,
}

impl Snapshot {
    /// What further hosts like one would do after `changes`; no more than `most` are tried out.
    ///
    /// # Errors
    /// [`ChangeError`] for a supposition that makes no sense.
    pub fn further(
        &self,
        changes: &[Change],
        like: &NewHost,
        most: usize,
    ) -> Result<Further, ChangeError> {
        let waiting = |hosts: usize| -> Result<usize, ChangeError> {
            let new = (1..=hosts).map(|n| {
                let name =
                    format!("{}{n}", if like.name.is_empty() { "more-" } else { &like.name });
                Change::Add(Box::new(NewHost { name, ..like.clone() }))
            });
            let all: Vec<Change> = changes.iter().cloned().chain(new).collect();
            let found = self.foresee(&all)?;
            // What runs once on every host waits on a new one, too.
            let numbered = |slot: &Slot| matches!(slot, Slot::Index(_));
            let pending = found.services.iter().flat_map(|service| &service.pending);
            Ok(pending.filter(|waiting| numbered(&waiting.slot)).count())
        };
        let now = waiting(0)?;
        if now == 0 || most == 0 {
            return Ok(Further { left: now, ..Further::default() });
        }
        let left = waiting(most)?;
        if left >= now {
            return Ok(Further { left: now, ..Further::default() });
        }
        let mut enough = 1;
        while enough < most && waiting(enough)? > left {
            enough *= 2;
        }
        let (mut less, mut enough) = (enough / 2, enough.min(most));
        while less + 1 < enough {
            let middle = less.midpoint(enough);
            if waiting(middle)? > left { less = middle } else { enough = middle }
        }
        Ok(Further { hosts: enough, helped: now - left, left })
    }

    /// Answers what a node wants to know before it orders hosts or gives one back.
    pub fn room(&self, asked: &Question) -> Room {
        let like = NewHost { like: asked.like, ..NewHost::default() };
        let coming = (1..=asked.coming).map(|n| {
            Change::Add(Box::new(NewHost { name: format!("coming-{n}"), ..like.clone() }))
        });
        let coming: Vec<Change> = coming.collect();
        // A host to copy is there: the one that asks.
        let further = self.further(&coming, &like, asked.most).unwrap_or_default();
        let spare =
            if further.left == 0 && further.helped == 0 { self.spare(&asked.may_go) } else { None };
        Room { number: asked.number, needed: further.hosts, helped: further.helped, spare }
    }

    /// The host with the fewest replicas that could all run elsewhere, where no host would become tight by it. One that has
    /// data which would stay behind is none.
    fn spare(&self, may_go: &[NodeId]) -> Option<NodeId> {
        let mut held: BTreeMap<NodeId, (usize, bool)> = BTreeMap::new();
        for service in self.services.values() {
            let Some(wants) = &service.wants else { continue };
            for claim in service.claims.values().flatten().filter(|claim| wants.runs(claim)) {
                let (count, stays) = held.entry(claim.node).or_default();
                *count += usize::from(!wants.mode.is_global());
                *stays |= !wants.left_behind.is_empty();
            }
        }
        let of = |node: &NodeId| held.get(node).copied().unwrap_or_default();
        let mut could: Vec<NodeId> = may_go.iter().copied().filter(|node| !of(node).1).collect();
        could.sort_by_key(|node| of(node).0);
        could.into_iter().take(TRIED).find(|node| {
            self.foresee(&[Change::Drain(*node)]).is_ok_and(|found| {
                let (pending, already) = found.pending();
                pending == already && !found.hosts.iter().any(|host| host.tight)
            })
        })
    }
}
