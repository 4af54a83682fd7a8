//! Tells the owners of draining tasks that this node's ingress still has requests open to them, which
//! [postpones their stop](crate::tasks::open_requests). A node without such requests sends nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use membership::feature::Feature;
use membership::id::{NodeId, TaskId};
use membership::message::Message;
use membership::time::{Instant, Millis};
use shoal_model::io::Effect;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::spec::routes::PORTS_LABEL;

use crate::env::Env;
use crate::peers::state::Peers;
use crate::tasks::Tasks;

/// Several reports fit into the shortest drain period, so that the loss of one does not cut a request.
const REPORT_INTERVAL: Millis = Millis(300);
/// Maximum number of tasks in a report.
const MAX_REPORTED: usize = 1_024;

#[derive(Debug, Default)]
pub(crate) struct DrainReporter {
    /// The config from which `draining` was derived.
    config: Arc<DesiredNetworkConfig>,
    draining: BTreeMap<Ipv4Addr, (NodeId, TaskId)>,
    /// The owners whose last report named a task. They are also told when no request is left.
    waiting_owners: BTreeSet<NodeId>,
    wake: Option<Instant>,
}

impl DrainReporter {
    pub(crate) fn next_wake(&self) -> Option<Instant> {
        self.wake
    }

    /// Polls the ingress for as long as a route has a draining replica.
    pub(crate) fn advance(
        &mut self,
        env: &mut Env,
        peers: &Peers,
        config: Arc<DesiredNetworkConfig>,
        at: Instant,
    ) {
        if !peers.profile().labels.contains_key(PORTS_LABEL) {
            return;
        }
        if !Arc::ptr_eq(&config, &self.config) {
            let backends = config.routes.iter().flat_map(|route| &route.backends);
            self.draining = backends
                .filter(|backend| backend.draining)
                .map(|backend| (backend.address, (backend.node, backend.task)))
                .collect();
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

    pub(crate) fn report(
        &mut self,
        env: &mut Env,
        tasks: &mut Tasks,
        busy: &BTreeSet<Ipv4Addr>,
        at: Instant,
    ) {
        let waiting = std::mem::take(&mut self.waiting_owners);
        let mut reports: BTreeMap<NodeId, Vec<TaskId>> =
            waiting.into_iter().map(|owner| (owner, Vec::new())).collect();
        for (owner, task) in busy.iter().filter_map(|address| self.draining.get(address)) {
            reports.entry(*owner).or_default().push(*task);
            self.waiting_owners.insert(*owner);
        }
        for (owner, mut busy) in reports {
            busy.truncate(MAX_REPORTED);
            let profile = env.view.members().get(owner).and_then(|member| member.profile.as_ref());
            if owner == env.me {
                tasks.on_open_requests(env.view.services(), owner, &busy, at);
            } else if profile.is_some_and(|profile| profile.supports(Feature::ExtendedIngress)) {
                env.send(owner, Message::OpenRequests(busy));
            }
        }
    }
}
