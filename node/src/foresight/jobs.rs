//! Jobs in foresight: how far one execution has come, and what becomes of each of its slots.
//!
//! The slots that are due are foreseen as those of a service are, but for one thing: what has to leave its host stops
//! there first and begins from the start elsewhere. The slots that follow are not foreseen. Each begins when one before it
//! has ended, and where is decided then.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;

use crate::desired::job::Job;
use crate::foresight::{ServiceSnapshot, Snapshot, Wants};
use crate::node::Node;
use crate::slot::{Phase, Slot};
use crate::spec::{Mode, ServiceSpec};

use crate::foresight::why::Fate;

/// The present execution of a job, as one node sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobSnapshot {
    /// The slots that should run now. Of a global job: the nodes it was executed for that have not ended.
    pub due: BTreeSet<Slot>,
    /// Ran to their end.
    pub done: BTreeSet<Slot>,
    /// Failed, and are not tried again.
    pub failed: BTreeSet<Slot>,
    /// Where slots ended, and of what they failed, as far as it is still told.
    pub ends: BTreeMap<Slot, (NodeId, Option<String>)>,
    /// So many slots run at a time, at most.
    pub at_once: u32,
    /// It is supposed to be executed anew: what runs of it now stops.
    pub anew: bool,
}

impl Node {
    pub(super) fn snapshot_job(
        &self,
        job: &Job,
        spec: &ServiceSpec,
        service: &ServiceSnapshot,
    ) -> JobSnapshot {
        let mut done: BTreeSet<Slot> = job.ended.done.slots().collect();
        // Told by a claim, and not recorded yet.
        done.extend(service.claims.iter().filter_map(|(slot, claims)| {
            claims.iter().any(|claim| claim.phase == Phase::Complete).then_some(*slot)
        }));
        let failed: BTreeSet<Slot> = job.ended.failed.slots().collect();
        done.retain(|slot| !failed.contains(slot));
        let was_there = |node: &NodeId| {
            let admission =
                self.view.members().get(*node).and_then(|known| known.admission.as_ref());
            admission.is_some_and(|admission| admission.since_ms <= job.executed.0)
        };
        let mut due: BTreeSet<Slot> = if spec.mode == Mode::GlobalJob {
            let members = self.view.members().iter().map(|(id, _)| id);
            members.filter(was_there).map(Slot::Node).collect()
        } else {
            job.due.iter().copied().map(Slot::Index).collect()
        };
        due.retain(|slot| !done.contains(slot) && !failed.contains(slot));
        let end = |task: &crate::desired::completions::EndedTask| {
            (task.status.slot, (task.node, task.status.error.clone()))
        };
        JobSnapshot {
            due,
            done,
            failed,
            ends: job.ended.tasks.iter().map(end).collect(),
            at_once: spec.max_concurrent,
            anew: false,
        }
    }
}

impl JobSnapshot {
    /// The next execution, of so many slots.
    pub(super) fn execute_anew(&mut self, slots: u32) {
        let due = (0..slots.min(self.at_once)).map(Slot::Index).collect();
        *self = Self { due, at_once: self.at_once, anew: true, ..Self::default() };
    }

