//! The state of a large cluster, its startup, and the parallel execution of its cohorts ([`super::shard`]): each runs
//! independently for 20 ms, then their outputs are exchanged.

use std::collections::BTreeSet;
use std::sync::Arc;

use membership::fact::SignedFact;
use membership::id::{CellId, ClusterId, Incarnation};
use membership::member::MemberState;
use membership::message::Message;
use membership::time::Millis;
use shoal_core::cohort::Cohort;
use shoal_core::{Node, NodeInit, Settings};
use shoal_model::io::runtime::RuntimeAction;
use shoal_model::io::{Effect, Input};

use super::boot::{FleetLayout, REPLICA_RESOURCES};
use super::checks::FleetChecks;
use super::cost::GossipCost;
use super::effects::{service_name, split_published};
use super::engine::FleetEngine;
use super::propagation::{self, GRID, Inbox};
use super::shard::{FleetHost, Shard, ShardOutput, SharedState, clock_at};
use super::{FleetSpec, Traffic};
use crate::checks::Invariant;
use crate::kernel::queue::Queue;
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::{At, Span};
use crate::kernel::trace::Trace;
use crate::metrics::RunMetrics;
use crate::models::node_factory::BlankSignature;
use crate::run::snapshot::{
    ClusterEvent, ClusterSnapshot, EventKind, HostSnapshot, HostState, Sample, Watcher,
};
use crate::world::net::PACKET_BYTES;

/// Number of peers to which each node forwards a new fact; matches the core's fanout.
const PUSH_FANOUT: u64 = 4;

pub(super) struct Fleet {
    pub(super) now: At,
    pub(super) shared: SharedState,
    pub(super) shards: Vec<Shard>,
    pub(super) gossip: SimRng,
    pub(super) trace: Trace,
    pub(super) checks: FleetChecks,
    /// Push traffic.
    pub(super) sent: Traffic,
    pub(super) cost: GossipCost,
    /// Faults and the cohorts' down verdicts, for the timeline.
    pub(super) metrics: RunMetrics,
    /// Events since the watcher's last snapshot.
    pub(super) events: Vec<ClusterEvent>,
    watcher: Option<Box<dyn Watcher>>,
    next_snapshot: At,
    /// Number of hosts considered down by all cohorts and by any cohort, at the last snapshot.
    down: (usize, usize),
    pub(super) suspended: BTreeSet<usize>,
    desired: u64,
    pub(super) alive: u64,
}

impl Fleet {
    pub(super) fn new(spec: &FleetSpec, watcher: Option<Box<dyn Watcher>>) -> Self {
        let mut rng = SimRng::new(spec.seed, Stream::Hosts);
        let layout = FleetLayout::new(spec, &mut rng);
        // Lost replicas restart on other hosts, and rebalancing is disabled.
        let settings =
            Settings { rebalance_every: Millis::ZERO, ..crate::models::node_factory::settings() };
        let capacities: Vec<_> = layout.hosts.iter().map(|site| site.capacity).collect();
        let checks =
            FleetChecks::new(layout.services.len(), layout.slots, &capacities, REPLICA_RESOURCES);
        let desired = checks.desired();
        let shared = SharedState {
            host_indexes: layout.hosts.iter().enumerate().map(|(n, site)| (site.id, n)).collect(),
            services: layout.services.iter().enumerate().map(|(n, s)| (s.id, n)).collect(),
            alive: vec![true; spec.hosts],
            layout,
        };
        let mut fleet = Self {
            now: At::ZERO,
            shards: Vec::new(),
            gossip: SimRng::new(spec.seed, Stream::Gossip),
            trace: Trace::new(false),
            checks,
            sent: Traffic::default(),
            cost: GossipCost::new(spec.hosts),
            metrics: RunMetrics::default(),
            events: Vec::new(),
            watcher,
            next_snapshot: At::ZERO,
            down: (0, 0),
            suspended: BTreeSet::new(),
            desired,
            alive: spec.hosts as u64,
            shared,
        };
        fleet.create_shards(spec, &settings);
        fleet.boot(spec, &settings, &mut rng);
        fleet
    }

