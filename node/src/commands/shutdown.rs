//! A host that is shutting down hands its replicated volumes over first, so that a reboot loses no write.
//!
//! The node reports itself as leaving, which other members treat like a drain. That is kept in memory only: the next process takes
//! tasks again, and the availability that an operator has set is not touched. Tasks with replicated volumes are stopped at once,
//! whether or not another host can take them. The caller polls [`Node::pending`] and bounds the whole wait.

use std::collections::BTreeSet;

use membership::id::NodeId;
use membership::member::MemberState;
use membership::message::Message;
use membership::time::{Instant, Millis, Now};

use crate::desired::tenures::Tenure;
use crate::node::Node;
use crate::slot::{Place, Slot};
use crate::spec::Partition;
use crate::tasks::containers::grace_of;
use crate::view::standing::is_wanted;

const REASON: &str = "its host is shutting down";
/// How often peers are told that this node needs them no more.
const TELL_EVERY: Millis = Millis(250);
/// How long another host may take to start a replica. No data depends on it.
const TAKEOVER: Millis = Millis(30_000);

#[derive(Debug)]
pub(crate) struct Shutdown {
    since: Instant,
    /// When a container with a replicated volume was last seen here.
    last_writer: Instant,
    pub(super) tell_at: Instant,
    /// The slots whose tasks were stopped for the shutdown.
    stopped: BTreeSet<Place>,
    /// Members that are shutting down too, and have finished with their volumes.
    finished: BTreeSet<NodeId>,
}

impl Node {
    /// May be called repeatedly.
    pub(super) fn begin_shutdown(&mut self, now: Now) {
        if self.commands.shutdown.is_some() {
            return;
        }
        self.commands.shutdown = Some(Shutdown {
            since: now.at,
            last_writer: now.at,
            tell_at: now.at + TELL_EVERY,
            stopped: BTreeSet::new(),
            finished: BTreeSet::new(),
        });
        self.peers.set_leaving(true);
        self.publish_health(now);
        self.look_at_all();
    }

    /// A member has handed over all that it ran.
    pub(crate) fn member_finished(&mut self, member: NodeId) {
        if let Some(shutdown) = &mut self.commands.shutdown {
            shutdown.finished.insert(member);
        }
    }

    pub(crate) fn advance_shutdown(&mut self, now: Now) {
        let Some(mut shutdown) = self.commands.shutdown.take() else { return };
        for place in self.places_with_volumes() {
            // The claim is kept until the container is gone, so that the next host starts from its last write.
            let grace = grace_of(self.view.services(), place);
            self.tasks.stop_next(place, now, REASON, grace);
            if self.tasks.run(place).is_some() {
                self.tasks.stop(place, now, REASON, grace);
            }
            if !self.tasks.is_going(place) {
                self.tasks.release(place, now, REASON, grace);
            }
            shutdown.stopped.insert(place);
        }
        if self.stopping_writers().next().is_some() {
            shutdown.last_writer = now.at;
        }
        if now.at >= shutdown.tell_at {
            shutdown.tell_at = now.at + TELL_EVERY;
            if self.unsafe_volumes().is_empty() {
                for peer in self.peers.connected().clone() {
                    self.send(peer, Message::Leaving);
                }
            }
        }
        self.commands.shutdown = Some(shutdown);
    }

    /// The unfinished slots of this node that have replicated volumes.
    fn places_with_volumes(&self) -> Vec<Place> {
        let unfinished = self.tasks.slots().iter().filter(|(_, own)| own.outcome.is_none());
        unfinished.map(|(place, _)| *place).filter(|it| !self.volumes_at(*it).is_empty()).collect()
    }

    fn stopping_writers(&self) -> impl Iterator<Item = Place> {
        // Without an engine nothing can be stopped, and waiting is of no use.
        let stopping = self.tasks.stopping().iter().filter(|_| self.tasks.engine_ok());
        stopping.filter(|(task, _)| self.has_replicated_volume(**task)).map(|(_, it)| it.place)
    }

