//! A node makes progress with an engine that answers late, and is idle while it waits.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::TaskId;

use super::{Check, Findings, GroundTruth, Invariant};
use crate::kernel::time::{At, Span};
use crate::models::engine::Transition;
use crate::models::links::HostIx;
use crate::world::format::ShortTask;
use crate::world::impairments::Component;
use crate::world::observation::Observation;
use crate::world::slow_hosts::{SlowHostEvent, TICK_WINDOW};

/// An engine that suddenly becomes very slow may count as lost until its first response. Random runs draw up to 30 s.
const MAX_LOST: Span = Span::secs(40);
/// The time for a requested start on such an engine, including its wait for other calls and a retry.
const MAX_START: Span = Span::secs(400);
/// An engine is sampled once a second while it lags.
const SAMPLE_GAP: Span = Span::secs(2);
/// Polling ten times a second for a few things at once is below this. A timer that is always due fires 2,000 times.
const MAX_IDLE_TICKS: u32 = 400;

#[derive(Debug, Default)]
pub(super) struct SlowHosts {
    lagging: BTreeMap<HostIx, Lagging>,
    /// Starts that were abandoned, of tasks with which nothing has gone wrong.
    abandoned: BTreeSet<TaskId>,
    /// Tasks whose containers have failed or ended.
    ended: BTreeSet<TaskId>,
}

/// An uninterrupted period in which an engine answers late.
#[derive(Debug)]
struct Lagging {
    sampled: At,
    /// When its node last knew that it answers.
    trusted: At,
    /// When each start was first requested that has had no outcome.
    starts: BTreeMap<TaskId, At>,
}

impl SlowHosts {
    fn on_sample(
        &mut self,
        at: At,
        host: HostIx,
        counts_as_lost: bool,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        let began = || Lagging { sampled: at, trusted: at, starts: BTreeMap::new() };
        let lagging = self.lagging.entry(host).or_insert_with(began);
        let is_awake = truth.health.is_calm(host, &[Component::Process], lagging.sampled..=at);
        if !is_awake || at.since(lagging.sampled) > SAMPLE_GAP {
            *lagging = began();
        }
        lagging.sampled = at;
        if !counts_as_lost {
            lagging.trusted = at;
        }
        if at.since(lagging.trusted) > MAX_LOST {
            lagging.trusted = at;
            let text = format!("{host} treats its engine as lost, although it answers");
            findings.push(at, Invariant::SlowEngines, text);
        }
        lagging.starts.retain(|task, requested| {
            let is_late = at.since(*requested) > MAX_START;
            if is_late {
                let text =
                    format!("{host} has not started {} within {MAX_START}", ShortTask(*task));
                findings.push(at, Invariant::SlowEngines, text);
            }
            !is_late
        });
    }

    /// Returns whether the start of the task was awaited.
    fn end_start(&mut self, task: TaskId) -> bool {
        self.lagging.values_mut().any(|lagging| lagging.starts.remove(&task).is_some())
    }
}

impl Check for SlowHosts {
    fn observe(
        &mut self,
        at: At,
        observation: &Observation,
        truth: &GroundTruth,
        findings: &mut Findings,
    ) {
        match *observation {
            Observation::SlowHost { host, event } => match event {
                SlowHostEvent::Lagging { counts_as_lost } => {
                    self.on_sample(at, host, counts_as_lost, truth, findings);
                }
                SlowHostEvent::StartAbandoned(task) => {
                    if findings.applies(Invariant::AbandonedStarts, !self.ended.contains(&task)) {
                        self.abandoned.insert(task);
                    }
                }
                SlowHostEvent::FailureReported(task) => {
                    self.end_start(task);
                    if self.abandoned.remove(&task) {
                        let text = format!(
                            "{host} reports {} as failed, although only its start was late",
                            ShortTask(task)
                        );
                        findings.push(at, Invariant::AbandonedStarts, text);
                    }
                }
                SlowHostEvent::IdleTicks(count) => {
                    findings.judge(Invariant::IdleWaiting);
                    if count > MAX_IDLE_TICKS {
                        let text = format!(
                            "the timer of {host} fired {count} times without effect in {TICK_WINDOW}"
                        );
                        findings.push(at, Invariant::IdleWaiting, text);
                    }
                }
            },
            Observation::Start { host, task, .. } => {
                if let Some(lagging) = self.lagging.get_mut(&host)
                    && at.since(lagging.sampled) <= SAMPLE_GAP
                {
                    lagging.starts.entry(task).or_insert(at);
                }
            }
            Observation::Container { task, transition, .. } => {
                if self.end_start(task) {
                    let has_started = matches!(transition, Transition::Started | Transition::Ready);
                    findings.applies(Invariant::SlowEngines, has_started);
                }
                if !matches!(
                    transition,
                    Transition::Started | Transition::Ready | Transition::NotReady
                ) {
                    self.abandoned.remove(&task);
                    self.ended.insert(task);
                }
            }
            Observation::Released { task, .. } if self.end_start(task) => {
                findings.applies(Invariant::SlowEngines, false);
            }
            _ => {}
        }
    }
}
