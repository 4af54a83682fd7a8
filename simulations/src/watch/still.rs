//! What the live picture shows of a moment: plain data, taken from the run once a virtual second.

use crate::scene::{News, Sample, Scene, Sight, State};
use crate::time::At;

/// Faults, commands and verdicts that are listed.
const NEWS: usize = 40;
/// Seconds of replicas that the curve shows.
const CURVE: usize = 240;

/// One host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cell {
    pub(super) name: String,
    pub(super) state: State,
    pub(super) replicas: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Still {
    pub(super) title: String,
    pub(super) sample: Sample,
    pub(super) hosts: Vec<Cell>,
    pub(super) violations: u64,
    /// Slots served, second by second, newest last.
    pub(super) curve: Vec<u64>,
    /// Newest last.
    pub(super) news: Vec<News>,
}

impl Still {
    pub(super) fn new(title: &str) -> Self {
        Self { title: title.to_owned(), ..Self::default() }
    }

    pub(super) fn look(&mut self, scene: &Scene<'_>) {
        (self.sample, self.violations) = (scene.sample, scene.violations);
        let cell = |host: &Sight<'_>| Cell {
            name: host.name.to_owned(),
            state: host.state,
            replicas: host.replicas,
        };
        self.hosts = scene.hosts.iter().map(cell).collect();
        self.curve.push(scene.sample.ready);
        if self.curve.len() > CURVE {
            self.curve.remove(0);
        }
        self.news.extend_from_slice(&scene.news);
        let old = self.news.len().saturating_sub(NEWS);
        self.news.drain(..old);
    }

    /// `2:05` since the run began.
    pub(super) fn clock(at: At) -> String {
        let seconds = at.since(At::ZERO).as_ms() / 1000;
        if seconds < 3600 {
            format!("{}:{:02}", seconds / 60, seconds % 60)
        } else {
            format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60)
        }
    }
}