    /// What should still happen before the host goes down.
    pub(super) fn pending_for_shutdown(&self) -> Vec<String> {
        let Some(shutdown) = &self.commands.shutdown else {
            return vec!["the handover has not begun".to_owned()];
        };
        let mut pending = self.unsafe_volumes();
        pending.extend(self.takeovers_under_way(shutdown));
        pending.extend(self.dependent_members(shutdown));
        pending
    }

    /// Writes that would be on this host alone if it went down now, though a standby host could have them.
    fn unsafe_volumes(&self) -> Vec<String> {
        let stopping =
            self.stopping_writers().map(|it| format!("{} is stopping", self.task_name(it)));
        let mut pending: Vec<String> = stopping.collect();
        if !pending.is_empty() || !self.tasks.engine_ok() {
            return pending;
        }
        let tenures = Tenure::all(self.view.registers());
        for tenure in tenures.filter(|tenure| tenure.writer == self.me && !tenure.removed) {
            let reachable = |hosts: &BTreeSet<NodeId>| -> BTreeSet<NodeId> {
                hosts.iter().copied().filter(|id| self.view.members().holds_claims(*id)).collect()
            };
            // A first copy is waited for only if there is no other.
            let standbys = Some(reachable(&tenure.whole)).filter(|whole| !whole.is_empty());
            let standbys = standbys.unwrap_or_else(|| reachable(&tenure.copies));
            let synced = self.standbys_with_final_changes(&tenure.volume);
            for standby in standbys.difference(&synced) {
                let (volume, host) = (&tenure.volume, self.node_name(*standby));
                pending.push(format!("the last changes of volume {volume} are not on {host} yet"));
            }
        }
        pending
    }

    /// Replicas that another host is expected to take within moments.
    fn takeovers_under_way(&self, shutdown: &Shutdown) -> Vec<String> {
        if self.handled >= shutdown.last_writer + TAKEOVER {
            return Vec::new();
        }
        let is_written_here = |place: &Place| {
            let mut tenures = self
                .volumes_at(*place)
                .into_iter()
                .filter_map(|volume| Tenure::read(self.view.registers(), &volume));
            tenures.any(|tenure| tenure.writer == self.me)
        };
        let serving = self.tasks.slots().iter().filter(|(_, own)| own.is_ready());
        let places = shutdown.stopped.iter().copied().filter(is_written_here);
        let places = places.chain(serving.map(|(place, _)| *place));
        let moving = places.filter(|place| self.can_move(*place));
        moving
            .map(|it| format!("{} has not started on another host yet", self.task_name(it)))
            .collect()
    }

    fn can_move(&self, place: Place) -> bool {
        let service = self.view.services().get(place.service);
        let Some(spec) = service.and_then(|service| service.active()) else { return false };
        let members = self.view.members();
        let mut claims = self.view.claims().on(place).iter();
        let is_claimed =
            claims.any(|(id, _)| *id != self.me && members.state(*id) == Some(MemberState::Alive));
        matches!(place.slot, Slot::Index(_))
            && is_wanted(spec, place.slot)
            && (spec.partition == Partition::Available || members.has_majority())
            && (is_claimed || self.others_could_run(place, spec))
    }

    /// Members that shut down at the same time need this one: for their leases while their databases stop, and as a standby.
    fn dependent_members(&self, shutdown: &Shutdown) -> Vec<String> {
        let tenures = Tenure::all(self.view.registers()).filter(|tenure| !tenure.removed);
        let writers: BTreeSet<NodeId> = tenures.map(|tenure| tenure.writer).collect();
        // The same signal may reach them a moment later.
        let is_early = self.handled < shutdown.since + self.settings.stagger * 2;
        let others =
            writers.into_iter().filter(|id| *id != self.me && !shutdown.finished.contains(id));
        let describe = |id: NodeId| {
            let known = self.view.members().get(id)?;
            let is_leaving = known.health.as_ref().is_some_and(|health| health.leaving);
            if is_leaving && known.state == MemberState::Draining {
                Some(format!(
                    "{} is shutting down too, and has not finished with its volumes",
                    known.name()
                ))
            } else {
                let is_unknown = is_early && known.state.holds_claims();
                is_unknown.then(|| format!("{} may be about to shut down too", known.name()))
            }
        };
        others.filter_map(describe).collect()
    }
}
