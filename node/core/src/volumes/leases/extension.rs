//! Leases that last through an orderly restart of shoal, so that a fenced container is not frozen by an upgrade.
//!
//! A node that is about to exit requests an extension of its leases and notifies the other members. A writer whose
//! majority depends on that node then extends its leases too. The price is a later failover if the writer's host dies
//! before the extension expires.
//!
//! A member forgets its grants when it restarts. Therefore only a volume's recorded writer gets an extension, and a new
//! process grants the lease to no other node until the longest extension would have expired, or the writer has shown
//! that it relies on none.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::message::{Message, VolumeLeaseRequest};
use membership::time::{Instant, Millis};
use shoal_model::timing::FenceTimeouts;

use crate::desired::writer_terms::WriterTerm;
use crate::env::Env;
use crate::peers::state::Peers;
use crate::tasks::Tasks;
use crate::view::View;
use crate::volumes::leases::known_peers;
use crate::volumes::{VolumeReconciler, Volumes};

#[derive(Debug, Default)]
pub(super) struct LeaseExtension {
    /// The lease expiry that this node requests.
    until: Instant,
    /// When this node began to prepare its own restart.
    restart: Option<Instant>,
    /// Members that are about to restart, and when they announced it.
    restarting: BTreeMap<NodeId, Instant>,
    /// Volumes whose writer relies on no extension that an earlier process of this node granted.
    cleared: BTreeSet<u128>,
}

impl Volumes {
    /// Prepares for this process to exit and be replaced by another. May be called repeatedly.
    pub(crate) fn prepare_restart(&mut self, env: &mut Env, peers: &Peers, at: Instant) {
        if !self.is_preparing_restart(env, at) {
            self.leases.extension.restart = Some(at);
            self.extend_leases(env, at);
        }
        for peer in known_peers(&env.view, peers) {
            env.send(peer, Message::Restarting);
        }
    }

    pub(super) fn is_preparing_restart(&self, env: &Env, at: Instant) -> bool {
        let since = self.leases.extension.restart;
        since.is_some_and(|since| at < since + env.view.shortest_timeouts().lease_term)
    }

    /// The steps that are still pending before this process should exit for a restart.
    pub(crate) fn pending_for_restart(&self, env: &Env) -> Vec<String> {
        let (leases, at) = (&self.leases, env.handled);
        let since = leases.extension.restart.unwrap_or(at);
        // The restart is not delayed for longer than an ordinary lease lasts.
        if at >= since + env.view.shortest_timeouts().lease_hold {
            return Vec::new();
        }
        let is_short =
            |id: &u128| (at..leases.extension.until).contains(&self.lease_expiry(&env.view, *id));
        let own =
            leases.last_reported.keys().filter(|volume| is_short(&WriterTerm::key(volume).id));
        let mut pending: Vec<String> =
            own.map(|volume| format!("the lease of volume {volume} is not extended yet")).collect();
        let has_grants = leases.grants.has_any_for_others(env.me, at);
        if has_grants && at < since + env.view.shortest_timeouts().lease_renew_interval {
            pending.push("other members may need their leases extended".to_owned());
        }
        pending
    }

    /// Handles a member's restart announcement by extending the leases that would lack a majority without it.
    pub(crate) fn on_member_restarting(&mut self, env: &Env, member: NodeId, at: Instant) {
        let timeouts = env.view.shortest_timeouts();
        let (hold, term) = (extended_hold(timeouts), timeouts.lease_term);
        let leases = &mut self.leases;
        let restarting = &mut leases.extension.restarting;
        restarting.retain(|_, since| at < *since + hold);
        restarting.insert(member, at);
        // Do not count the extended grant of a member that is restarting, because it will not be renewed.
        let is_restarting = |id| restarting.contains_key(&id);
        let at_risk = leases.own.lacks_majority_without(is_restarting, env.view.members(), at);
        // The announcement may be repeated, so an extension is renewed only if that adds more than half a lease term.
        if at_risk && leases.extension.until + Millis(term.0 / 2) < at + hold {
            self.extend_leases(env, at);
        }
    }

    fn extend_leases(&mut self, env: &Env, at: Instant) {
        self.leases.extension.until = at + extended_hold(env.view.shortest_timeouts());
        self.leases.wake = Some(at);
    }

    /// Notes that a writer that renews an ordinary lease, or releases one, relies on no extension.
    pub(super) fn note_ordinary_request(
        &mut self,
        env: &Env,
        from: NodeId,
        requests: &[VolumeLeaseRequest],
        released: &[u128],
        at: Instant,
    ) {
        if !may_have_forgotten(env, at) {
            self.leases.extension.cleared.clear();
            return;
        }
        let renewed =
            requests.iter().filter(|request| request.has_it).map(|request| request.volume);
        let volumes = renewed.chain(released.iter().copied());
        let cleared: Vec<u128> = volumes.filter(|id| is_writer(&env.view, from, *id)).collect();
        self.leases.extension.cleared.extend(cleared);
    }

