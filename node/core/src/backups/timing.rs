//! When a series is due, whose turn it is, and what operators are told about it.
//!
//! A new service's first backup is due within five minutes, and one backup makes up for all missed times. After a
//! failure, or if a standby does not catch up within 60 s, the next host with the data tries, with a delay that doubles
//! from 5 s to 30 minutes. The next host also begins if the first dies, or is alive but has not begun after 15 minutes.
//! An attempt fails after 24 hours.
//!
//! A series is `idle` while no backup is due, `pending` or `running` while one waits for a host or is being taken,
//! `failed` when the hosts have tried and keep retrying, and `blocked` if no host can take it. It is `paused` with its
//! target, and a dump is `stopped` while its service has no replicas.

use membership::id::NodeId;
use membership::time::{ClockState, Millis, Wall};
use shoal_model::io::backups::{
    BackupInfo, BackupSource, MAX_DURATION, SeriesInfo, SeriesProblem, SeriesState,
};
use shoal_model::io::retention::{Findings, Shrinkage};
use shoal_model::rfc3339::with_seconds;
use shoal_model::units::format_size;

use super::series::Series;
use super::stored::{Attempt, BackupFailure};
use crate::view::View;

/// The delay after the first failure. It doubles with each further one.
const FIRST_RETRY: Millis = Millis::from_secs(5);
const MAX_RETRY: Millis = Millis::from_secs(1_800);
/// A series counts as failed once this many hosts have tried, or all that can.
const HOSTS_TO_TRY: usize = 3;
/// A backup counts as missed if it has not begun, or not finished, this long after it was due.
const START_DEADLINE: Millis = Millis::from_secs(3_600);
const FINISH_DEADLINE: Millis = Millis::from_secs(6 * 3_600);
/// A recorded time that is further ahead came from a wrong clock, and must not postpone backups.
const CLOCK_TOLERANCE: Millis = Millis::from_secs(600);
/// Unless the clock is synchronised, a backup that is overdue by more is always attributed to a wrong clock.
const MAX_OUTAGE: Millis = Millis::from_secs(30 * 24 * 3_600);

fn is_in_future(time: Wall, wall: Wall) -> bool {
    time.since(wall) > CLOCK_TOLERANCE
}