    /// Creates the cohorts, without hosts.
    fn create_shards(&mut self, spec: &FleetSpec, settings: &Settings) {
        let records = self.shared.layout.records();
        let mut links = SimRng::new(spec.seed, Stream::Links);
        let mut engines = SimRng::new(spec.seed, Stream::Engines);
        let cohorts = spec.cohorts.max(1);
        let now = clock_at(self.now);
        self.shards.extend((0..cohorts).map(|_| Shard {
            cohorts,
            now: self.now,
            queue: Queue::default(),
            hosts: Vec::new(),
            cohort: Cohort::new(CellId(0), records.clone(), settings.clone(), now),
            inbox: Inbox::default(),
            next_poll: None,
            down: BTreeSet::new(),
            links: SimRng::new(links.next_u64(), Stream::Links),
            engines: SimRng::new(engines.next_u64(), Stream::Engines),
            outbox: Vec::new(),
            sent: Traffic::default(),
        }));
    }

    /// Starts every node, lets it adopt its containers, and distributes the initial facts.
    fn boot(&mut self, spec: &FleetSpec, settings: &Settings, rng: &mut SimRng) {
        let now = clock_at(self.now);
        let mut engines: Vec<FleetEngine> = Vec::new();
        engines.resize_with(spec.hosts, FleetEngine::default);
        for (host, task, container) in self.shared.layout.place_replicas(rng) {
            engines[host].add_running(task, container);
            self.checks.add_initial(host, self.shared.slot_ix(container.slot_id));
        }
        let mut seeds = SimRng::new(spec.seed, Stream::Cores);
        let (mut initial_facts, mut deferred) = (Vec::new(), Vec::new());
        for (n, engine) in engines.into_iter().enumerate() {
            let site = &self.shared.layout.hosts[n];
            let start = NodeInit {
                me: site.id,
                cluster: ClusterId(0xf1ee7),
                cell: CellId(0),
                incarnation: Incarnation(1),
                profile: site.profile(),
                wireguard: None,
                settings: settings.clone(),
                records: Vec::new(),
                seed: seeds.next_u64(),
                now,
            };
            let at = n % self.shards.len();
            let shard = &mut self.shards[at];
            let (mut node, mut effects) =
                Node::joining(start, Box::new(BlankSignature(0)), &mut shard.cohort);
            // Complete the initial sync; the node then adopts its running containers.
            let welcome = Message::Welcome { facts: 0 };
            let peer = self.shared.layout.hosts[(n + 1) % spec.hosts].id;
            let mut inputs = vec![Input::Message { from: peer, message: welcome }];
            for effect in &effects {
                if let Effect::Runtime { id, action: RuntimeAction::List } = effect {
                    let result = engine.list(|slot_id| service_name(&self.shared, slot_id));
                    inputs.push(Input::Done { id: *id, result });
                }
            }
            effects.extend(node.handle_in(&mut shard.cohort, now, inputs));
            let (facts, rest) = split_published(effects);
            initial_facts.extend(facts);
            shard.hosts.push(FleetHost {
                node: Some(node),
                engine,
                wake: None,
                replies: Vec::new(),
            });
            // The list request has already been answered.
            let answered =
                |e: &Effect| matches!(e, Effect::Runtime { action: RuntimeAction::List, .. });
            deferred.push(rest.into_iter().filter(|e| !answered(e)).collect::<Vec<_>>());
        }
        self.now += Span::ms(10);
        let now = clock_at(self.now);
        for (n, deferred) in deferred.into_iter().enumerate() {
            let at = n % self.shards.len();
            let shard = &mut self.shards[at];
            shard.now = self.now;
            shard.execute(&self.shared, n, deferred);
            let Some(node) = &mut shard.hosts[n / shard.cohorts].node else { continue };
            let (facts, rest) =
                split_published(node.handle_in(&mut shard.cohort, now, [Input::Tick]));
            initial_facts.extend(facts);
            shard.execute(&self.shared, n, rest);
        }
        for shard in &mut self.shards {
            for fact in &initial_facts {
                let _ = shard.cohort.on_fact(fact, now);
            }
            shard.poll(&self.shared);
        }
        for n in 0..spec.hosts {
            let at = n % self.shards.len();
            self.shards[at].schedule_wake(n);
        }
        self.merge_outputs(self.now);
    }

