//! A single run: hosts start, operators issue commands, faults are injected and then healed. Afterwards every slot must
//! run exactly once and the cluster must go quiet.

mod accounts;
mod admission;
mod announcements;
mod backups;
mod bundles;
mod certificates;
mod controllers;
mod deployments;
mod draining;
mod eligible;
pub mod faults;
mod files;
pub mod floating;
mod growth;
mod kubernetes;
mod liveness;
mod lost_standby;
mod member_groups;
mod networks;
mod notifications;
mod observers;
mod operations;
pub mod operators;
mod paths;
mod policies;
mod pools;
mod primary;
mod releases;
mod restore;
mod revocation;
mod sharing;
pub mod snapshot;
mod stacks;
mod step;
mod users;
mod volumes;
mod zones;

pub use accounts::run_with_accounts;
pub use certificates::run_with_certificates;
pub use controllers::Trial;
pub use growth::run_with_growth;
pub use lost_standby::LostStandby;
pub use observers::ObserverFault;
pub use policies::run_with_policies;
pub use pools::run_with_pools;
pub use primary::run_with_primary;
pub use step::{RunStep, StepAction};

use std::collections::{BTreeMap, BTreeSet};

use membership::member::Resources;
use shoal_model::io::command::{CommandError, Reply};

use crate::checks::{Checks, Invariant};
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::{At, Span};
use crate::metrics::{Balance, Mark, MarkKind, Outcome, RunMetrics};
use crate::models::disk::DiskBehavior;
use crate::models::engine::EngineBehavior;
use crate::models::gossip::GossipTiming;
use crate::models::links::{HostIx, Quality};
use crate::models::node_core::CoreFactory;
use crate::run::faults::{FailureDomains, Fault, FollowUp, Kind, Mix};
use crate::run::operators::Operators;
use crate::run::snapshot::{EventCursor, Watcher};
use crate::world::host::HostSpec;
use crate::world::observation::Observation;
use crate::world::{CommandNo, Fidelity, World, WorldSpec};

/// An event that the runner schedules for itself.
#[derive(Clone, Debug)]
enum RunnerEvent {
    Boot(HostIx),
    Tick,
    Operator,
    /// The next fault of this kind is due. The span is the longest pause after it.
    Fault(Kind, Span),
    FollowUp(FollowUp),
    Step(Box<RunStep>),
}

/// How a run is set up.
#[derive(Clone, Debug)]
pub struct RunSpec {
    pub seed: u64,
    pub hosts: Vec<HostSpec>,
    /// The number of spare hosts, at the end of `hosts`. They start only when a fault makes them join.
    pub spare: usize,
    pub quality: Quality,
    pub engine: EngineBehavior,
    /// The maximum initial clock offset, in milliseconds.
    pub clocks_off_ms: u64,
    pub max_services: usize,
    pub max_replicas: u64,
    pub gossip: Fidelity,
    pub verbose: bool,
    /// Hosts that start powered off.
    pub absent: BTreeSet<HostIx>,
    /// Hosts without a token.
    pub outsiders: BTreeSet<HostIx>,
}

impl RunSpec {
    pub(crate) fn world(&self) -> WorldSpec {
        WorldSpec {
            seed: self.seed,
            hosts: self.hosts.clone(),
            spare: self.spare,
            quality: self.quality,
            engine: self.engine,
            gossip: self.gossip,
            verbose: self.verbose,
        }
    }

    /// Returns a spec with identical hosts, no zones, accurate clocks and a healthy network.
    pub fn plain(seed: u64, hosts: usize) -> Self {
        let capacity = Resources { cpu_milli: 8_000, memory_bytes: 32 << 30 };
        let host = |n| HostSpec {
            name: format!("host-{n}"),
            zone: String::new(),
            labels: BTreeMap::new(),
            capacity,
        };
        Self {
            seed,
            hosts: (0..hosts).map(host).collect(),
            spare: 0,
            quality: Quality::default(),
            engine: EngineBehavior::default(),
            clocks_off_ms: 0,
            max_services: 5,
            max_replicas: 10,
            gossip: Fidelity::Modelled(GossipTiming::default()),
            verbose: false,
            absent: BTreeSet::new(),
            outsiders: BTreeSet::new(),
        }
    }
}

