//! Runs a scenario: forms the cluster, starts its services, executes the timeline, heals all faults, checks liveness,
//! and compares the metrics with the expectations.

use std::collections::BTreeMap;

use membership::id::ServiceId;
use membership::member::MemberState;
use serde_json::json;

use super::Scenario;
use super::action::Action;
use super::expect::EndState;
use super::inject::inject;
use super::step::ScenarioStep;
use crate::checks::{Invariant, Violation};
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::{At, Span};
use crate::metrics::{MarkKind, Outcome, RunSummary};
use crate::models::disk::Content;
use crate::models::links::{HostIx, Quality};
use crate::models::node_core::CoreFactory;
use crate::run::faults::Mix;
use crate::run::faults::follow_up::{BootDisk, FollowUp, OPERATOR_DELAY};
use crate::run::snapshot::Watcher;
use crate::run::{Run, RunSpec};
use crate::world::World;
use crate::world::observation::Observation;

/// Time limit for the cluster to form. One second is added per ten hosts.
const FORM_TIMEOUT: Span = Span::secs(30);
/// How long the services have to come up before the timeline begins without them.
const START_TIMEOUT: Span = Span::secs(90);
/// The quiet period before the timeline begins.
const QUIET_PERIOD: Span = Span::secs(10);
/// The number of hosts sampled to check that the cluster has formed.
const SAMPLED_HOSTS: usize = 12;

/// How a scenario ended.
#[derive(Debug)]
pub struct ScenarioResult {
    pub outcome: Outcome,
    pub sheet: RunSummary,
    pub end: EndState,
    /// When the timeline began, on the clock of the run.
    pub origin: At,
}

/// A scheduled timeline event.
#[derive(Clone, Debug)]
enum TimelineEvent {
    Step(usize),
    /// A staggered step (`apart`) is applied to these hosts.
    Apply(usize, Vec<HostIx>),
    End(u64),
    Join(HostIx),
    Churn(bool),
}

struct Player<'a> {
    scenario: &'a Scenario,
    run: Run,
    agenda: BTreeMap<(At, u64), TimelineEvent>,
    next: u64,
    rng: SimRng,
    named: BTreeMap<String, Vec<HostIx>>,
    /// The undo action and timeline mark of each active fault.
    open: BTreeMap<u64, (FollowUp, usize)>,
    /// Disk copies taken by `copy-disk`.
    copies: BTreeMap<HostIx, Content>,
    updates: u64,
}

/// Runs a scenario with the given seed and an optional watcher.
pub fn play(
    scenario: &Scenario,
    seed: u64,
    verbose: bool,
    watcher: Option<Box<dyn Watcher>>,
    factory: CoreFactory,
) -> ScenarioResult {
    let started = std::time::Instant::now();
    let spec = RunSpec {
        hosts: scenario.layout.hosts.clone(),
        quality: scenario.network,
        engine: scenario.engine,
        clocks_off_ms: scenario.clocks_off_ms,
        max_services: scenario.churn.as_ref().map_or(5, |churn| churn.max_services),
        max_replicas: scenario.churn.as_ref().map_or(10, |churn| churn.max_replicas),
        gossip: scenario.gossip,
        verbose,
        absent: scenario.layout.joins.keys().copied().collect(),
        outsiders: scenario.layout.outsiders.clone(),
        spare: scenario.layout.ordered,
        ..RunSpec::plain(seed, 0)
    };
    let mut run = Run::new(&spec, factory);
    if let Some(watcher) = watcher {
        run.watch(watcher);
    }
    let mut player = Player {
        scenario,
        run,
        agenda: BTreeMap::new(),
        next: 0,
        rng: SimRng::new(seed, Stream::Scenario),
        named: BTreeMap::new(),
        open: BTreeMap::new(),
        copies: BTreeMap::new(),
        updates: 0,
    };
    player.form();
    for (name, change) in &scenario.namespaces {
        player.run.operators.share(&mut player.run.world, HostIx(0), name, *change);
    }
    player.start_services();
    let origin = player.run.world.now;
    player.timeline(origin);
    let end = player.at_end();
    if scenario.heal {
        player.mark(MarkKind::Heal, "everything is healed".to_owned(), Vec::new());
        player.run.heal();
        player.run.require_liveness();
    }
    let ended = player.run.world.now;
    let mut outcome = player.run.finish();
    let mut sheet = RunSummary::of(&scenario.name, &outcome, Some(started.elapsed()));
    for text in scenario.expect.evaluate(&sheet, &end) {
        outcome.violations.push(Violation {
            at: ended,
            check: Invariant::ScenarioExpectations,
            text,
        });
        outcome.count += 1;
    }
    sheet.violations = outcome.count;
    ScenarioResult { outcome, sheet, end, origin }
}

