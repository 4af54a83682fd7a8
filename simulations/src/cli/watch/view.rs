//! The data shown by the live view, updated from the run once per virtual second.

use crate::kernel::time::At;
use crate::run::snapshot::{ClusterEvent, ClusterSnapshot, HostSnapshot, HostState, Sample};

/// Maximum number of faults, commands and verdicts listed.
const MAX_EVENTS: usize = 40;
/// Seconds of history in the replica chart.
const CURVE_SECONDS: usize = 240;

/// One host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct HostCell {
    pub(super) name: String,
    pub(super) state: HostState,
    pub(super) replicas: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ViewState {
    pub(super) title: String,
    pub(super) sample: Sample,
    pub(super) hosts: Vec<HostCell>,
    pub(super) violations: u64,
    /// Served slots for each second, newest last.
    pub(super) curve: Vec<u64>,
    /// Newest last.
    pub(super) events: Vec<ClusterEvent>,
}

impl ViewState {
    pub(super) fn new(title: &str) -> Self {
        Self { title: title.to_owned(), ..Self::default() }
    }

    pub(super) fn update(&mut self, snapshot: &ClusterSnapshot<'_>) {
        (self.sample, self.violations) = (snapshot.sample, snapshot.violations);
        let cell = |host: &HostSnapshot<'_>| HostCell {
            name: host.name.to_owned(),
            state: host.state,
            replicas: host.replicas,
        };
        self.hosts = snapshot.hosts.iter().map(cell).collect();
        self.curve.push(snapshot.sample.ready);
        if self.curve.len() > CURVE_SECONDS {
            self.curve.remove(0);
        }
        self.events.extend_from_slice(&snapshot.events);
        let old = self.events.len().saturating_sub(MAX_EVENTS);
        self.events.drain(..old);
    }

    /// Formats the time since the start of the run, e.g. `2:05`.
    pub(super) fn clock(at: At) -> String {
        let seconds = at.since(At::ZERO).as_ms() / 1000;
        if seconds < 3600 {
            format!("{}:{:02}", seconds / 60, seconds % 60)
        } else {
            format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
        }
    }
}