#[derive(Debug)]
pub struct Run {
    pub world: World,
    pub checks: Checks,
    pub metrics: RunMetrics,
    pub operators: Operators,
    /// Replies to all commands, until the caller removes them.
    pub replies: BTreeMap<CommandNo, Result<Reply, CommandError>>,
    seed: u64,
    events: BTreeMap<u64, RunnerEvent>,
    next_event: u64,
    faults: SimRng,
    mix: Option<Mix>,
    healed: bool,
    working: bool,
    watcher: Option<Box<dyn Watcher>>,
    cursor: EventCursor,
    announcement_deadlines: announcements::Deadlines,
    missing_paths: paths::MissingPaths,
    wrong_holders: floating::WrongSeconds,
}

/// Between the first host's start and the last one's.
const BOOT_SPREAD: Span = Span::secs(3);

impl Run {
    pub fn new(spec: &RunSpec, factory: CoreFactory) -> Self {
        let mut rng = SimRng::new(spec.seed, Stream::Workload);
        let operators = SimRng::new(spec.seed, Stream::Operators);
        let mut run = Self {
            world: World::new(&spec.world(), factory),
            checks: Checks::default(),
            metrics: RunMetrics::default(),
            operators: Operators::new(operators, spec.max_services, spec.max_replicas),
            replies: BTreeMap::new(),
            seed: spec.seed,
            events: BTreeMap::new(),
            next_event: 0,
            faults: SimRng::new(spec.seed, Stream::Faults),
            mix: None,
            healed: true,
            working: false,
            watcher: None,
            cursor: EventCursor::default(),
            announcement_deadlines: BTreeMap::new(),
            missing_paths: paths::MissingPaths::default(),
            wrong_holders: None,
        };
        spec.outsiders.iter().for_each(|host| run.world.make_outsider(*host));
        for n in 0..spec.hosts.len() {
            let off = spec.clocks_off_ms;
            let host = &mut run.world.hosts[n];
            host.clock_off_ms = i64::try_from(rng.between(0, 2 * off)).unwrap_or(0)
                - i64::try_from(off).unwrap_or(0);
            let ix = host.ix;
            // The first host starts before the others, so that they have a seed to join.
            let at = if n == 0 { At::ZERO } else { At::ZERO + rng.span(Span::ms(50), BOOT_SPREAD) };
            if spec.absent.contains(&ix) {
                run.world.hosts[n].powered = false;
            } else if !run.world.hosts[n].spare {
                run.plan(at, RunnerEvent::Boot(ix));
            }
        }
        run.plan(At(1_000_000), RunnerEvent::Tick);
        run
    }

    fn plan(&mut self, at: At, event: RunnerEvent) {
        self.next_event += 1;
        self.events.insert(self.next_event, event);
        self.world.schedule(at, self.next_event);
    }

    /// Installs a watcher for the rest of the run.
    pub fn watch(&mut self, watcher: Box<dyn Watcher>) {
        self.watcher = Some(watcher);
    }

    /// Returns the total desired replicas, as seen by the first active host.
    fn desired(&self) -> Option<u64> {
        let core = &self.world.active_hosts().next()?.process.as_ref()?.core;
        Some(core.services().iter().map(|service| service.desired).sum())
    }

    /// Enables or disables random operator actions.
    pub fn set_operators_enabled(&mut self, working: bool) {
        if working && !self.working {
            self.plan(self.world.now + Span::secs(1), RunnerEvent::Operator);
        }
        self.working = working;
    }

