//! The per-second history of a run, recorded for the report: replica counts and host states.

use std::cell::RefCell;
use std::rc::Rc;

use crate::kernel::time::At;
use crate::run::snapshot::{ClusterSnapshot, HostSnapshot, HostState, Sample, Watcher};

/// The history of one host. Only changes are stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostRow {
    pub name: String,
    pub states: Vec<(At, HostState)>,
    pub replicas: Vec<(At, u64)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History {
    pub samples: Vec<Sample>,
    pub hosts: Vec<HostRow>,
}

/// A shared handle to the history that a recorder writes during a run.
pub type SharedHistory = Rc<RefCell<History>>;

/// A watcher that records the history of a run.
#[derive(Debug, Default)]
pub struct Recorder {
    history: SharedHistory,
}

impl Recorder {
    /// Returns a recorder and a handle to its history.
    pub fn new() -> (Self, SharedHistory) {
        let recorder = Self::default();
        let history = Rc::clone(&recorder.history);
        (recorder, history)
    }
}

fn push_if_changed<T: PartialEq>(row: &mut Vec<(At, T)>, at: At, now: T) {
    if row.last().is_none_or(|(_, before)| *before != now) {
        row.push((at, now));
    }
}

impl Watcher for Recorder {
    fn second(&mut self, snapshot: &ClusterSnapshot<'_>) {
        let at = snapshot.sample.at;
        let mut history = self.history.borrow_mut();
        history.samples.push(snapshot.sample);
        if history.hosts.is_empty() {
            let row = |host: &HostSnapshot<'_>| HostRow {
                name: host.name.to_owned(),
                ..HostRow::default()
            };
            history.hosts = snapshot.hosts.iter().map(row).collect();
        }
        for (row, host) in history.hosts.iter_mut().zip(&snapshot.hosts) {
            push_if_changed(&mut row.states, at, host.state);
            push_if_changed(&mut row.replicas, at, host.replicas);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::operators::service;
    use crate::workloads::script::{Script, h};

    #[test]
    fn records_crash_and_freeze_as_changes_only() {
        let mut script = Script::of(5, 4);
        let (recorder, history) = Recorder::new();
        script.run.watch(Box::new(recorder));
        script.create(h(0), service("web", "sim/web", 8));
        script.wait_converged(60);
        script.pass(5);
        script.crash(h(3));
        script.freeze(h(2), true);
        script.pass(3);
        script.freeze(h(2), false);
        script.pass(60);
        let history = history.borrow();
        let states = |host: usize| -> Vec<HostState> {
            history.hosts[host].states.iter().map(|(_, state)| *state).collect()
        };
        assert_eq!(states(0), [HostState::Up]);
        assert_eq!(states(2), [HostState::Up, HostState::Frozen, HostState::Up]);
        assert_eq!(states(3), [HostState::Up, HostState::Off]);
        let lost = history.samples.iter().find(|sample| sample.desired == 8 && sample.ready == 6);
        assert!(lost.is_some(), "two slots were not served for a while");
        assert_eq!(
            history.samples.last().map(|sample| (sample.desired, sample.ready)),
            Some((8, 8))
        );
        assert!(history.hosts[3].replicas.ends_with(&[(history.hosts[3].states[1].0, 0)]));
    }
}
