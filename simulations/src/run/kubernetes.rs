//! Liveness of Kubernetes objects. Whatever state the faults left, applying them again rolls them out, every node shows the
//! pods that run and routes to them, and a pod that is deleted is replaced.

use std::collections::BTreeSet;

use kubernetes::json::Json;
use kubernetes::{Resource, view};
use membership::id::{ServiceId, TaskId};
use serde_json::Value;

use super::Run;
use super::operators::kubernetes::{Kind, Kubectl, WORKLOADS, state};
use crate::kernel::time::Span;
use crate::models::node_core::Core;

const CHECK: &str = "kubernetes";
const REPLICAS: u64 = 2;
/// No earlier request has it.
const TAG: u64 = 10;

fn list(core: &dyn Core, kind: &str) -> Vec<Value> {
    let resource = Resource::known(kind);
    view::list(resource, &state(core.node(), resource))
}

impl Run {
    pub fn require_kubernetes(&mut self) {
        // The first request may only create the network.
        for kind in
            [Kind::Service, Kind::StatefulSet, Kind::Deployment, Kind::Service, Kind::ConfigMap]
        {
            self.kubectl(Kubectl::Apply { kind, tag: TAG, replicas: REPLICAS });
        }
        self.require(CHECK, Self::check_objects);
        let before = self.pod_tasks();
        let runs_pod = |host: &&crate::world::host::Host| {
            host.engine.containers().any(|it| before.contains(&it.task))
        };
        if let Some(on) = self.world.hosts.iter().find(runs_pod).map(|it| it.ix) {
            self.operators.kubectl(&mut self.world, on, Kubectl::DeletePod);
            self.require(CHECK, |run| {
                if run.pod_tasks() == before {
                    Err("a deleted pod keeps running".to_owned())
                } else {
                    run.check_objects()
                }
            });
        }
        // The remaining checks know only the ports of services.
        self.kubectl(Kubectl::Delete { kind: Kind::Service });
    }

    fn kubectl(&mut self, request: Kubectl) {
        self.require(CHECK, |run| {
            run.agreed()?;
            run.agreed_on("documents", |core| core.node().documents("", |_| true)).map(drop)
        });
        let Some(on) = self.active_hosts().next() else { return };
        self.operators.kubectl(&mut self.world, on, request);
        self.pass(Span::secs(5));
    }

    fn workload_ids(&self) -> Vec<ServiceId> {
        let names = WORKLOADS.map(|it| it.target().core_name());
        self.services()
            .into_iter()
            .filter(|it| names.contains(&it.name) && it.shadowed_by.is_none())
            .map(|it| it.id)
            .collect()
    }

    fn pod_tasks(&self) -> BTreeSet<TaskId> {
        let (ids, containers) = (
            self.workload_ids(),
            self.world.hosts.iter().flat_map(|host| host.engine.containers()),
        );
        containers
            .filter(|it| ids.contains(&it.service) && it.is_ready())
            .map(|it| it.task)
            .collect()
    }

    fn check_objects(&self) -> Result<(), String> {
        let describe = |pod: Value| {
            [&pod["metadata"]["name"], &pod["metadata"]["uid"], &pod["status"]["phase"]]
                .map(|it| it.text().to_owned())
        };
        let pods = self.agreed_on("pods", |core| {
            Vec::from_iter(list(core, "Pod").into_iter().map(describe))
        })?;
        let (running, expected) = (self.pod_tasks().len(), WORKLOADS.len() * REPLICAS as usize);
        if running != expected
            || pods.len() != expected
            || pods.iter().any(|[.., phase]| phase != "Running")
        {
            return Err(format!("{running} of {expected} pods run, and the nodes show {pods:?}"));
        }
        for kind in WORKLOADS.map(|it| it.target().resource.kind) {
            let status = self.agreed_on("statuses", |core| {
                list(core, kind).first().map(|it| {
                    ["updatedReplicas", "readyReplicas"].map(|field| it["status"][field].as_u64())
                })
            })?;
            if status != Some([Some(REPLICAS); 2]) {
                return Err(format!("the {kind} is not rolled out: {status:?}"));
            }
        }
        for host in self.world.hosts.iter().filter(|host| host.is_active()) {
            let Some(config) = host.process.as_ref().map(|it| it.core.network_config()) else {
                continue;
            };
            let network = config.networks.iter().find(|(_, it)| it.domain.is_some());
            let port = config.ingress.iter().find(|it| it.target == 80 && it.published >= 30_000);
            let ((network, _), port) =
                network.zip(port).ok_or_else(|| format!("{} lacks the node port", host.ix))?;
            self.compare(host, *network, &self.workload_ids(), &port.backends)?;
        }
        Ok(())
    }
}
