//! The state of a large cluster, its first moment, and how its cohorts go on side by side ([`super::shard`]): for
//! 20 ms each by itself, then all hear of what was said.

use std::collections::BTreeSet;
use std::sync::Arc;

use membership::fact::SignedFact;
use membership::id::{CellId, ClusterId, Incarnation};
use membership::member::MemberState;
use membership::message::Message;
use membership::time::Millis;
use node::cohort::Cohort;
use node::io::runtime::RuntimeAction;
use node::io::{Effect, Input};
use node::{Node, Settings, Start};

use super::boot::{EACH, Plot};
use super::carry::{name_in, published};
use super::checks::Checks;
use super::cost::Cost;
use super::engine::Engine;
use super::news::{self, GRID, Inbox};
use super::shard::{Ground, Host, Said, Shard, moment};
use super::{FleetSpec, Traffic};
use crate::chance::{Chance, Stream};
use crate::figures::Figures;
use crate::queue::Queue;
use crate::scene::{News, Sample, Scene, Sight, State, Tone, Watcher};
use crate::time::{At, Span};
use crate::trace::Trace;
use crate::world::net::PACKET_BYTES;

/// To how many others each node hands news that is new to it: the core's own number.
const HANDED_ON: u64 = 4;

pub(super) struct Fleet {
    pub(super) now: At,
    pub(super) ground: Ground,
    pub(super) shards: Vec<Shard>,
    pub(super) gossip: Chance,
    pub(super) trace: Trace,
    pub(super) checks: Checks,
    /// What was pushed.
    pub(super) sent: Traffic,
    pub(super) cost: Cost,
    /// What was done, and when cohorts held whom for down: for the time axis.
    pub(super) figures: Figures,
    /// What has happened since somebody looked last, and when they look next.
    pub(super) news: Vec<News>,
    watcher: Option<Box<dyn Watcher>>,
    look: At,
    /// Hosts that all cohorts held for down then, and that any did.
    down: (usize, usize),
    pub(super) doubted: BTreeSet<usize>,
    wanted: u64,
    pub(super) alive: u64,
}

#[derive(Debug)]
struct NoSignature;

impl node::Sign for NoSignature {
    fn sign(&self, _: &mut SignedFact) {}
}

impl Fleet {
    pub(super) fn new(spec: &FleetSpec, watcher: Option<Box<dyn Watcher>>) -> Self {
        let mut chance = Chance::new(spec.seed, Stream::Hosts);
        let plot = Plot::new(spec, &mut chance);
        // What comes back, comes back elsewhere: nothing is evened out.
        let settings = Settings { rebalance_every: Millis::ZERO, ..crate::cores::settings() };
        let capacities: Vec<_> = plot.sites.iter().map(|site| site.capacity).collect();
        let checks = Checks::new(plot.services.len(), plot.slots, &capacities, EACH);
        let wanted = checks.wanted();
        let ground = Ground {
            numbers: plot.sites.iter().enumerate().map(|(n, site)| (site.id, n)).collect(),
            services: plot.services.iter().enumerate().map(|(n, s)| (s.id, n)).collect(),
            runs: vec![true; spec.hosts],
            plot,
        };
        let mut fleet = Self {
            now: At::ZERO,
            shards: Vec::new(),
            gossip: Chance::new(spec.seed, Stream::Gossip),
            trace: Trace::new(false),
            checks,
            sent: Traffic::default(),
            cost: Cost::new(spec.hosts),
            figures: Figures::default(),
            news: Vec::new(),
            watcher,
            look: At::ZERO,
            down: (0, 0),
            doubted: BTreeSet::new(),
            wanted,
            alive: spec.hosts as u64,
            ground,
        };
        fleet.gather(spec, &settings);
        fleet.boot(spec, &settings, &mut chance);
        fleet
    }

