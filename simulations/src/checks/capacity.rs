//! A node never runs more than it declared to hold: it knows its own load exactly, whatever it knows of
//! the others. Nor do two of its tasks have one GPU.

use std::collections::BTreeMap;

use membership::id::TaskId;
use membership::member::Resources;

use super::{Check, Found, Truth};
use crate::engine::Became;
use crate::seen::Seen;
use crate::time::At;

#[derive(Debug, Default)]
pub(super) struct Capacity {
    pieces: BTreeMap<TaskId, Vec<String>>,
}

impl Check for Capacity {
    fn see(&mut self, at: At, seen: &Seen, truth: &Truth, found: &mut Found) {
        if let Seen::Pieces { task, named, .. } = seen {
            self.pieces.insert(*task, named.clone());
        }
        let Seen::Container { host, task, what: Became::Started, .. } = seen else { return };
        for piece in self.pieces.get(task).into_iter().flatten() {
            let runs =
                |id| truth.tasks.get(id).is_some_and(|task| task.host == *host && task.counts(at));
            if self.pieces.iter().filter(|(id, has)| has.contains(piece) && runs(*id)).count() > 1 {
                found.push(at, "capacity", format!("{host} runs two tasks with {piece}"));
            }
        }
        let Some(capacity) = truth.capacity.get(host) else { return };
        let nothing = Resources::default();
        let asks = truth.tasks.get(task).is_some_and(|t| t.counts(at) && t.reservation != nothing);
        if !asks {
            return;
        }
        let running = truth.tasks.values().filter(|task| task.host == *host && task.counts(at));
        let used = running.fold(Resources::default(), |sum, task| Resources {
            cpu_milli: sum.cpu_milli + task.reservation.cpu_milli,
            memory_bytes: sum.memory_bytes + task.reservation.memory_bytes,
        });
        if used.cpu_milli > capacity.cpu_milli || used.memory_bytes > capacity.memory_bytes {
            found.push(
                at,
                "capacity",
                format!("{host} holds {capacity:?} and runs what reserves {used:?}"),
            );
        }
    }
}