    /// The numbered slots that are due.
    pub(super) fn numbered(&self) -> impl Iterator<Item = u32> + '_ {
        self.due.iter().filter_map(|slot| match slot {
            Slot::Index(index) => Some(*index),
            Slot::Node(_) => None,
        })
    }

    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        let node = |slot: &Slot| if let Slot::Node(node) = slot { Some(*node) } else { None };
        self.due.iter().filter_map(node).collect()
    }

    /// How far it is, and what is not foreseen of it.
    pub(super) fn remark(&self, wants: &Wants) -> String {
        let mut parts = Vec::new();
        let (done, failed, due) = (self.done.len(), self.failed.len(), self.due.len());
        if wants.mode.is_global() {
            parts.push(format!("a job: done on {done} of {} nodes", done + failed + due));
        } else {
            parts.push(format!("a job: {done} of {} slots are done", wants.replicas));
        }
        if self.anew {
            parts.push(
                "executed anew: on which nodes it begins depends on where the present one stops first".to_owned(),
            );
        }
        if failed > 0 {
            parts.push(format!("{failed} failed and are not tried again"));
        }
        let later = (wants.replicas as usize).saturating_sub(done + failed + due);
        if later > 0 {
            parts.push(format!(
                "{later} more follow as those before them end, at most {} at a time; on which nodes is decided then",
                self.at_once
            ));
        }
        parts.join("; ")
    }

    /// What there is to say of a slot that is not due.
    pub(super) fn explain(&self, slot: Slot, wants: &Wants, snapshot: &Snapshot) -> (Fate, String) {
        let ended = self.ends.get(&slot);
        let place = ended.map(|(node, _)| format!(" on {}", snapshot.name(*node)));
        let place = place.unwrap_or_default();
        if self.done.contains(&slot) {
            let text = format!(
                "it ran to its end{place}, and is not run again before the job is executed anew"
            );
            return (Fate::Done, text);
        }
        if self.failed.contains(&slot) {
            let error = ended.and_then(|(_, error)| error.as_ref());
            let error = error.map(|error| format!(" ({error})")).unwrap_or_default();
            let text = format!(
                "it failed{place} as often as its restart policy allows{error}, and is not tried again before the job is executed anew"
            );
            return (Fate::Failed, text);
        }
        match slot {
            Slot::Index(index) if !wants.mode.is_global() && index < wants.replicas => {
                let open = (0..index).map(Slot::Index);
                let open = open.filter(|s| !self.done.contains(s) && !self.failed.contains(s));
                let text = format!(
                    "its turn comes later: at most {} slots run at a time, the lowest first, and {} of the {index} before it have not ended",
                    self.at_once,
                    open.count()
                );
                (Fate::Later, text)
            }
            Slot::Node(node) if wants.mode.is_global() => {
                let name = snapshot.name(node);
                let text = format!("the job was executed before {name} was there");
                (Fate::Unwanted, text)
            }
            Slot::Index(_) if wants.mode.is_global() => {
                (Fate::Unwanted, "the job is global: its slots are the nodes".to_owned())
            }
            Slot::Node(_) => (Fate::Unwanted, "the job's slots are numbers".to_owned()),
            Slot::Index(_) => {
                let slots = wants.replicas;
                (Fate::Unwanted, format!("the job has {slots} slots, numbered from 0"))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use membership::id::ServiceId;

    use super::*;
    use crate::foresight::tests::{foresee, holding, hosts, node, wants, with_web};
    use crate::foresight::{Change, Foresight, MoveKind};

    fn slots(numbers: impl IntoIterator<Item = u32>) -> BTreeSet<Slot> {
        numbers.into_iter().map(Slot::Index).collect()
    }

    /// Ten slots, three at a time: 0 and 1 are done, 2 has failed, 3 to 5 run on h0 to h2.
    fn snapshot() -> Snapshot {
        let job = JobSnapshot {
            due: slots(3..6),
            done: slots([0, 1]),
            failed: slots([2]),
            ends: BTreeMap::from([(Slot::Index(2), (node(1), Some("exit 5".to_owned())))]),
            at_once: 3,
            anew: false,
        };
        let wants = Wants { mode: Mode::ReplicatedJob, once: true, job: Some(job), ..wants(1, 10) };
        let mut snapshot = with_web(hosts(3), wants, &[]);
        let claims = &mut snapshot.services.get_mut(&ServiceId(1)).unwrap().claims;
        claims.extend((3..6).map(|slot| (Slot::Index(slot), vec![holding(slot - 3)])));
        // Its claim shields what is done from being run again, and runs nothing.
        let done = crate::foresight::Holding { phase: Phase::Complete, ..holding(0) };
        claims.insert(Slot::Index(1), vec![done]);
        snapshot
    }

    fn kinds(found: &Foresight) -> Vec<(Slot, MoveKind)> {
        found.services[0].moves.iter().map(|one| (one.slot, one.kind)).collect()
    }

    #[test]
    fn what_is_due_begins_anew_elsewhere_and_what_is_done_does_not() {
        let lost = foresee(&snapshot(), &[Change::Kill(node(0))]);
        assert_eq!(kinds(&lost), [(Slot::Index(3), MoveKind::Replaces)]);
        let job = &lost.services[0];
        assert_eq!((job.wanted, job.running, job.stops.len()), ((3, 3), (3, 3), 0));
        assert!(job.remarks[0].contains("2 of 10 slots are done; 1 failed"), "{:?}", job.remarks);
        assert!(job.remarks[0].contains("4 more follow"), "{:?}", job.remarks);
        assert_eq!(lost.hosts[0].loads[0].tasks, 1, "what is done takes no room");
        let drained = foresee(&snapshot(), &[Change::Drain(node(1))]);
        assert_eq!(kinds(&drained), [(Slot::Index(4), MoveKind::Restarts)]);
        assert!(drained.summary().contains("1 replica would stop and begin anew"));
        // With nowhere to go it stops all the same.
        let all: Vec<Change> = (0..3).map(|n| Change::Drain(node(n))).collect();
        let nowhere = foresee(&snapshot(), &all);
        assert_eq!((nowhere.services[0].running, nowhere.pending().0), ((3, 0), 3));
        assert!(nowhere.services[0].pending.iter().all(|waiting| waiting.stays_on.is_none()));
    }

    #[test]
    fn another_count_executes_it_anew_and_the_same_one_does_nothing() {
        let scale = |replicas| Change::Scale { service: ServiceId(1), replicas };
        let found = foresee(&snapshot(), &[scale(2)]);
        assert_eq!(kinds(&found), [0, 1].map(|slot| (Slot::Index(slot), MoveKind::Starts)));
        let job = &found.services[0];
        let stops: Vec<Slot> = job.stops.iter().map(|stop| stop.slot).collect();
        assert_eq!(stops, slots(3..6).into_iter().collect::<Vec<_>>());
        assert!(job.stops.iter().all(|stop| stop.why == "the job is executed anew"));
        assert_eq!((job.wanted, job.running), ((3, 2), (3, 2)));
        assert!(job.remarks[0].contains("executed anew"), "{:?}", job.remarks);
        assert_eq!(foresee(&snapshot(), &[scale(10)]).summary(), "nothing would move");
        let refused = snapshot().foresee(&[scale(1 << 20)]).unwrap_err().to_string();
        assert!(refused.contains("100000 slots at most"), "{refused}");
    }

    #[test]
    fn each_slot_is_explained_by_how_far_it_is() {
        let mut snapshot = snapshot();
        assert_eq!(snapshot.slots(ServiceId(1)).len(), 10);
        let why = |snapshot: &Snapshot, slot| {
            let why = snapshot.explainer().why(ServiceId(1), Slot::Index(slot)).unwrap();
            (why.fate, why.text)
        };
        assert_eq!(why(&snapshot, 0).0, Fate::Done);
        let (fate, text) = why(&snapshot, 2);
        assert!(fate == Fate::Failed && text.contains("failed on h1 as often"), "{text}");
        assert!(matches!(why(&snapshot, 3).0, Fate::StaysFirst | Fate::StaysSticky));
        let (fate, text) = why(&snapshot, 7);
        assert!(fate == Fate::Later && text.contains("4 of the 7 before it"), "{text}");
        assert_eq!(why(&snapshot, 10).0, Fate::Unwanted);
        snapshot = snapshot.after(&[Change::Drain(node(0))]).unwrap();
        let (fate, text) = why(&snapshot, 3);
        assert!(matches!(fate, Fate::Leaves { .. }) && text.contains("from the start"), "{text}");
    }

    #[test]
    fn a_global_job_is_done_host_by_host() {
        let job = JobSnapshot {
            due: BTreeSet::from([Slot::Node(node(1))]),
            done: BTreeSet::from([Slot::Node(node(0))]),
            ..JobSnapshot::default()
        };
        let wants = Wants { mode: Mode::GlobalJob, once: true, job: Some(job), ..wants(1, 0) };
        let snapshot = with_web(hosts(3), wants, &[1]);
        let lost = foresee(&snapshot, &[Change::Kill(node(1))]);
        assert!(lost.services[0].moves.is_empty() && lost.services[0].stops.len() == 1);
        let add = Change::Add(Box::default());
        assert!(foresee(&snapshot, &[add]).services[0].moves.is_empty(), "it came too late");
        let fate = |n| snapshot.explainer().why(ServiceId(1), Slot::Node(node(n))).unwrap().fate;
        assert_eq!([fate(0), fate(1), fate(2)], [Fate::Done, Fate::StaysFirst, Fate::Unwanted]);
    }
}
