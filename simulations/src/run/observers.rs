//! A cluster that is too large for all-to-all probing, so that verdicts depend on observers and their stand-ins.
//!
//! Members that reach each other must agree that exactly the lost ones are down, and run all replicas. Members that reach
//! almost nobody must neither make the others unstable nor cause a storm of probes.

use std::collections::BTreeSet;

use membership::member::MemberState;
use membership::observers::Rings;

use super::operators::service;
use super::{Run, RunSpec};
use crate::checks::Invariant;
use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::Span;
use crate::metrics::Outcome;
use crate::models::links::{HostIx, NetPartition};
use crate::models::node_core::CoreFactory;
use crate::world::observation::Observation;

const REPLICAS: u64 = 12;
/// A small partition finds the lost members one layer of witnesses at a time.
const AGREEMENT_TIMEOUT: Span = Span::secs(30);
const WATCHED_SECS: u64 = 20;
/// Probe messages of all kinds, per member and second. Each stuck member may add as many, because it probes all others.
const MAX_PROBE_RATE: u64 = 70;

/// The fault in a cluster with observers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ObserverFault {
    /// Any number of members crash, up to all but one.
    MassCrash,
    /// A member crashes together with all of its observers.
    OrphanCrash,
    Partition,
    /// Some members reach only one other, like new ones that complete no handshake except with their seed.
    StuckMembers,
}

impl ObserverFault {
    pub const ALL: [Self; 4] =
        [Self::MassCrash, Self::OrphanCrash, Self::Partition, Self::StuckMembers];

    pub fn of_seed(seed: u64) -> Self {
        Self::ALL[(seed % Self::ALL.len() as u64) as usize]
    }

    /// Runs a cluster through the fault. `seed` selects its size and the affected hosts.
    pub fn run(self, seed: u64, verbose: bool, factory: CoreFactory) -> Outcome {
        let mut rng = SimRng::new(seed.rotate_left(13), Stream::Workload);
        let mut hosts = Vec::from_iter((0..rng.between(18, 30) as u32).map(HostIx));
        rng.shuffle(&mut hosts);
        let mut run = Run::new(&RunSpec { verbose, ..RunSpec::plain(seed, hosts.len()) }, factory);
        let result = self.play(&mut run, &hosts, &mut rng);
        run.verify(Invariant::Observers, result.map_err(|reason| format!("{self:?}: {reason}")));
        run.finish()
    }

    fn play(self, run: &mut Run, hosts: &[HostIx], rng: &mut SimRng) -> Result<(), String> {
        run.pass(Span::secs(15));
        require_states(run, hosts, &[])?;
        let create =
            run.operators.create(&mut run.world, hosts[0], service("web", "sim/web", REPLICAS));
        run.wait_for_reply(create)?;
        run.wait_for(Run::check_converged)?;
        let (some, others) = hosts.split_at(1 + rng.index(hosts.len() - 1));
        match self {
            Self::MassCrash => crash(run, some, others)?,
            Self::OrphanCrash => {
                let observers = observers_of(run, hosts[0]);
                let (lost, survivors): (Vec<HostIx>, Vec<HostIx>) =
                    hosts.iter().partition(|host| **host == hosts[0] || observers.contains(host));
                crash(run, &lost, &survivors)?;
            }
            Self::Partition => {
                let partition = run.isolate(some);
                require_states(run, some, others)?;
                require_states(run, others, some)?;
                run.heal_partition(partition);
            }
            Self::StuckMembers => {
                // The first host stays connected to all.
                let (stuck, healthy) = hosts[1..].split_at(1 + rng.index(hosts.len() / 4));
                watch_stuck_members(run, stuck, healthy)?;
            }
        }
        run.wait_for(|run| check_states(run, hosts, hosts, MemberState::Alive))?;
        run.wait_for(Run::check_converged)
    }
}

fn observers_of(run: &Run, target: HostIx) -> BTreeSet<HostIx> {
    let hosts = &run.world.hosts;
    let rings = Rings::new(&hosts.iter().map(|host| host.id).collect());
    let observers = rings.observers_of(hosts[target.i()].id);
    hosts.iter().filter(|host| observers.contains(&host.id)).map(|host| host.ix).collect()
}

fn crash(run: &mut Run, lost: &[HostIx], survivors: &[HostIx]) -> Result<(), String> {
    lost.iter().for_each(|host| run.crash(*host));
    require_states(run, survivors, lost)?;
    run.wait_for(|run| {
        let engines = survivors.iter().map(|host| &run.world.hosts[host.i()].engine);
        match engines.flat_map(|engine| engine.running()).count() as u64 {
            REPLICAS => Ok(()),
            count => Err(format!("the survivors run {count} of {REPLICAS} replicas")),
        }
    })?;
    lost.iter().for_each(|host| run.boot(*host));
    Ok(())
}

fn watch_stuck_members(run: &mut Run, stuck: &[HostIx], healthy: &[HostIx]) -> Result<(), String> {
    let sides = [stuck, healthy].map(|hosts| BTreeSet::from_iter(hosts.iter().copied()));
    // Three of ten regular observers make a member unstable by design.
    let mut unaffected = healthy.to_vec();
    unaffected.retain(|host| observers_of(run, *host).intersection(&sides[0]).count() < 3);
    let [one, other] = sides;
    let partition = run.world.partition(NetPartition::Between(one, other));
    run.note(Observation::Disturbed);
    let before = run.world.traffic.probes().messages;
    for _ in 0..WATCHED_SECS {
        run.pass(Span::secs(1));
        check_states(run, healthy, &unaffected, MemberState::Alive)?;
    }
    let sent = run.world.traffic.probes().messages - before;
    let rate = sent / WATCHED_SECS / run.world.hosts.len() as u64;
    if rate > MAX_PROBE_RATE * (1 + stuck.len() as u64) {
        return Err(format!("a member sends {rate} probe messages per second"));
    }
    run.heal_partition(partition);
    Ok(())
}

/// Waits until the `connected` hosts see each other as alive, and the `lost` ones as down.
fn require_states(run: &mut Run, connected: &[HostIx], lost: &[HostIx]) -> Result<(), String> {
    let deadline = run.world.now + AGREEMENT_TIMEOUT;
    loop {
        let result = check_states(run, connected, lost, MemberState::Down)
            .and_then(|()| check_states(run, connected, connected, MemberState::Alive));
        if result.is_ok() || run.world.now >= deadline {
            return result;
        }
        run.pass(Span::secs(1));
    }
}

fn check_states(
    run: &Run,
    viewers: &[HostIx],
    targets: &[HostIx],
    expected: MemberState,
) -> Result<(), String> {
    for viewer in viewers {
        let members = run.world.hosts[viewer.i()].core().ok_or("a node is down")?.members();
        for target in targets {
            let id = run.world.hosts[target.i()].id;
            let state = members.iter().find(|member| member.id == id).map(|member| member.state);
            if state != Some(expected) {
                return Err(format!("{viewer} sees {target} as {state:?}, not as {expected:?}"));
            }
        }
    }
    Ok(())
}