    /// Starts injecting faults from `mix`, or stops if it is `None`.
    pub fn set_fault_mix(&mut self, mix: Option<Mix>) {
        for (kind, longest) in mix.iter().flat_map(|mix| &mix.rates) {
            let at = self.world.now + self.faults.span(Span::ms(1), *longest);
            self.plan(at, RunnerEvent::Fault(*kind, *longest));
        }
        self.mix = mix;
    }

    /// Schedules each step at its time.
    pub fn schedule_steps(&mut self, steps: &[RunStep]) {
        for step in steps {
            self.plan(At::ZERO + Span::ms(step.at_ms), RunnerEvent::Step(Box::new(step.clone())));
        }
    }

    /// Runs until `end`.
    pub fn until(&mut self, end: At) {
        while self.world.queue.next_at().is_some_and(|at| at <= end) {
            self.step();
        }
        self.world.now = end;
    }

    pub fn pass(&mut self, span: Span) {
        self.until(self.world.now + span);
    }

    /// Runs until a condition holds, checking it every 500 ms. Returns the time taken, or `None` on timeout.
    pub fn run_until(&mut self, limit: Span, mut holds: impl FnMut(&Self) -> bool) -> Option<Span> {
        let start = self.world.now;
        loop {
            if holds(self) {
                return Some(self.world.now.since(start));
            }
            if self.world.now.since(start) >= limit {
                return None;
            }
            self.pass(Span::ms(500));
        }
    }

    fn step(&mut self) {
        if let Some(number) = self.world.step()
            && let Some(event) = self.events.remove(&number)
        {
            self.act(event);
        }
        self.observe();
    }

    fn observe(&mut self) {
        while !self.world.observations.is_empty() {
            for observation in std::mem::take(&mut self.world.observations) {
                // Ignore events on outsiders. Restricted hosts have checks of their own.
                if observation.host().is_some_and(|host| !self.world.hosts[host.i()].is_member()) {
                    continue;
                }
                self.checks.observe(self.world.now, &observation);
                self.metrics.observe(self.world.now, &observation, &self.checks.truth);
            }
        }
        for replied in std::mem::take(&mut self.world.replies) {
            if let Some(observation) = self.operators.on_reply(&replied) {
                if let Observation::NodeRemoved { id } = &observation {
                    self.world.removed_nodes.insert(*id);
                }
                self.checks.observe(self.world.now, &observation);
                self.metrics.observe(self.world.now, &observation, &self.checks.truth);
            }
            self.replies.insert(replied.command, replied.result);
        }
    }

    /// Adds an observation from the runner to the stream.
    pub fn note(&mut self, observation: Observation) {
        if observation == Observation::Disturbed {
            self.world.sample_impairments();
        }
        self.world.observations.push(observation);
        self.observe();
    }

    /// Counts a case of a liveness check, and reports it if it failed.
    fn verify(&mut self, check: Invariant, result: Result<(), String>) {
        self.checks.findings.judge(check);
        if let Err(reason) = result {
            self.checks.findings.push(self.world.now, check, reason);
        }
    }