impl Player<'_> {
    fn present(&self) -> Vec<HostIx> {
        let layout = &self.scenario.layout;
        let absent =
            |host: &HostIx| layout.joins.contains_key(host) || layout.outsiders.contains(host);
        let there = layout.hosts.len() - layout.ordered;
        layout.all().into_iter().take(there).filter(|host| !absent(host)).collect()
    }

    /// Waits for the cluster to form.
    fn form(&mut self) {
        let present = self.present();
        let limit = FORM_TIMEOUT + Span::secs(present.len() as u64 / 10);
        let sees_all = |run: &Run, host: &HostIx| {
            let members =
                run.world.hosts[host.i()].core().map(|core| core.members()).unwrap_or_default();
            members.iter().filter(|member| member.state == MemberState::Alive).count()
                == present.len()
        };
        let sampled: Vec<HostIx> = present.iter().copied().take(SAMPLED_HOSTS).collect();
        self.run.run_until(limit, |run| sampled.iter().all(|host| sees_all(run, host)));
    }

    /// Labels the nodes and starts the initial services.
    fn start_services(&mut self) {
        for (host, spec) in &self.scenario.layout.node_specs {
            let Some(via) = self.any_host() else { break };
            let id = self.run.world.hosts[host.i()].id;
            self.run.operators.update_node(&mut self.run.world, via, id, spec.clone());
        }
        if !self.scenario.layout.node_specs.is_empty() {
            self.run.pass(Span::secs(2));
        }
        for spec in &self.scenario.services {
            let host = self.any_host().unwrap_or(HostIx(0));
            self.run.operators.create(&mut self.run.world, host, spec.clone());
        }
        for (service, milli) in &self.scenario.loads {
            self.run.world.set_load(service, *milli);
        }
        self.run.pass(Span::secs(1));
        let limit = START_TIMEOUT
            + Span::ms(self.scenario.services.iter().map(replicas).sum::<u64>() * 100);
        self.run.run_until(limit, |run| {
            let (desired, ready) = run.metrics.latest;
            desired > 0 && ready >= desired
        });
        self.run.pass(QUIET_PERIOD);
        self.run.metrics.measure_from = Some(self.run.world.now);
    }

    fn timeline(&mut self, origin: At) {
        for (n, step) in self.scenario.steps.iter().enumerate() {
            for moment in step.start_times() {
                self.later(origin + moment, TimelineEvent::Step(n));
            }
        }
        for (host, after) in &self.scenario.layout.joins {
            self.later(origin + *after, TimelineEvent::Join(*host));
        }
        if let Some(churn) = &self.scenario.churn {
            self.later(origin + churn.from, TimelineEvent::Churn(true));
            self.later(origin + churn.until, TimelineEvent::Churn(false));
        }
        let end = origin + self.scenario.duration;
        while let Some(entry) = self.agenda.first_entry() {
            let (at, _) = *entry.key();
            if at > end {
                break;
            }
            let item = entry.remove();
            self.run.until(at);
            self.handle(item);
        }
        self.run.until(end);
    }

    fn later(&mut self, at: At, item: TimelineEvent) {
        self.next += 1;
        self.agenda.insert((at, self.next), item);
    }

    fn handle(&mut self, item: TimelineEvent) {
        match item {
            TimelineEvent::Step(n) => self.step(n),
            TimelineEvent::Apply(n, hosts) => self.act(n, &hosts),
            TimelineEvent::End(number) => self.end(number),
            TimelineEvent::Join(host) => {
                let name = self.names(&[host]);
                self.mark(MarkKind::Command, format!("{name} joins"), vec![host]);
                self.run.boot(host);
            }
            TimelineEvent::Churn(on) => self.churn(on),
        }
    }

    fn churn(&mut self, on: bool) {
        let Some(churn) = &self.scenario.churn else { return };
        self.run.set_operators_enabled(on && churn.operators);
        let mix = (on && !churn.kinds.is_empty()).then(|| Mix::only(&churn.kinds, churn.pause));
        self.run.set_fault_mix(mix);
        let text = if on { "churn begins" } else { "churn ends" };
        self.mark(MarkKind::Note, text.to_owned(), Vec::new());
    }

    /// Starts a step: selects its hosts and applies it to all at once or one after another.
    fn step(&mut self, n: usize) {
        let step = &self.scenario.steps[n];
        let hosts = self.choose(step.on.as_ref(), &step.action);
        if let Some(name) = &step.named {
            self.named.insert(name.clone(), hosts.clone());
        }
        if step.apart == Span::ZERO {
            return self.act(n, &hosts);
        }
        for (k, host) in hosts.into_iter().enumerate() {
            let at = self.run.world.now + Span(step.apart.0.saturating_mul(k as u64));
            self.later(at, TimelineEvent::Apply(n, vec![host]));
        }
    }

    fn choose(&mut self, target: Option<&super::target::Target>, action: &Action) -> Vec<HostIx> {
        let Some(target) = target else { return Vec::new() };
        let world = &self.run.world;
        let fit = |host: HostIx| {
            let host = &world.hosts[host.i()];
            match action {
                Action::Boot => !host.powered,
                Action::StartShoal => host.powered && host.process.is_none(),
                Action::Thaw => host.process.as_ref().is_some_and(|process| process.frozen),
                _ => host.is_active(),
            }
        };
        let named = |name: &str| self.named.get(name).cloned();
        target.pick(&self.scenario.layout, named, fit, &mut self.rng)
    }

    fn act(&mut self, n: usize, hosts: &[HostIx]) {
        let step = &self.scenario.steps[n];
        let to = self.choose(step.to.as_ref(), &step.action);
        let text = self.describe(step, hosts, &to);
        self.run.world.log(format_args!("step {text}"));
        let kind = match &step.action {
            Action::Heal => MarkKind::Heal,
            action if action.is_fault() => MarkKind::Fault,
            action if action.is_command() => MarkKind::Command,
            _ => MarkKind::Note,
        };
        let mark = self.mark(kind, text, hosts.to_vec());
        if step.action == Action::Heal {
            let open: Vec<u64> = self.open.keys().copied().collect();
            open.into_iter().for_each(|number| self.end(number));
        } else if step.action.is_command() {
            self.command(&step.action, hosts);
        } else if let Action::Load { service, milli } = &step.action {
            self.run.world.set_load(service, *milli);
        } else {
            if step.action.is_fault() {
                self.run.metrics.record_fault(step.name);
            }
            self.disks(step, hosts, mark);
            let base = self.scenario.network;
            let world = &mut self.run.world;
            let undo = inject(&step.action, hosts, &to, world, base, &mut self.rng);
            for undo in undo {
                self.next += 1;
                let number = self.next;
                self.open.insert(number, (undo, mark));
                if let Some((min, max)) = step.lasts {
                    let after = self.rng.span(min, max);
                    self.later(self.run.world.now + after, TimelineEvent::End(number));
                }
            }
        }
        self.run.note(Observation::Disturbed);
    }

    /// Applies the disk actions that span more than one instant.
    fn disks(&mut self, step: &ScenarioStep, hosts: &[HostIx], mark: usize) {
        for host in hosts {
            let world = &mut self.run.world;
            match step.action {
                Action::TornWrite { damaged } => {
                    let (min, max) = step.lasts.unwrap_or_default();
                    world.hosts[host.i()].torn = Some((self.rng.span(min, max), damaged));
                }
                Action::CopyDisk => {
                    let content = world.hosts[host.i()].disk.content().clone();
                    self.copies.insert(*host, content);
                }
                Action::RestoreDisk => {
                    let Some(copy) = self.copies.get(host).cloned() else { continue };
                    world.power_off(*host);
                    world.restore_disk(*host, copy);
                    self.next += 1;
                    let undo = FollowUp::PowerOn { host: *host, how: BootDisk::SameDisk };
                    self.open.insert(self.next, (undo, mark));
                    self.later(self.run.world.now + OPERATOR_DELAY, TimelineEvent::End(self.next));
                }
                _ => {}
            }
        }
    }

    fn end(&mut self, number: u64) {
        let Some((undo, mark)) = self.open.remove(&number) else { return };
        undo.apply(&mut self.run.world);
        let now = self.run.world.now;
        if let Some(mark) = self.run.metrics.marks.get_mut(mark) {
            mark.until = Some(now);
        }
        self.run.note(Observation::Disturbed);
    }

    fn mark(&mut self, kind: MarkKind, text: String, hosts: Vec<HostIx>) -> usize {
        self.run.mark(kind, None, text, hosts);
        self.run.metrics.marks.len() - 1
    }

    fn names(&self, hosts: &[HostIx]) -> String {
        let all = &self.scenario.layout.hosts;
        if hosts.len() == all.len() && hosts.len() > 1 {
            return "all hosts".to_owned();
        }
        let names = hosts.iter().take(4).map(|host| all[host.i()].name.as_str());
        let mut text = names.collect::<Vec<_>>().join(", ");
        if hosts.len() > 4 {
            text = format!("{} hosts ({text}, ...)", hosts.len());
        }
        text
    }

    fn describe(&self, step: &ScenarioStep, hosts: &[HostIx], to: &[HostIx]) -> String {
        let on = self.names(hosts);
        let detail = match &step.action {
            Action::Create(spec) => spec["Name"].as_str().unwrap_or_default().to_owned(),
            Action::Scale { service, replicas } => format!("{service} to {replicas}"),
            Action::Update { service } | Action::Remove { service } => service.clone(),
            Action::Load { service, milli } => {
                format!("of {service}: {}.{} cores", milli / 1_000, milli % 1_000 / 100)
            }
            Action::OneWay => format!("{on} to {}", self.names(to)),
            Action::Clone => format!("of {on} on {}", self.names(to)),
            Action::Bridge => format!("{on} and {}", self.names(to)),
            Action::Link(quality) => {
                format!("{on} and {}: {}", self.names(to), describe_quality(*quality))
            }
            Action::Clock { ms } => format!("{on} by {ms} ms"),
            Action::Network(quality) => {
                let at = if hosts.is_empty() { String::new() } else { format!("{on}: ") };
                format!("{at}{}", describe_quality(*quality))
            }
            Action::Note(text) => return text.clone(),
            _ => on,
        };
        format!("{} {detail}", step.name).trim_end().to_owned()
    }

    /// Picks a random active host.
    fn any_host(&mut self) -> Option<HostIx> {
        let active = self.run.world.active_hosts().map(|host| host.ix);
        self.rng.pick(&active.collect::<Vec<_>>()).copied()
    }

    fn command(&mut self, action: &Action, hosts: &[HostIx]) {
        let Some(via) = self.any_host() else { return };
        let Run { world, operators, .. } = &mut self.run;
        match action {
            Action::Create(spec) => {
                operators.create(world, via, spec.clone());
            }
            Action::Availability(word) => {
                for host in hosts {
                    let id = world.hosts[host.i()].id;
                    operators.availability(world, via, id, word);
                }
            }
            Action::Scale { service, replicas } => {
                if let Some(id) = find(world, via, service) {
                    operators.scale(world, via, id, *replicas);
                }
            }
            Action::Update { service } => {
                self.updates += 1;
                let version = format!("VERSION={}", self.updates);
                if let Some(id) = find(world, via, service) {
                    operators.update(world, via, id, |spec| {
                        spec["TaskTemplate"]["ContainerSpec"]["Env"] = json!([version]);
                    });
                }
            }
            Action::Remove { service } => {
                if let Some(id) = find(world, via, service) {
                    operators.remove(world, via, id);
                }
            }
            _ => {}
        }
    }

    fn at_end(&self) -> EndState {
        let metrics = &self.run.metrics;
        let now = self.run.world.now;
        let (desired, ready) = (metrics.latest.0, self.run.ready());
        EndState {
            running_per_mille: (ready * 1000)
                .checked_div(desired)
                .map_or(1000, |share| share.min(1000)),
            open_gap: metrics.oldest_gap().map(|since| now.since(since)),
            starts: metrics.starts,
            stops: metrics.stops,
            followed: metrics.scaling_metrics(),
            ordered: metrics.provision_delay,
        }
    }
}

fn describe_quality(quality: Quality) -> String {
    let (loss, (min, max)) = (quality.loss, quality.delay);
    format!("{}.{}% lost, {min} to {max}", loss / 10, loss % 10)
}

/// Looks up a service by name on the given host.
fn find(world: &World, on: HostIx, name: &str) -> Option<ServiceId> {
    let core = world.hosts[on.i()].core()?;
    core.services().into_iter().find(|service| service.name == name).map(|service| service.id)
}

fn replicas(spec: &serde_json::Value) -> u64 {
    spec["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or(1)
}
