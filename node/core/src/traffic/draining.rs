//! Tells the owners of draining tasks that this node still sends traffic to them, which
//! [postpones their stop](crate::tasks::open_requests). Either its ingress has open requests, or its packet rules are late.
//! Other nodes send nothing.
//!
//! A node reports every 300 ms. A report postpones the stop by 5 s, up to the stop grace period, and the node withdraws
//! it after its last request. The first report has to arrive within the drain period (1.5 s on `lan`), so an idle or
//! failed node delays nothing. The packet rules are late if they still name the task 300 ms after the drain began. The
//! reports then continue until a second after the rules have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::id::{NodeId, TaskId};
use membership::message::Message;
use membership::time::{Instant, Millis};
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::{BusyReplicas, Effect};

use crate::env::Env;
use crate::tasks::Tasks;

/// Several reports fit into the shortest drain period, so that the loss of one does not cut a request.
const REPORT_INTERVAL: Millis = Millis(300);
/// Maximum number of tasks in a report.
const MAX_REPORTED: usize = 1_024;
/// The time that the last connections get after a replica was last seen in the packet rules.
const CONNECTION_MARGIN: Millis = Millis(1_000);

#[derive(Clone, Copy, Debug)]
struct DrainingReplica {
    owner: NodeId,
    task: TaskId,
    /// When this node learned that the replica drains.
    since: Instant,
    /// Until this time, it may have connections from late packet rules.
    connected_until: Instant,
}

impl DrainingReplica {
    fn new(owner: NodeId, task: TaskId, at: Instant) -> Self {
        Self { owner, task, since: at, connected_until: at }
    }

    /// The drain period covers the usual time to load new rules, which spares the owner a message from every node at every
    /// stop. The owner's own report costs no message.
    fn note_in_rules(&mut self, me: NodeId, at: Instant) {
        if self.owner == me || at >= self.since + REPORT_INTERVAL {
            self.connected_until = at + CONNECTION_MARGIN;
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct DrainReporter {
    /// The config from which `draining` was derived.
    config: Arc<DesiredNetworkConfig>,
    draining: BTreeMap<Ipv4Addr, DrainingReplica>,
    /// The owners whose last report named a task. They are also told when no traffic is left.
    waiting_owners: BTreeSet<NodeId>,
    wake: Option<Instant>,
}

impl DrainReporter {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }

    /// Polls the ingress and the network driver for as long as the config has a draining replica.
    pub(crate) fn advance(
        &mut self,
        env: &mut Env,
        config: Arc<DesiredNetworkConfig>,
        at: Instant,
    ) {
        if !Arc::ptr_eq(&config, &self.config) {
            let before = std::mem::take(&mut self.draining);
            let routed = config.routes.iter().flat_map(|route| &route.backends);
            for backend in
                routed.chain(config.balanced_backends()).filter(|backend| backend.draining)
            {
                let replica = match before.get(&backend.address) {
                    Some(known) if known.task == backend.task => *known,
                    _ => DrainingReplica::new(backend.node, backend.task, at),
                };
                self.draining.insert(backend.address, replica);
            }
            self.config = config;
        }
        if self.draining.is_empty() {
            self.wake = None;
            self.waiting_owners.clear();
        } else if self.wake.is_none_or(|wake| wake <= at) {
            self.wake = Some(at + REPORT_INTERVAL);
            env.out.push(Effect::ListBusyReplicas);
        }
    }

    /// Tells the host of each draining task whether this node still sends traffic to it. An empty list withdraws the
    /// last report.
    pub(crate) fn report(
        &mut self,
        env: &mut Env,
        tasks: &mut Tasks,
        busy: &BusyReplicas,
        at: Instant,
    ) {
        let waiting = std::mem::take(&mut self.waiting_owners);
        let mut reports: BTreeMap<NodeId, Vec<TaskId>> =
            waiting.into_iter().map(|owner| (owner, Vec::new())).collect();
        for (address, replica) in &mut self.draining {
            if busy.in_rules.contains(address) {
                replica.note_in_rules(env.me, at);
            }
            if busy.with_requests.contains(address) || at < replica.connected_until {
                reports.entry(replica.owner).or_default().push(replica.task);
                self.waiting_owners.insert(replica.owner);
            }
        }
        for (owner, mut busy) in reports {
            // A task has an address on each of its networks.
            busy.sort_unstable();
            busy.dedup();
            busy.truncate(MAX_REPORTED);
            if owner == env.me {
                tasks.on_open_requests(env.view.services(), owner, &busy, at);
            } else {
                env.send(owner, Message::OpenRequests(busy));
            }
        }
    }
}