    fn act(&mut self, event: RunnerEvent) {
        match event {
            RunnerEvent::Boot(host) => self.world.start_process(host),
            RunnerEvent::Tick => {
                self.world.sample_impairments();
                self.observe();
                self.world.write_volumes();
                self.checks.tick(self.world.now);
                if self.world.has_nat() {
                    self.check_paths();
                }
                self.check_lan_holders();
                if self.world.receiver.is_enabled {
                    self.world.poll_notifiers();
                    self.check_announcements();
                }
                let desired = self.desired();
                self.metrics.on_second(self.world.now, &self.checks.truth, desired);
                let following = self.world.autoscaling_samples();
                self.metrics.sample_scaling(self.world.now, &following);
                self.world.observations.extend(following.into_iter().map(Observation::Autoscaling));
                if let Some(mut watcher) = self.watcher.take() {
                    let mut cursor = self.cursor;
                    watcher.second(&self.snapshot(&mut cursor));
                    (self.watcher, self.cursor) = (Some(watcher), cursor);
                }
                self.operators.continue_releases(&mut self.world, &self.replies);
                self.plan(self.world.now + Span::secs(1), RunnerEvent::Tick);
            }
            RunnerEvent::Operator => {
                if self.working {
                    self.operators.act_randomly(&mut self.world);
                    let pause = self.faults.long_tailed(Span::ms(200), Span::secs(20));
                    self.plan(self.world.now + pause, RunnerEvent::Operator);
                }
            }
            RunnerEvent::Fault(kind, longest) => self.draw_fault(kind, longest),
            RunnerEvent::Step(step) => match step.action {
                StepAction::Fault(fault) => _ = self.inject(&fault),
                StepAction::Operator { on, act } => {
                    if self.operators.act(&mut self.world, on, &act) {
                        self.mark(MarkKind::Command, None, act.to_string(), Vec::new());
                    }
                }
            },
            RunnerEvent::FollowUp(after) => {
                if !self.healed {
                    let later = after.apply(&mut self.world);
                    self.plan_all(later);
                    self.note(Observation::Disturbed);
                }
            }
        }
    }

    fn draw_fault(&mut self, kind: Kind, longest: Span) {
        if self.mix.as_ref().is_none_or(|mix| !mix.rates.contains(&(kind, longest))) {
            return;
        }
        let present = self.world.hosts.iter().filter(|host| !host.spare);
        let domains = FailureDomains::of(present.map(|host| &host.spec));
        let fault = Fault::draw(kind, &domains, &mut self.faults);
        self.inject(&fault);
        let pause = Mix::pause(longest, &mut self.faults);
        self.plan(self.world.now + pause, RunnerEvent::Fault(kind, longest));
    }

    /// Injects a fault now. Returns false if it had no target.
    pub fn inject(&mut self, fault: &Fault) -> bool {
        self.healed = false;
        let later = fault.inject(&mut self.world);
        let injected = later.is_some();
        if let Some(later) = later {
            self.metrics.record_fault(fault.kind.to_string());
            let until = (fault.lasts_ms > 0).then(|| self.world.now + Span::ms(fault.lasts_ms));
            let all = fault.hosts.iter().map(|host| HostIx(*host));
            let hosts: Vec<HostIx> = all.filter(|host| host.i() < self.world.hosts.len()).collect();
            let text = format!("{} {}", fault.kind, describe_hosts(&hosts, self.world.hosts.len()));
            self.mark(MarkKind::Fault, until, text.trim_end().to_owned(), hosts);
            self.plan_all(later);
        }
        self.note(Observation::Disturbed);
        injected
    }

    /// Adds a mark to the timeline.
    pub fn mark(&mut self, kind: MarkKind, until: Option<At>, text: String, hosts: Vec<HostIx>) {
        let at = self.world.now;
        self.metrics.marks.push(Mark { at, until, kind, text, hosts });
    }

    fn plan_all(&mut self, later: Vec<(Span, FollowUp)>) {
        for (after, follow_up) in later {
            self.plan(self.world.now + after, RunnerEvent::FollowUp(follow_up));
        }
    }

    /// Ends all faults, restarts everything that is down, and stops operator actions.
    pub fn heal(&mut self) {
        self.world.log(format_args!("heal"));
        self.set_operators_enabled(false);
        self.operators.abort_releases();
        self.set_fault_mix(None);
        self.healed = true;
        self.world.links.set_base(Quality::default());
        self.world.heal_links();
        self.world.garbling.clear();
        for ix in self.world.hosts.iter().map(|host| host.ix).collect::<Vec<_>>() {
            self.heal_host(ix);
        }
        self.world.rebuild_lost_images();
        self.note(Observation::Disturbed);
        self.note(Observation::Healed);
        // The last commands may not have reached every disk yet, so keep cleaning up until there has been nothing to do
        // for a while.
        let mut clean = 0;
        for _ in 0..20 {
            self.pass(Span::secs(5));
            let active: Vec<HostIx> = self.active_hosts().collect();
            let busy =
                active.into_iter().any(|host| self.operators.clean_up(&mut self.world, host));
            self.observe();
            clean = if busy { 0 } else { clean + 1 };
            if clean == 4 {
                break;
            }
        }
    }

