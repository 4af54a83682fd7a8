//! The outage run behind `shoal simulate run`: a cluster runs a number of replicas, a fraction of its hosts fails at once,
//! and the rest take over. The metrics show an operator how the cluster copes with the loss of a rack.

use membership::member::MemberState;

use crate::checks::{Invariant, Violation};
use crate::kernel::time::{At, Span};
use crate::metrics::{MarkKind, Outcome};
use crate::models::links::HostIx;
use crate::models::node_core::CoreFactory;
use crate::run::operators::service;
use crate::run::snapshot::Watcher;
use crate::run::{Run, RunSpec};
use crate::world::observation::Observation;
use crate::world::{Fidelity, Traffic};

/// The parameters of an outage.
#[derive(Clone, Debug)]
pub struct OutageSpec {
    pub seed: u64,
    pub hosts: usize,
    pub replicas: u64,
    /// Hosts lost, per thousand.
    pub kill_per_mille: u32,
    /// The delay after which the hosts come back; never if `None`.
    pub back_after: Option<Span>,
    pub gossip: Fidelity,
    pub verbose: bool,
}

/// The measurements of an outage, in addition to [`Outcome`].
#[derive(Clone, Debug)]
pub struct OutageReport {
    pub outcome: Outcome,
    /// When all replicas were running and measurement began.
    pub origin: At,
    pub killed: usize,
    pub lost_replicas: u64,
    /// From the command to all replicas ready.
    pub filled_after: Option<Span>,
    pub spread: (usize, usize),
    /// From the loss to the first and last verdict of a survivor about a lost host.
    pub detected: Option<(Span, Span)>,
    /// From the loss to the first replacement ready, and to all.
    pub first_recovered: Option<Span>,
    pub recovered: Option<Span>,
    /// Replicas stopped on surviving hosts during recovery. A failure should move only the lost replicas.
    pub moved_needlessly: u64,
    /// Idle traffic: messages and bytes per node and second.
    pub idle: Option<(u64, u64)>,
}

fn fail(run: &mut Run, check: Invariant, text: String) {
    let at = run.world.now;
    run.checks.findings.violations.push(Violation { at, check, text });
}

/// Runs the outage.
pub fn run(spec: &OutageSpec, factory: CoreFactory) -> OutageReport {
    run_watched(spec, factory, None)
}

