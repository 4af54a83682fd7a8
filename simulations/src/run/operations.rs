//! Operations whose outcome is defined only in a healed cluster: a forced removal, autoscaling, and the hosts that keep
//! images.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use membership::member::MemberState;
use shoal_core::images::backup::catalog_key;
use shoal_model::io::answers::ServiceInfo;

use super::Run;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;
use crate::world::observation::Observation;

/// Long enough for a removed node to declare all others down and to take over their slots, if it were going to.
const EXPULSION: Span = Span::secs(120);
/// Time limit for scaling workers down to one: twice the sum of a rollout, the warm-up and five steps of a minute.
const SCALE_DOWN_TIMEOUT: Span = Span::secs(1_200);
/// Longer than the longest interval at which a standby checks its images.
const PRELOAD_TIMEOUT: Span = Span::secs(900);
/// The number of workers that an operator asks for.
const WORKERS: u64 = 4;

impl Run {
    /// Removes a running host by force, which must then run nothing. Afterwards the host is reinstalled.
    pub fn expel(&mut self, target: HostIx) {
        let is_running = self.active_hosts().any(|ix| ix == target);
        let Some(by) = self.active_hosts().find(|ix| is_running && *ix != target) else { return };
        let id = self.world.hosts[target.i()].id;
        let command = self.operators.expel(&mut self.world, by, id);
        self.note(Observation::Disturbed);
        self.pass(EXPULSION);
        if !matches!(self.replies.get(&command), Some(Ok(_))) {
            return;
        }
        let running = self.world.hosts[target.i()].engine.running().count();
        self.checks.findings.judge(Invariant::RemovedNodes);
        if running > 0 {
            let text = format!("{target} runs {running} tasks {EXPULSION} after its removal");
            self.checks.findings.push(self.world.now, Invariant::RemovedNodes, text);
        }
        self.world.power_off(target);
        self.world.replace_disk(target);
        self.heal();
    }

    /// Scales each service of queue workers up. Their startup load must add no replicas, and the scale-down must spare
    /// the busy one.
    pub fn require_autoscaling(&mut self) {
        let is_worker = |service: &ServiceInfo| self.world.loads.workers.contains(&service.name);
        let workers = self.services().into_iter().filter(is_worker);
        let ids: Vec<ServiceId> = workers.map(|service| service.id).collect();
        for id in ids {
            let result = self.scale_workers(id);
            self.verify(Invariant::Autoscaling, result);
        }
    }

    fn scale_workers(&mut self, id: ServiceId) -> Result<(), String> {
        self.wait_for_one_worker(id)?;
        let Some(on) = self.first_active_host() else { return Ok(()) };
        self.operators.scale(&mut self.world, on, id, WORKERS);
        self.pass(Span::secs(10));
        let busy = self.slots_of(id, WORKERS).pop();
        let max = self.wait_for_one_worker(id)?;
        if max > WORKERS {
            return Err(format!("startup load scaled {id} from {WORKERS} to {max} replicas"));
        }
        let left = self.slots_of(id, 1).pop();
        if left != busy {
            return Err(format!(
                "{id} lost its busy slot {busy:?} and kept the idle slot {left:?}"
            ));
        }
        Ok(())
    }

    /// Returns the highest replica count on the way.
    fn wait_for_one_worker(&mut self, id: ServiceId) -> Result<u64, String> {
        let mut max = 0;
        let settled = self.run_until(SCALE_DOWN_TIMEOUT, |run| {
            let service = run.services().into_iter().find(|service| service.id == id);
            let counts = service.map_or((0, 0), |service| (service.desired, service.running));
            max = max.max(counts.0);
            counts == (1, 1) && run.agreed().is_ok()
        });
        settled
            .map(|_| max)
            .ok_or(format!("{id} is not down to one replica after {SCALE_DOWN_TIMEOUT}"))
    }

    /// The services according to the first active host.
    pub(super) fn services(&self) -> Vec<ServiceInfo> {
        self.first_active_host().map(|host| self.core(host).services()).unwrap_or_default()
    }

    /// Returns the active standbys of the running containers' volumes, each with the image that it would need. The model records
    /// which images an engine has only if there is no registry.
    fn standby_images(&self) -> Vec<(HostIx, String)> {
        let mut needed = Vec::new();
        for writer in self.world.active_hosts().filter(|host| !host.engine.behavior.registry) {
            let Some(core) = writer.core() else { continue };
            let (volumes, members) = (core.node().replicated_volumes(), core.members());
            for service in core.services() {
                let image = &service.spec["TaskTemplate"]["ContainerSpec"]["Image"];
                let image = image.as_str().unwrap_or_default();
                let is_mounted = |volume: &String| {
                    writer.engine.running().any(|container| {
                        container.service_name == service.name && container.volumes.contains(volume)
                    })
                };
                let mounted = volumes.iter().filter(|info| is_mounted(&info.volume));
                let mut standbys: BTreeSet<_> =
                    mounted.flat_map(|info| info.copies.keys()).collect();
                standbys.retain(|id| {
                    members
                        .iter()
                        .any(|member| member.id == **id && member.state == MemberState::Alive)
                });
                if writer.engine.has_image(image) {
                    let hosts =
                        self.world.active_hosts().filter(|host| standbys.contains(&host.id));
                    needed.extend(hosts.map(|host| (host.ix, image.to_owned())));
                }
            }
        }
        needed
    }

    /// Checks that a failover to a standby would not have to fetch an image.
    pub(super) fn require_standby_images(&mut self) {
        if self.standby_images().is_empty() {
            return;
        }
        let find_missing = |run: &Self| {
            let mut needed = run.standby_images().into_iter();
            needed.find(|(host, image)| !run.world.hosts[host.i()].engine.has_image(image))
        };
        self.run_until(PRELOAD_TIMEOUT, |run| find_missing(run).is_none());
        self.checks.findings.judge(Invariant::StandbyImages);
        if let Some((host, image)) = find_missing(self) {
            let text = format!("the standby {host} lacks {image}");
            self.checks.findings.push(self.world.now, Invariant::StandbyImages, text);
        }
    }

    /// Checks that two hosts, each by its own view, back up every image of a current or previous spec.
    pub(super) fn require_image_backups(&mut self) {
        let services = self.services();
        let specs =
            services.iter().flat_map(|service| service.previous_spec.iter().chain([&service.spec]));
        let names =
            specs.filter_map(|spec| spec["TaskTemplate"]["ContainerSpec"]["Image"].as_str());
        for image in names.map(catalog_key).collect::<BTreeSet<_>>() {
            let active = self.world.active_hosts();
            let keeping = active.clone().filter(|host| {
                let catalog = host.core().and_then(|core| core.image_catalog());
                catalog.is_some_and(|catalog| catalog.backup_hosts(image).contains(&host.id))
            });
            let backups = keeping.count();
            if backups < active.count().min(2) {
                let text = format!("{backups} hosts back up {image}");
                self.checks.findings.push(self.world.now, Invariant::Images, text);
            }
            self.checks.findings.judge(Invariant::Images);
        }
    }
}