    /// The cohorts, without hosts.
    fn gather(&mut self, spec: &FleetSpec, settings: &Settings) {
        let records = self.ground.plot.records();
        let mut links = Chance::new(spec.seed, Stream::Links);
        let mut engines = Chance::new(spec.seed, Stream::Engines);
        let cohorts = spec.cohorts.max(1);
        let now = moment(self.now);
        self.shards.extend((0..cohorts).map(|_| Shard {
            cohorts,
            now: self.now,
            queue: Queue::default(),
            hosts: Vec::new(),
            cohort: Cohort::new(CellId(0), records.clone(), settings.clone(), now),
            inbox: Inbox::default(),
            look: None,
            down: BTreeSet::new(),
            links: Chance::new(links.word(), Stream::Links),
            engines: Chance::new(engines.word(), Stream::Engines),
            said: Vec::new(),
            sent: Traffic::default(),
        }));
    }

    /// Everybody starts, finds its containers, and hears of everybody.
    fn boot(&mut self, spec: &FleetSpec, settings: &Settings, chance: &mut Chance) {
        let now = moment(self.now);
        let mut engines: Vec<Engine> = Vec::new();
        engines.resize_with(spec.hosts, Engine::default);
        for (host, task, container) in self.ground.plot.placed(chance) {
            engines[host].has(task, container);
            self.checks.runs(host, self.ground.spot(container.place));
        }
        let mut seeds = Chance::new(spec.seed, Stream::Cores);
        let (mut told, mut wanted) = (Vec::new(), Vec::new());
        for (n, engine) in engines.into_iter().enumerate() {
            let site = &self.ground.plot.sites[n];
            let start = Start {
                me: site.id,
                cluster: ClusterId(0xf1ee7),
                cell: CellId(0),
                incarnation: Incarnation(1),
                profile: site.profile(),
                wireguard: None,
                settings: settings.clone(),
                records: Vec::new(),
                seed: seeds.word(),
                now,
            };
            let at = n % self.shards.len();
            let shard = &mut self.shards[at];
            let (mut node, mut effects) =
                Node::joining(start, Box::new(NoSignature), &mut shard.cohort);
            // A peer has told it everything; it adopts what it finds running.
            let welcome = Message::Welcome { facts: 0 };
            let peer = self.ground.plot.sites[(n + 1) % spec.hosts].id;
            let mut inputs = vec![Input::Message { from: peer, message: welcome }];
            for effect in &effects {
                if let Effect::Runtime { id, action: RuntimeAction::List } = effect {
                    let result = engine.listed(|place| name_in(&self.ground, place));
                    inputs.push(Input::Done { id: *id, result });
                }
            }
            effects.extend(node.handle_in(&mut shard.cohort, now, inputs));
            let (facts, rest) = published(effects);
            told.extend(facts);
            shard.hosts.push(Host { node: Some(node), engine, wake: None, answers: Vec::new() });
            // Its list is answered already.
            let answered =
                |e: &Effect| matches!(e, Effect::Runtime { action: RuntimeAction::List, .. });
            wanted.push(rest.into_iter().filter(|e| !answered(e)).collect::<Vec<_>>());
        }
        self.now += Span::ms(10);
        let now = moment(self.now);
        for (n, wanted) in wanted.into_iter().enumerate() {
            let at = n % self.shards.len();
            let shard = &mut self.shards[at];
            shard.now = self.now;
            shard.carry_out(&self.ground, n, wanted);
            let Some(node) = &mut shard.hosts[n / shard.cohorts].node else { continue };
            let (facts, rest) = published(node.handle_in(&mut shard.cohort, now, [Input::Tick]));
            told.extend(facts);
            shard.carry_out(&self.ground, n, rest);
        }
        for shard in &mut self.shards {
            for fact in &told {
                let _ = shard.cohort.on_fact(fact, now);
            }
            shard.look(&self.ground);
        }
        for n in 0..spec.hosts {
            let at = n % self.shards.len();
            self.shards[at].plan_wake(n);
        }
        self.heed(self.now);
    }

