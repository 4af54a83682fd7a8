//! Queries that a single component answers.

use std::collections::BTreeMap;
use std::sync::Arc;

use membership::id::NodeId;
use membership::member::{EngineState, MemberState};
use membership::time::{Millis, Now, Wall};
use serde_json::Value;
use shoal_model::io::answers::{AssetInfo, VolumeInfo, WriterTermInfo};
use shoal_model::io::certificates::CertificateInfo;
use shoal_model::io::command::{CommandError, Maintenance};
use shoal_model::io::hosts::HostsInfo;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::spec::files::AssetKind;

use crate::certificates::status::list_certificates;
use crate::commands::cluster::cluster_spec;
use crate::commands::growth::has_had_second_host;
use crate::commands::leave::{check_can_switch_cluster, is_untouched};
use crate::desired::assets::Asset;
use crate::desired::volumes;
use crate::hosts::report::provisioned_hosts;
use crate::network::routed::closed_routes;
use crate::node::Node;
use crate::slots::gates::describe_gate;
use crate::what_if::{Snapshot, snapshot};

impl Node {
    /// The names of the hosts that respond, have finished their initial sync and have a working engine.
    pub fn healthy_hosts(&self) -> BTreeMap<NodeId, String> {
        let healthy = self.env.view.members().iter().filter(|(_, member)| {
            matches!(member.state, MemberState::Alive | MemberState::Draining)
                && member
                    .health
                    .as_ref()
                    .is_some_and(|health| health.engine == EngineState::Ok && !health.settling)
        });
        healthy
            .map(|(id, member)| (id, member.settings.name.clone().unwrap_or_else(|| member.name())))
            .collect()
    }

    /// The distance between this host's clock and the cluster's median, if it exceeds the tolerance.
    pub fn clock_skew(&self, now: Now) -> Option<Millis> {
        self.peers.clock_skew(&self.env, now)
    }

    /// Lists all secrets or all configs.
    pub fn assets(&self, kind: AssetKind) -> Vec<AssetInfo> {
        self.env.view.assets().of_kind(kind).map(Asset::view).collect()
    }

    /// Lists the shared volumes.
    pub fn volumes(&self) -> Vec<VolumeInfo> {
        volumes::all(self.env.view.registers())
    }

    /// Returns the status of every name that has or requests a certificate.
    pub fn certificates(&self, wall: Wall) -> Vec<CertificateInfo> {
        list_certificates(&self.env.view, wall)
    }

    /// Checks that this node can abandon its cluster and join another without losing anything: the cluster must have no
    /// other members and no user-created objects.
    ///
    /// # Errors
    /// Fails if there are other members, objects or tasks, or if a write or leave is in progress.
    pub fn check_can_switch_cluster(&self) -> Result<(), CommandError> {
        check_can_switch_cluster(&self.env, &self.tasks, &self.peers, &self.store)
    }

    /// Whether other members keep the cluster's records, so that this node may erase its own once it has left.
    pub fn has_successor(&self) -> bool {
        crate::commands::leave::has_successor(&self.env)
    }

    /// Whether this node is unused: it has always been the only member and has no user-created records. Docker clients
    /// see such a node as not being part of a swarm.
    pub fn is_untouched(&self) -> bool {
        is_untouched(&self.env)
    }

    /// Returns the steps that the maintenance is still waiting for. Empty when it may go ahead.
    pub fn pending(&self, maintenance: Maintenance) -> Vec<String> {
        let mut pending = self.commands.pending_maintenance(
            &self.env,
            &self.tasks,
            &self.peers,
            &self.volumes,
            maintenance,
        );
        if matches!(maintenance, Maintenance::Shutdown | Maintenance::Restart) {
            pending.extend(self.floating.pending_handovers(&self.env));
        }
        pending
    }

    /// Returns the version and content of the stored cluster spec.
    pub fn cluster_spec(&self) -> (u64, Option<Arc<Value>>) {
        cluster_spec(&self.env.view)
    }

    /// Returns the provisioning status, for operators.
    pub fn provisioned_hosts(&self) -> HostsInfo {
        provisioned_hosts(&self.env.view)
    }

    /// The most recently emitted network config.
    pub fn network_config(&self) -> Arc<DesiredNetworkConfig> {
        self.networking.config()
    }

    /// Messages for operators about routes that reject all requests.
    pub fn closed_routes(&self) -> Vec<String> {
        closed_routes(&self.env.view)
    }

    /// The local tasks that were observed to be frozen, as `SERVICE.SLOT`, each with the reason.
    pub fn frozen_tasks(&self) -> Vec<(String, String)> {
        let frozen = self.tasks.slots().iter().filter_map(|(slot_id, own)| {
            let reason = own.runs().find_map(|run| run.freeze_reason())?;
            let service = self.env.view.services().get(slot_id.service)?;
            Some((format!("{}.{}", service.name(), slot_id.slot), reason.to_owned()))
        });
        frozen.collect()
    }

    /// Lists the replicated volumes.
    pub fn replicated_volumes(&self) -> Vec<WriterTermInfo> {
        let view = &self.env.view;
        let mut volumes = self.volumes.replicated_volumes(view);
        if !has_had_second_host(view, self.env.me) {
            for volume in volumes.iter_mut().filter(|volume| volume.desired_copies > 0) {
                let term = view.writer_terms().get(&volume.volume);
                volume.awaits_second_host =
                    term.is_some_and(|term| term.writer == self.env.me && !term.missing);
            }
        }
        volumes
    }

    /// Copies the state needed for what-if plans. Takes time linear in the number of claims.
    pub fn snapshot(&self) -> Snapshot {
        let mut snapshot = snapshot(&self.env, &self.peers, &self.store);
        for (id, entry) in &mut snapshot.services {
            let service = self.env.view.services().get(*id);
            entry.gate =
                service.and_then(|service| describe_gate(&self.env.view, &self.traffic, service));
            entry.preempted = self.preempted_slots(*id);
        }
        snapshot
    }
}
