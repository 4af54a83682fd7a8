//! Updates or scales down a service while a request is open and packet rules are late, and checks when its replicas get the
//! stop signal.

use std::sync::Arc;

use membership::id::{ServiceId, TaskId};
use serde_json::json;
use shoal_model::io::BusyReplicas;
use shoal_model::io::network::config::Backend;

use super::Run;
use super::operators::service;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;

const SETUP_TIMEOUT: Span = Span::secs(60);
const GRACE: Span = Span::secs(30);
/// Longer than a single report of open requests is valid.
const REQUEST_TIME: Span = Span::secs(8);

impl Run {
    pub fn require_open_requests_to_finish(&mut self) {
        let Some(host) = self.first_active_host() else { return };
        let mut spec = service("uploads", "sim/web", 2);
        spec["TaskTemplate"]["ContainerSpec"]["StopGracePeriod"] = json!(GRACE.as_ms() * 1_000_000);
        spec["UpdateConfig"] = json!({ "Parallelism": 0, "Order": "start-first" });
        spec["Labels"] = json!({
            "traefik.enable": "true",
            "traefik.http.routers.uploads.rule": "Host(`uploads`)",
            "traefik.http.services.uploads.loadbalancer.server.port": "80",
        });
        let Some(id) = self.create_and_wait(host, spec) else { return };
        for (field, value) in [
            ("/TaskTemplate/ContainerSpec/Image", json!("sim/web:2")),
            ("/Mode/Replicated/Replicas", json!(0)),
        ] {
            let draining = self.open_requests(host, id).and_then(|replicas| {
                self.operators.update(&mut self.world, host, id, |spec| {
                    if let Some(field) = spec.pointer_mut(field) {
                        *field = value;
                    }
                })?;
                let is_replaced = |run: &Self| {
                    !run.ready_backends(host, id).iter().any(|ready| replicas.contains(ready))
                };
                // If one replacement is slow to start, the other replica uses up its grace period meanwhile.
                self.run_until(Span::secs(10), is_replaced)?;
                Some(replicas)
            });
            if let Some(replicas) = draining {
                let result = self.judge_stops(host, &replicas);
                self.verify(Invariant::OpenRequests, result.map_err(str::to_owned));
            } else {
                self.checks.findings.applies(Invariant::OpenRequests, false);
            }
            self.world.requests.open.clear();
        }
    }

    /// Opens a request to the service's first replica, and keeps the second in the host's packet rules.
    fn open_requests(&mut self, host: HostIx, id: ServiceId) -> Option<[Backend; 2]> {
        self.run_until(SETUP_TIMEOUT, |run| run.ready_backends(host, id).len() == 2)?;
        let replicas: [Backend; 2] = self.ready_backends(host, id).try_into().ok()?;
        let busy = BusyReplicas {
            with_requests: [replicas[0].address].into(),
            in_rules: Arc::new([replicas[1].address].into()),
        };
        self.world.requests.open.insert(host, busy);
        Some(replicas)
    }

    fn judge_stops(
        &mut self,
        host: HostIx,
        [finishing, hanging]: &[Backend; 2],
    ) -> Result<(), &'static str> {
        self.pass(REQUEST_TIME);
        if self.is_signalled(finishing.task) {
            return Err("a replica was stopped with a request open");
        }
        if self.is_signalled(hanging.task) {
            return Err("a replica was stopped while packet rules sent connections to it");
        }
        let busy =
            BusyReplicas { with_requests: [hanging.address].into(), ..BusyReplicas::default() };
        self.world.requests.open.insert(host, busy);
        self.run_until(REQUEST_TIME, |run| run.is_signalled(finishing.task))
            .ok_or("a draining replica is not stopped after its last request")?;
        self.run_until(GRACE, |run| run.is_signalled(hanging.task))
            .ok_or("a request holds a replica beyond its grace period")?;
        Ok(())
    }

    fn is_signalled(&self, task: TaskId) -> bool {
        !self.world.containers().any(|container| container.task == task && !container.marked)
    }

    fn ready_backends(&self, host: HostIx, id: ServiceId) -> Vec<Backend> {
        let Some(process) = &self.world.hosts[host.i()].process else { return Vec::new() };
        let config = process.core.network_config();
        let routes = config.routes.iter().filter(|route| route.service == id);
        routes.flat_map(|route| &route.backends).filter(|backend| backend.ready).cloned().collect()
    }
}