impl Series<'_> {
    /// An unreadable schedule is always due, so that it is reported.
    pub(super) fn next_tick(&self, after: Wall) -> Wall {
        self.schedules
            .iter()
            .filter_map(|schedule| schedule.next_after(after))
            .min()
            .unwrap_or(after)
    }

    /// The attempt that other hosts wait for.
    pub(crate) fn running(&self, view: &View, wall: Wall) -> Option<Attempt> {
        self.progress.running.filter(|attempt| {
            view.members().holds_claims(attempt.host)
                && wall.0.abs_diff(attempt.started.0) < MAX_DURATION.0
        })
    }

    fn last_success(&self) -> Option<Attempt> {
        self.progress.success.as_ref().map(|success| success.attempt)
    }

    /// A new request ends the backoff.
    fn current_failure(&self) -> Option<&BackupFailure> {
        self.progress.failure.as_ref().filter(|failure| failure.attempt.request >= self.request)
    }

    fn is_requested(&self) -> bool {
        match self.last_success() {
            Some(last) => self.request > last.request,
            // A request does not concern sources that appear long after it.
            None => self.request > Wall(0) && !is_in_future(self.created, self.request),
        }
    }

    /// When the next backup is or was due.
    fn due(&self, wall: Wall) -> Wall {
        let last = self.last_success();
        let scheduled = match last {
            Some(last) if is_in_future(last.started, wall) => wall,
            Some(last) => self.next_tick(last.started),
            None if is_in_future(self.first_due(), wall) => wall,
            None => self.first_due(),
        };
        // A request, a failure, or newer backups that the cluster state has to follow make it due before the schedule
        // does.
        let requested = self.is_requested().then_some(self.request);
        let failed = self.progress.failure.as_ref().map(|failure| failure.attempt.started);
        let outdated =
            self.follows.filter(|(sum, _)| last.is_some_and(|last| last.follows != *sum));
        let causes = [requested, failed, outdated.map(|(_, ended)| ended)];
        causes.into_iter().flatten().map(|since| since.min(wall)).fold(scheduled, Wall::min)
    }

    /// Returns the last backup if it lies in the future, or if its successor is overdue by more than `limit`.
    fn last_before_gap(&self, wall: Wall, limit: Millis) -> Option<Attempt> {
        self.last_success().filter(|last| {
            is_in_future(last.started, wall) || wall.since(self.next_tick(last.started)) > limit
        })
    }

    /// Whether the time looks wrong, and NTP may be about to correct it. A backup would then get a wrong date.
    pub(super) fn awaits_clock(&self, wall: Wall, clock: ClockState) -> bool {
        clock == ClockState::Settling
            && !self.is_requested()
            && self.last_before_gap(wall, CLOCK_TOLERANCE).is_some()
    }

    /// The tick of an attempt that begins now: the latest scheduled time. Repeated and requested backups share it, so they
    /// displace no older tick from the retention. So does a backup that may be due only because the clock is wrong: it is
    /// overdue by more than the `uptime` of this process.
    pub(super) fn tick(&self, wall: Wall, clock: ClockState, uptime: Millis) -> Wall {
        // A host that is off at every scheduled time must still get new ticks, so the last backup must have had its own.
        let was_shared =
            self.last_success().is_some_and(|last| self.next_tick(last.tick) <= last.started);
        let limit = if was_shared { MAX_OUTAGE } else { uptime.clamp(CLOCK_TOLERANCE, MAX_OUTAGE) };
        if clock != ClockState::Synchronised
            && let Some(last) = self.last_before_gap(wall, limit)
        {
            return last.tick;
        }
        let last = self.last_success().filter(|last| !is_in_future(last.started, wall));
        let Some(last) = last else {
            let ticks = self.schedules.iter().map(|schedule| schedule.last_until(Wall(0), wall));
            return ticks.max().unwrap_or(wall);
        };
        let ticks = self.schedules.iter().filter_map(|schedule| {
            let next = schedule.next_after(last.started)?;
            (next <= wall).then(|| schedule.last_until(next, wall))
        });
        ticks.max().unwrap_or(last.tick)
    }

    /// The data of a minority may be outdated, and its backups would displace those of the majority.
    fn eligible_hosts(&self, view: &View) -> Result<&[(NodeId, BackupSource)], &str> {
        let (alive, total) = view.members().quorum();
        if alive * 2 < total && !self.is_requested() {
            return Err(
                "fewer than half of the members are reachable, so this data may be outdated. `shoal backup run` backs it up regardless",
            );
        }
        self.candidates.as_deref().map_err(String::as_str)
    }

    /// If an attempt should begin and `me` can make it, returns how many hosts come before `me`, and what it would read.
    pub(super) fn turn(&self, view: &View, me: NodeId, wall: Wall) -> Option<(u64, &BackupSource)> {
        let failure = self.current_failure();
        let is_backing_off = failure.is_some_and(|failure| {
            let delay = FIRST_RETRY * 2_u64.saturating_pow(failure.count.saturating_sub(1));
            // An update of the target may have removed the cause.
            let is_updated =
                failure.attempt.started < self.target.since && self.target.since <= wall;
            wall.since(failure.ended) < delay.min(MAX_RETRY)
                && !is_in_future(failure.ended, wall)
                && !is_updated
        });
        let is_due = !self.is_stopped && self.due(wall) <= wall;
        if is_backing_off || !is_due || self.running(view, wall).is_some() {
            return None;
        }
        let hosts = self.eligible_hosts(view).ok()?;
        let position = |wanted: NodeId| hosts.iter().position(|(host, _)| *host == wanted);
        // The order of hosts is rotated, so that it begins after the one that has failed last.
        let failed = failure.and_then(|failure| position(failure.attempt.host));
        let (own, first) = (position(me)?, failed.map_or(0, |failed| failed + 1));
        Some((((own + hosts.len() - first) % hosts.len()) as u64, &hosts[own].1))
    }

    fn state(&self, view: &View, wall: Wall) -> SeriesState {
        let failures = self.current_failure().map_or(0, |failure| failure.count as usize);
        match self.eligible_hosts(view) {
            _ if self.target.is_paused => SeriesState::Paused,
            _ if self.running(view, wall).is_some() => SeriesState::Running,
            _ if self.is_stopped => SeriesState::Stopped,
            _ if self.due(wall) > wall => SeriesState::Idle,
            Err(_) => SeriesState::Blocked,
            Ok(hosts) if failures >= hosts.len().min(HOSTS_TO_TRY) => SeriesState::Failed,
            Ok(_) => SeriesState::Pending,
        }
    }

    fn problem(&self, view: &View, state: SeriesState, wall: Wall) -> Option<SeriesProblem> {
        if state == SeriesState::Stopped {
            return self.describe_findings();
        }
        if let (SeriesState::Blocked, Err(reason)) = (state, self.eligible_hosts(view)) {
            return Some(SeriesProblem::new("cannot be taken", reason));
        }
        if let Some(BackupFailure { attempt, error, .. }) = &self.progress.failure {
            let host = view.node_name(attempt.host);
            return Some(SeriesProblem::new(
                format!("failed on {host}, and will be retried"),
                error,
            ));
        }
        let due = self.due(wall).max(self.target.since.min(wall));
        let (deadline, step) = match state {
            SeriesState::Running => (FINISH_DEADLINE, "finished"),
            _ => (START_DEADLINE, "begun"),
        };
        if wall.since(due) > deadline {
            let summary = format!("was due at {}, and has not {step}", with_seconds(due));
            return Some(SeriesProblem { summary, error: None });
        }
        self.describe_findings()
    }

    fn describe_findings(&self) -> Option<SeriesProblem> {
        let success = self.progress.success.as_ref()?;
        let Findings { shrinkage, other_writer, .. } = &success.findings;
        let (target, series) = (&self.target.settings.name, &self.name);
        if let Some(Shrinkage { from, to, taken }) = *shrinkage {
            let error = format!(
                "{} instead of {}. The last large backup, of {}, is kept. If data was lost, restore that one, and then run `shoal backup run`. Otherwise run `shoal backup prune {target} {series} --accept-size`",
                format_size(to),
                format_size(from),
                with_seconds(taken)
            );
            return Some(SeriesProblem::new("is much smaller than before", error));
        }
        if let Some(cluster) = other_writer {
            let error = format!(
                "{cluster} has written to it too. On the cluster that is a drill or has been replaced, run `shoal backup target pause {target}`"
            );
            return Some(SeriesProblem::new("shares its target with another cluster", error));
        }
        let error = success.retention_error.as_ref()?;
        Some(SeriesProblem::new("is complete, but older backups could not be deleted", error))
    }

    pub(crate) fn info(&self, view: &View, wall: Wall) -> SeriesInfo {
        let (state, is_active) = (self.state(view, wall), !self.target.is_paused);
        SeriesInfo {
            target: self.target.settings.name.clone(),
            series: self.name.clone(),
            subject: self.subject.clone(),
            stacks: self.stacks.clone(),
            volumes: self.volumes.clone(),
            last: self.progress.success.as_ref().map(|success| BackupInfo {
                started: success.attempt.started,
                host: view.node_name(success.attempt.host),
                bytes: success.bytes,
            }),
            due: (is_active && !self.is_stopped).then(|| self.due(wall)),
            state,
            problem: if is_active { self.problem(view, state, wall) } else { None },
            rules: self.rules.clone(),
            surplus: self.progress.success.as_ref().map_or(0, |success| success.findings.surplus),
        }
    }
}