    /// Whether an earlier process of this node may have extended the writer's lease beyond now.
    pub(super) fn may_be_extended(
        &self,
        env: &Env,
        tasks: &Tasks,
        request: &VolumeLeaseRequest,
        writer: NodeId,
        at: Instant,
    ) -> bool {
        let is_cleared = writer == env.me && self.is_unused(tasks, request.volume)
            || self.leases.extension.cleared.contains(&request.volume);
        may_have_forgotten(env, at) && !request.has_it && !is_cleared
    }

    /// Whether no container on this host needs a lease on the volume. That is unknown before the engine's first listing, and
    /// while a change is waiting for the needed leases to be derived again.
    fn is_unused(&self, tasks: &Tasks, volume: u128) -> bool {
        tasks.has_listed() && !self.stale && !self.leases.own.is_needed(volume)
    }
}

impl VolumeReconciler<'_> {
    /// While an extension is needed, requests it instead of an ordinary lease. Returns the requests that do not
    /// qualify.
    pub(super) fn request_extensions(
        &mut self,
        requests: Vec<VolumeLeaseRequest>,
        at: Instant,
    ) -> Vec<VolumeLeaseRequest> {
        let until = self.volumes.leases.extension.until;
        let hold = until.since(at);
        // An ordinary lease would last at least as long as what is left of the extension.
        if hold <= self.env.view.shortest_timeouts().lease_hold {
            return requests;
        }
        let (requests, others): (Vec<VolumeLeaseRequest>, Vec<VolumeLeaseRequest>) =
            requests.into_iter().partition(|request| {
                request.has_it && is_writer(&self.env.view, self.env.me, request.volume)
            });
        if !requests.is_empty() {
            let seq = self.volumes.leases.own.register_request(until);
            let own = self.on_extension_request(self.env.me, &requests, hold, at);
            self.volumes.on_leases_granted(self.env, self.peers, self.env.me, seq, &own);
            for peer in known_peers(&self.env.view, self.peers) {
                self.env.send(peer, Message::Extend { seq, wishes: requests.clone(), hold });
            }
        }
        others
    }

    /// Handles a writer's request to extend its leases by `hold`. Returns the volumes granted.
    pub(crate) fn on_extension_request(
        &mut self,
        to: NodeId,
        requests: &[VolumeLeaseRequest],
        hold: Millis,
        at: Instant,
    ) -> Vec<u128> {
        if hold > extended_hold(self.env.view.longest_timeouts()) {
            return Vec::new();
        }
        let own = requests
            .iter()
            .filter(|request| request.has_it && is_writer(&self.env.view, to, request.volume));
        let requests: Vec<VolumeLeaseRequest> = own.cloned().collect();
        self.grant(to, &requests, term_for(self.env, hold), at)
    }

    /// Called when the recorded writer has granted a lease to a member that is still waiting for a majority. Repeats
    /// the writer's release, for members that missed it or have restarted since.
    pub(super) fn announce_unused(
        &mut self,
        to: NodeId,
        requests: &[VolumeLeaseRequest],
        granted: &[u128],
    ) {
        let waiting =
            requests.iter().filter(|request| !request.has_it && granted.contains(&request.volume));
        let unused = |id: &u128| {
            to != self.env.me
                && self.volumes.is_unused(self.tasks, *id)
                && is_writer(&self.env.view, self.env.me, *id)
        };
        let released: Vec<u128> = waiting.map(|request| request.volume).filter(unused).collect();
        if released.is_empty() {
            return;
        }
        // No request has the number 0, so the responses are ignored.
        self.send_request(0, &[], &released);
    }
}

/// The documented time for a restart, plus the time in which a new process gets its first lease.
fn extended_hold(timeouts: FenceTimeouts) -> Millis {
    timeouts.restart_grace + timeouts.lease_term * 2
}

/// How long a member must honour a lease that its holder relies on for `hold`.
fn term_for(env: &Env, hold: Millis) -> Millis {
    let timeouts = env.view.longest_timeouts();
    hold + Millis(timeouts.lease_term.0.saturating_sub(timeouts.lease_hold.0))
}

fn is_writer(view: &View, node: NodeId, volume: u128) -> bool {
    view.writer_terms().by_id(volume).is_some_and(|term| term.writer == node)
}

/// Whether an extension that an earlier process of this node has granted could still be valid.
fn may_have_forgotten(env: &Env, at: Instant) -> bool {
    at < env.started.at + term_for(env, extended_hold(env.view.longest_timeouts()))
}
