//! A [`World`] without services, and the verdicts of its nodes about each other.

use std::collections::BTreeMap;

use gossip::trust::signature::SIGNATURE_BYTES;
use membership::member::MemberState;
use shoal_core::Settings;

use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::{At, Span};
use crate::models::links::{HostIx, Quality};
use crate::models::node_factory::{self, BlankSignature};
use crate::run::RunSpec;
use crate::world::observation::Observation;
use crate::world::{Event, Fidelity, World};

/// Nodes start within this time, so that their rounds are not synchronized.
const START_WITHIN: Span = Span::secs(1);
const DELAY: (Span, Span) = (Span::ms(1), Span::ms(3));

pub(super) struct Cluster {
    pub world: World,
    pub rng: SimRng,
    pub verdicts: Verdicts,
}

#[derive(Debug, Default)]
pub(super) struct Verdicts {
    /// By observer and subject.
    latest: BTreeMap<(HostIx, HostIx), MemberState>,
    /// For each crashed node, when each observer declared it down.
    pub detections: BTreeMap<HostIx, BTreeMap<HostIx, At>>,
    /// How often an observer declared a live node down.
    pub false_down: u64,
    /// How often an observer changed a live node from alive to unstable.
    pub false_unstable: u64,
}

impl Cluster {
    /// `loss` is per mille.
    pub(super) fn new(nodes: usize, loss: u32, seed: u64) -> Self {
        let quality = Quality { delay: DELAY, loss, ..Quality::default() };
        let spec = RunSpec { quality, gossip: Fidelity::Real, ..RunSpec::plain(seed, nodes) };
        let factory =
            node_factory::with_signature(Settings::lan(), BlankSignature(SIGNATURE_BYTES));
        let mut world = World::new(&spec.world(), factory);
        let mut rng = SimRng::new(seed, Stream::Workload);
        world.start_process(HostIx(0));
        for host in &world.hosts[1..] {
            let at = At::ZERO + rng.span(Span::ms(1), START_WITHIN);
            world.queue.push(at, Event::ProcessStart { host: host.ix, after: host.boots });
        }
        Self { world, rng, verdicts: Verdicts::default() }
    }

    pub(super) fn live_nodes(&self) -> Vec<HostIx> {
        self.world.active_hosts().map(|host| host.ix).collect()
    }

    pub(super) fn pass(&mut self, span: Span) {
        self.wait(span, |_| false);
    }

    /// Runs until `is_done` returns true. Returns false on timeout.
    pub(super) fn wait(&mut self, timeout: Span, is_done: impl Fn(&Self) -> bool) -> bool {
        let end = self.world.now + timeout;
        while !is_done(self) {
            if self.world.queue.next_at().is_none_or(|next| next > end) {
                self.world.now = end;
                return false;
            }
            self.world.step();
            for observation in std::mem::take(&mut self.world.observations) {
                if let Observation::Verdict { host, about, to } = observation
                    && let Some(subject) = self.world.host_of(about)
                {
                    self.record_verdict(host, subject, to);
                }
            }
        }
        true
    }

    /// Returns whether all nodes are running and each sees all of them as alive.
    pub(super) fn is_converged(&self) -> bool {
        self.world.hosts.iter().all(|host| {
            let members = host.process.iter().flat_map(|process| process.core.members());
            members.filter(|member| member.state == MemberState::Alive).count()
                == self.world.hosts.len()
        })
    }

    fn record_verdict(&mut self, observer: HostIx, subject: HostIx, state: MemberState) {
        let verdicts = &mut self.verdicts;
        let was_alive =
            verdicts.latest.insert((observer, subject), state) == Some(MemberState::Alive);
        let is_live = self.world.hosts[subject.i()].powered;
        match state {
            MemberState::Down if is_live => verdicts.false_down += 1,
            MemberState::Down => {
                verdicts
                    .detections
                    .entry(subject)
                    .or_default()
                    .entry(observer)
                    .or_insert(self.world.now);
            }
            MemberState::Unstable if is_live && was_alive => verdicts.false_unstable += 1,
            _ => {}
        }
    }
}