    pub(super) fn host(&self, n: usize) -> &FleetHost {
        &self.shards[n % self.shards.len()].hosts[n / self.shards.len()]
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = &FleetHost> {
        (0..self.shared.alive.len()).map(|n| self.host(n))
    }

    /// Runs until `end` or until `done` returns true, which is checked twice per second.
    pub(super) fn run_until(&mut self, end: At, done: impl Fn(&Self) -> bool) {
        let mut next_check = self.now;
        loop {
            let next = self.shards.iter().filter_map(|shard| shard.queue.next_at()).min();
            let Some(next) = next.filter(|at| *at < end) else { break };
            self.now = next;
            if next >= next_check {
                if done(self) {
                    return;
                }
                next_check = next + Span::ms(500);
            }
            let step_end = At((next.0 / GRID.0 + 1) * GRID.0).min(end);
            let shared = &self.shared;
            std::thread::scope(|scope| {
                for shard in &mut self.shards {
                    scope.spawn(move || shard.run(shared, step_end));
                }
            });
            self.merge_outputs(step_end);
            if step_end >= self.next_snapshot {
                self.notify_watcher(step_end);
            }
        }
        self.now = end;
    }

    /// Sends a snapshot to the watcher, once per virtual second.
    fn notify_watcher(&mut self, at: At) {
        self.next_snapshot = at + Span::secs(1);
        let down = self.shards.iter().map(|shard| shard.down.len());
        let down = (down.clone().min().unwrap_or(0), down.max().unwrap_or(0));
        if down != self.down {
            let text = format!("{} hosts are down for all nodes, {} for some", down.0, down.1);
            self.events.push(ClusterEvent { at, kind: EventKind::Verdict, text });
            self.down = down;
        }
        let events = std::mem::take(&mut self.events);
        if let Some(mut watcher) = self.watcher.take() {
            watcher.second(&self.snapshot(at, events));
            self.watcher = Some(watcher);
        }
    }

    fn snapshot(&self, at: At, events: Vec<ClusterEvent>) -> ClusterSnapshot<'_> {
        let sites = self.shared.layout.hosts.iter().zip(self.hosts());
        let hosts = sites.map(|(site, host)| HostSnapshot {
            name: &site.name,
            state: if host.node.is_some() { HostState::Up } else { HostState::Off },
            replicas: host.engine.containers().filter(|(_, c)| !c.released).count() as u64,
        });
        let FleetChecks { served, duplicates: copies, starts, stops, .. } = self.checks;
        ClusterSnapshot {
            sample: Sample {
                at,
                desired: self.desired,
                ready: served,
                duplicates: copies,
                starts,
                stops,
            },
            violations: self.checks.count,
            hosts: hosts.collect(),
            events,
        }
    }

    /// Processes the shards' output in time order and delivers facts to all cohorts, no earlier than `from`, the time
    /// they have already reached.
    fn merge_outputs(&mut self, from: At) {
        let output = self.shards.iter_mut().flat_map(|shard| std::mem::take(&mut shard.outbox));
        let mut output: Vec<(At, ShardOutput)> = output.collect();
        // The sort is stable, so simultaneous events stay in cohort order.
        output.sort_by_key(|(at, _)| *at);
        for (at, output) in output {
            match output {
                ShardOutput::Published(n, fact) => self.publish(at, n, *fact, from),
                ShardOutput::Starting(n, slot_ix) => {
                    self.trace.record(at, true, format_args!("h{n} starts {slot_ix:?}"));
                    self.checks.on_start(at, n, slot_ix);
                }
                ShardOutput::Ready(n, slot_ix) => {
                    self.trace.record(at, true, format_args!("h{n} serves {slot_ix:?}"));
                    self.checks.on_ready(at, slot_ix);
                }
                ShardOutput::Released { host, slot_ix, served } => {
                    self.trace.record(at, true, format_args!("h{host} gives {slot_ix:?} up"));
                    self.checks.on_stop(at, host, slot_ix, served);
                }
                ShardOutput::DeclaredDown(n) => {
                    self.checks.report(
                        at,
                        Invariant::FalseVerdicts,
                        format!("h{n} is declared down while running"),
                    );
                }
                ShardOutput::FailoverSuspended(n) => _ = self.suspended.insert(n),
                ShardOutput::Down(members) => {
                    self.trace.record(at, true, format_args!("{} more down", members.len()));
                    let verdict = |about| (at, about, MemberState::Down);
                    self.metrics.verdicts.extend(members.into_iter().map(verdict));
                }
            }
        }
    }

    fn publish(&mut self, at: At, n: usize, fact: SignedFact, from: At) {
        self.trace.record(at, false, format_args!("h{n}p{:?}{}", fact.key, fact.seq));
        let bytes = fact.value.as_ref().map_or(0, Vec::len) as u64 + 120 + PACKET_BYTES;
        self.sent.messages += PUSH_FANOUT * self.alive;
        self.sent.bytes += PUSH_FANOUT * self.alive * bytes;
        self.cost.on_publish(at, bytes);
        let fact = Arc::new(fact);
        for shard in &mut self.shards {
            let arrival = at + propagation::delay(&mut self.gossip);
            let arrival = shard.inbox.put(arrival.max(from), Arc::clone(&fact));
            shard.schedule_poll(arrival);
        }
    }
}