/// Runs the outage with an optional watcher.
pub fn run_watched(
    spec: &OutageSpec,
    factory: CoreFactory,
    watcher: Option<Box<dyn Watcher>>,
) -> OutageReport {
    let mut run_spec = RunSpec {
        verbose: spec.verbose,
        gossip: spec.gossip,
        ..RunSpec::plain(spec.seed, spec.hosts)
    };
    // Give the survivors enough capacity for all replicas.
    run_spec.hosts.iter_mut().for_each(|host| host.capacity.cpu_milli = 64_000);
    let mut run = Run::new(&run_spec, factory);
    if let Some(watcher) = watcher {
        run.watch(watcher);
    }
    run.until(At(15_000_000));
    run.operators.create(&mut run.world, HostIx(0), service("web", "sim/web", spec.replicas));
    let limit = Span::secs(120 + spec.replicas / 2);
    let filled_after = run.run_until(limit, |run| run.ready() == spec.replicas);
    if filled_after.is_none() {
        let ready = run.ready();
        fail(
            &mut run,
            Invariant::InitialDeployment,
            format!("{ready} of {} ready after {limit}", spec.replicas),
        );
    }
    run.pass(Span::secs(5));
    let origin = run.world.now;
    run.metrics.measure_from = Some(origin);
    let before = run.world.traffic;
    run.pass(Span::secs(20));
    let idle = per_node_second(before, run.world.traffic, spec.hosts, 20);
    let spread = run.spread();

    let killed = (spec.hosts * spec.kill_per_mille as usize).div_ceil(1000).min(spec.hosts - 1);
    let lost_from: Vec<HostIx> =
        run.world.hosts.iter().rev().take(killed).map(|host| host.ix).collect();
    let lost_replicas = spec.replicas - run.ready_outside(&lost_from);
    let stops_before = run.metrics.stops;
    let lost_at = run.world.now;
    run.watch_verdicts();
    let text = format!("crash of {killed} hosts");
    run.mark(MarkKind::Fault, None, text, lost_from.clone());
    run.metrics.record_fault("crash");
    for host in &lost_from {
        run.world.power_off(*host);
    }
    run.disturbed();
    let survivors_ready = spec.replicas - lost_replicas;
    let first_recovered = (lost_replicas > 0)
        .then(|| run.run_until(Span::secs(120), |run| run.ready() > survivors_ready))
        .flatten();
    let recovered = run
        .run_until(limit, |run| run.ready() == spec.replicas)
        .map(|_| run.world.now.since(lost_at));
    if recovered.is_none() {
        let ready = run.ready();
        fail(&mut run, Invariant::Recovery, format!("{ready} of {} replicas ready", spec.replicas));
    }
    let moved_needlessly = run.metrics.stops - stops_before;
    // Early failover can finish before the verdicts.
    let expected = killed * (spec.hosts - killed);
    run.run_until(Span::secs(10), |run| run.verdicts_about(&lost_from).len() >= expected);
    let verdicts = run.verdicts_about(&lost_from);
    let detected = (verdicts.iter().min().zip(verdicts.iter().max()))
        .map(|(first, last)| (first.since(lost_at), last.since(lost_at)));
    if let Some(after) = spec.back_after {
        run.pass(after);
        run.mark(MarkKind::Heal, None, "everything is healed".to_owned(), Vec::new());
        run.heal();
        run.require_liveness();
    }
    OutageReport {
        outcome: run.finish(),
        origin,
        killed,
        lost_replicas,
        filled_after,
        spread,
        detected,
        first_recovered,
        recovered,
        moved_needlessly,
        idle: Some(idle),
    }
}

fn per_node_second(before: Traffic, after: Traffic, hosts: usize, secs: u64) -> (u64, u64) {
    let per = hosts as u64 * secs;
    let messages =
        after.messages + after.gossip_messages - before.messages - before.gossip_messages;
    let bytes = after.bytes + after.gossip_bytes - before.bytes - before.gossip_bytes;
    (messages / per, bytes / per)
}

impl Run {
    /// Returns the number of slots that are ready on some host.
    pub fn ready(&self) -> u64 {
        self.checks.truth.ready.len() as u64
    }

    fn ready_outside(&self, lost: &[HostIx]) -> u64 {
        let outside =
            |slot_id| self.checks.truth.holders(slot_id).iter().any(|host| !lost.contains(host));
        self.checks.truth.ready.keys().filter(|slot_id| outside(**slot_id)).count() as u64
    }

    /// Returns the minimum and maximum number of replicas per host.
    fn spread(&self) -> (usize, usize) {
        let counts = self.world.hosts.iter().map(crate::world::host::Host::ready);
        (counts.clone().min().unwrap_or(0), counts.max().unwrap_or(0))
    }

    fn watch_verdicts(&mut self) {
        self.metrics.verdicts.clear();
    }

    /// Notifies the checks that the world was changed directly.
    pub fn disturbed(&mut self) {
        self.note(Observation::Disturbed);
    }

    /// Returns the times of all down verdicts about these hosts.
    fn verdicts_about(&self, hosts: &[HostIx]) -> Vec<At> {
        let ids: Vec<_> = hosts.iter().map(|host| self.world.hosts[host.i()].id).collect();
        let verdicts = self.metrics.verdicts.iter();
        let about =
            verdicts.filter(|(_, about, to)| *to == MemberState::Down && ids.contains(about));
        about.map(|(at, _, _)| *at).collect()
    }
}