    pub(super) fn host(&self, n: usize) -> &Host {
        &self.shards[n % self.shards.len()].hosts[n / self.shards.len()]
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = &Host> {
        (0..self.ground.runs.len()).map(|n| self.host(n))
    }

    /// Runs to a moment, or until something holds, looked at twice a second.
    pub(super) fn until(&mut self, end: At, holds: impl Fn(&Self) -> bool) {
        let mut look = self.now;
        loop {
            let next = self.shards.iter().filter_map(|shard| shard.queue.next_at()).min();
            let Some(next) = next.filter(|at| *at < end) else { break };
            self.now = next;
            if next >= look {
                if holds(self) {
                    return;
                }
                look = next + Span::ms(500);
            }
            let part = At((next.0 / GRID.0 + 1) * GRID.0).min(end);
            let ground = &self.ground;
            std::thread::scope(|scope| {
                for shard in &mut self.shards {
                    scope.spawn(move || shard.run(ground, part));
                }
            });
            self.heed(part);
            if part >= self.look {
                self.show(part);
            }
        }
        self.now = end;
    }

    /// Lets whoever looks on look, once in a virtual second.
    fn show(&mut self, at: At) {
        self.look = at + Span::secs(1);
        let down = self.shards.iter().map(|shard| shard.down.len());
        let down = (down.clone().min().unwrap_or(0), down.max().unwrap_or(0));
        if down != self.down {
            let text = format!("{} hosts are down for all nodes, {} for some", down.0, down.1);
            self.news.push(News { at, tone: Tone::Verdict, text });
            self.down = down;
        }
        let news = std::mem::take(&mut self.news);
        if let Some(mut watcher) = self.watcher.take() {
            watcher.second(&self.scene(at, news));
            self.watcher = Some(watcher);
        }
    }

    fn scene(&self, at: At, news: Vec<News>) -> Scene<'_> {
        let sites = self.ground.plot.sites.iter().zip(self.hosts());
        let hosts = sites.map(|(site, host)| Sight {
            name: &site.name,
            state: if host.node.is_some() { State::Up } else { State::Off },
            replicas: host.engine.containers().filter(|(_, c)| !c.given_up).count() as u64,
        });
        let Checks { served, copies, starts, stops, .. } = self.checks;
        Scene {
            sample: Sample { at, wanted: self.wanted, ready: served, copies, starts, stops },
            violations: self.checks.count,
            hosts: hosts.collect(),
            news,
        }
    }

    /// Takes in what the cohorts said, in the order of time, and hands news to all of them: at `from` at the earliest,
    /// for so far they have come.
    fn heed(&mut self, from: At) {
        let said = self.shards.iter_mut().flat_map(|shard| std::mem::take(&mut shard.said));
        let mut said: Vec<(At, Said)> = said.collect();
        // Stable: what was said at one moment stays in the order of the cohorts.
        said.sort_by_key(|(at, _)| *at);
        for (at, said) in said {
            match said {
                Said::Published(n, fact) => self.publish(at, n, *fact, from),
                Said::Starts(n, spot) => {
                    self.trace.note(at, true, format_args!("h{n} starts {spot:?}"));
                    self.checks.ordered(at, n, spot);
                }
                Said::Serves(n, spot) => {
                    self.trace.note(at, true, format_args!("h{n} serves {spot:?}"));
                    self.checks.serves(at, spot);
                }
                Said::GivesUp { host, spot, served } => {
                    self.trace.note(at, true, format_args!("h{host} gives {spot:?} up"));
                    self.checks.stopped(at, host, spot, served);
                }
                Said::CalledDown(n) => {
                    self.checks.found(at, "verdicts", format!("h{n} is called down and runs"));
                }
                Said::Doubts(n) => _ = self.doubted.insert(n),
                Said::Down(members) => {
                    self.trace.note(at, true, format_args!("{} more down", members.len()));
                    let verdict = |about| (at, about, MemberState::Down);
                    self.figures.verdicts.extend(members.into_iter().map(verdict));
                }
            }
        }
    }

    fn publish(&mut self, at: At, n: usize, fact: SignedFact, from: At) {
        self.trace.note(at, false, format_args!("h{n}p{:?}{}", fact.key, fact.seq));
        let bytes = fact.value.as_ref().map_or(0, Vec::len) as u64 + 120 + PACKET_BYTES;
        self.sent.messages += HANDED_ON * self.alive;
        self.sent.bytes += HANDED_ON * self.alive * bytes;
        self.cost.news(at, bytes);
        let fact = Arc::new(fact);
        for shard in &mut self.shards {
            let heard = at + news::delay(&mut self.gossip);
            let heard = shard.inbox.put(heard.max(from), Arc::clone(&fact));
            shard.plan_look(heard);
        }
    }
}