    fn heal_host(&mut self, ix: HostIx) {
        if self.world.hosts[ix.i()].spare || self.world.hosts[ix.i()].outsider {
            return;
        }
        self.world.slow_down(ix, Span::ZERO);
        self.world.limit_cpu(ix, None);
        self.world.set_relaying(ix, true);
        let usual = self.world.engine;
        let off = self.world.hosts[ix.i()].clock_off_ms;
        self.world.shift_clock(ix, -off);
        let host = &mut self.world.hosts[ix.i()];
        host.torn = None;
        host.disk.set_behavior(DiskBehavior::default());
        host.disk.sync_fails = false;
        host.engine.behavior =
            EngineBehavior { image_faults: false, start_fails: 0, events_lost: 0, ..usual };
        let (older, damaged) = (std::mem::take(&mut host.older), host.disk.damaged);
        if host.clone_of.is_some() {
            self.world.unclone(ix);
            return;
        }
        if damaged {
            self.world.replace_disk(ix);
        }
        let process = self.world.hosts[ix.i()].process.as_ref();
        if process.is_some_and(|process| older || process.exit.is_some()) {
            self.world.kill_process(ix, None);
        }
        let host = &self.world.hosts[ix.i()];
        let (powered, frozen) =
            (host.powered, host.process.as_ref().is_some_and(|process| process.frozen));
        if !powered {
            self.world.power_on(ix);
            return;
        }
        self.world.with_engine(ix, |engine, rng, out| engine.recover(rng, out));
        if frozen {
            self.world.freeze(ix, false);
        }
        if self.world.hosts[ix.i()].process.is_none() && !self.world.hosts[ix.i()].left {
            self.world.start_process(ix);
        }
    }

    /// Checks that no node's listings leak the content of a secret or config.
    fn check_listings_for_leaks(&mut self) {
        for ix in self.world.hosts.iter().map(|host| host.ix).collect::<Vec<_>>() {
            let Some(core) = self.world.hosts[ix.i()].core() else { continue };
            let lists = (core.services(), core.tasks(), core.members(), core.assets());
            let conflicts = core.conflicts();
            self.world.check_for_leaks(ix, "a list", &lists);
            self.world.check_for_leaks(ix, "the list of conflicts", &conflicts);
        }
    }

    pub fn finish(mut self) -> Outcome {
        self.check_listings_for_leaks();
        self.observe();
        self.checks.end(self.world.now);
        self.metrics.acknowledged = self.operators.acknowledged;
        self.metrics.refused = self.operators.refused;
        let active = self.world.active_hosts();
        self.metrics.balance = Balance::of(active.map(crate::world::host::Host::ready));
        Outcome {
            seed: self.seed,
            trace: self.world.trace.hex(),
            count: self.checks.findings.count(),
            violations: self.checks.findings.violations,
            coverage: self.checks.findings.coverage,
            metrics: self.metrics,
            traffic: self.world.traffic,
            hosts: self.world.hosts.len(),
            lasted: self.world.now.since(At::ZERO),
        }
    }
}

/// Describes a set of hosts: by number if there are few, otherwise by count.
fn describe_hosts(hosts: &[HostIx], of: usize) -> String {
    match hosts.len() {
        0 => String::new(),
        all if all == of && all > 1 => "all hosts".to_owned(),
        1..=4 => hosts.iter().map(HostIx::to_string).collect::<Vec<_>>().join(", "),
        many => format!("{many} hosts"),
    }
}
