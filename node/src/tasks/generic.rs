//! Which pieces of this host's generic resources each task gets. No two tasks have one piece at a time, also while one of them is
//! being stopped. What a task has stands on its container, where the next process of this node finds it.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;
use placement::generic::{Amounts, Stock, pairs};
use serde_json::Value;

use crate::tasks::Tasks;
use crate::tasks::own_slot::{OwnSlot, Run};

/// All texts are in the words of the host's label: `gpu=GPU-a licence=2`.
#[derive(Debug, Default)]
pub(super) struct Pieces {
    declared: String,
    given: BTreeMap<TaskId, String>,
}

impl Pieces {
    pub(super) fn note(&mut self, task: TaskId, pieces: &str) {
        if !pieces.is_empty() {
            self.given.insert(task, pieces.to_owned());
        }
    }

    /// A start that is ordered again gets the same: the engine may have made its container at the first order.
    fn give(&mut self, task: TaskId, wanted: &Amounts) -> Result<String, String> {
        if let Some(pieces) = self.given.get(&task) {
            return Ok(pieces.clone());
        }
        let mut words = Vec::new();
        for (kind, wanted) in wanted {
            let given = self.given.values().flat_map(|pieces| pairs(pieces));
            let taken: Vec<&str> =
                given.filter(|(of, _)| of == kind).map(|(_, value)| value).collect();
            let free = match Stock::of(&self.declared, kind) {
                Stock::Counted(all) => {
                    words.push(format!("{kind}={wanted}"));
                    taken
                        .iter()
                        .map(|count| count.parse().unwrap_or(1))
                        .fold(all, u64::saturating_sub)
                }
                Stock::Named(mut names) => {
                    names.retain(|name| !taken.contains(name));
                    words.extend(
                        names.iter().zip(0..*wanted).map(|(name, _)| format!("{kind}={name}")),
                    );
                    names.len() as u64
                }
            };
            if free < *wanted {
                return Err(format!("{free} of {wanted} {kind} are free on this node"));
            }
        }
        let pieces = words.join(" ");
        self.note(task, &pieces);
        Ok(pieces)
    }
}

impl Tasks {
    /// What this host has.
    pub(crate) fn declare(&mut self, declared: &str) {
        declared.clone_into(&mut self.pieces.declared);
    }

    /// # Errors
    /// Other tasks still have what this one needs, in words.
    pub(super) fn give_pieces(&mut self, task: TaskId, wanted: &Amounts) -> Result<String, String> {
        if !wanted.is_empty() {
            self.take_pieces_back();
        }
        self.pieces.give(task, wanted)
    }

    pub(super) fn take_pieces_back(&mut self) {
        let runs: BTreeSet<TaskId> =
            self.slots.values().flat_map(OwnSlot::runs).map(Run::id).collect();
        self.pieces.given.retain(|task, _| runs.contains(task) || self.stopping.contains_key(task));
    }
}

/// Tells a task what it has as Swarm does, which is where NVIDIA's runtime looks: `DOCKER_RESOURCE_GPU=GPU-a,GPU-b`.
pub(super) fn tell(template: &mut Value, pieces: &str) {
    let mut kinds: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (kind, value) in pairs(pieces) {
        kinds.entry(kind).or_default().push(value);
    }
    let Some(container) = template.get_mut("ContainerSpec").and_then(Value::as_object_mut) else {
        return;
    };
    for (kind, values) in kinds {
        let mut env = container.get("Env").and_then(Value::as_array).cloned().unwrap_or_default();
        env.push(format!("DOCKER_RESOURCE_{}={}", kind.to_uppercase(), values.join(",")).into());
        container.insert("Env".to_owned(), env.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_piece_is_given_twice_and_a_task_keeps_its_own() {
        let mut pieces =
            Pieces { declared: "gpu=a gpu=b gpu=c seat=3".to_owned(), ..Pieces::default() };
        pieces.note(TaskId(9), "gpu=a");
        let mut give =
            |task, kind: &str, count| pieces.give(TaskId(task), &[(kind.to_owned(), count)].into());
        assert_eq!(give(1, "gpu", 2).unwrap(), "gpu=b gpu=c");
        assert_eq!(give(2, "gpu", 1).unwrap_err(), "0 of 1 gpu are free on this node");
        assert_eq!(give(1, "gpu", 2).unwrap(), "gpu=b gpu=c");
        assert_eq!(give(3, "seat", 2).unwrap(), "seat=2");
        assert_eq!(give(4, "seat", 2).unwrap_err(), "1 of 2 seat are free on this node");
    }
}
