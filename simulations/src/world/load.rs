//! Simulated service load, and the container and request counters that nodes read.
//!
//! A service's load is shared evenly by all its running replicas, wherever they are, up to one core each.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{ServiceId, TaskId};
use shoal_model::io::answers::ServiceInfo;
use shoal_model::io::{Input, MeasureRequest, Measured};
use shoal_model::spec::ServiceSpec;

use super::{Event, World};
use crate::kernel::time::{At, Span};
use crate::models::engine::EngineState;
use crate::models::links::HostIx;
use crate::world::observation::ScalingSample;

/// The CPU time of one request, in microseconds.
pub const REQUEST_US: u64 = 40_000;
/// The maximum CPU usage of a replica, in millicores.
pub const CORE: u64 = 1_000;
/// The CPU time that a queue worker needs to start. Longer than the autoscaler's default warm-up.
const WORKER_STARTUP: Span = Span::secs(45);
/// The time it takes to read a host's counters.
const READING: Span = Span::ms(2);

/// The load of each service by name, and the counters as last read.
#[derive(Debug, Default)]
pub struct Loads {
    /// The load in millicores, when it was set, and whether that was an increase.
    work: BTreeMap<String, (u64, At, bool)>,
    /// Services of queue workers, see [`World::worker_load`].
    pub workers: BTreeSet<String>,
    used: BTreeMap<TaskId, (At, u64)>,
    taken: BTreeMap<(HostIx, ServiceId), (At, u64)>,
    /// The volumes that a running container has had on each host. They are never removed.
    volumes: BTreeMap<HostIx, BTreeSet<String>>,
}

impl World {
    /// Sets a service's load, in millicores.
    pub fn set_load(&mut self, service: &str, milli: u64) {
        let risen = self.loads.work.get(service).is_some_and(|(before, ..)| *before < milli);
        self.loads.work.insert(service.to_owned(), (milli, self.now, risen));
    }

    fn load_of(&self, service: &str) -> u64 {
        self.loads.work.get(service).map_or(0, |(milli, ..)| *milli)
    }

    /// Returns the autoscaled services that have a load, as seen by the host with the latest version of each.
    pub fn autoscaling_samples(&self) -> Vec<ScalingSample> {
        if self.loads.work.is_empty() {
            return Vec::new();
        }
        let mut latest: BTreeMap<ServiceId, ServiceInfo> = BTreeMap::new();
        for process in self.active_hosts().filter_map(|host| host.process.as_ref()) {
            for service in process.core.services() {
                let known = latest.get(&service.id).is_some_and(|k| k.version >= service.version);
                if !known && self.loads.work.contains_key(&service.name) {
                    latest.insert(service.id, service);
                }
            }
        }
        let followed = latest.into_values().filter_map(|service| {
            let (milli, since, risen) = *self.loads.work.get(&service.name)?;
            let scale = ServiceSpec::parse(&service.spec).ok()?.scale?;
            let running = self.hosts.iter().filter(|host| host.powered);
            let ready = running.map(|host| host.engine.running_of(service.id) as u64).sum();
            Some(ScalingSample {
                service: service.name,
                since,
                risen,
                needed: u64::from(scale.needed(milli)),
                desired: service.desired,
                ready,
            })
        });
        followed.collect()
    }

    /// A queue worker uses a whole core while it starts. Then only the highest running slot is busy, at half a core.
    fn worker_load(&self, ix: HostIx, task: TaskId, used_us: u64) -> Option<u64> {
        let own = self.hosts[ix.i()].engine.container_of(task)?;
        self.loads.workers.get(&own.service_name)?;
        let mut all = self.hosts.iter().flat_map(|host| host.engine.containers());
        let is_busy = !all.any(|other| {
            other.service == own.service && other.is_running() && other.slot > own.slot
        });
        Some(if used_us < WORKER_STARTUP.0 { CORE } else { u64::from(is_busy) * CORE / 2 })
    }

    pub(super) fn measure(&mut self, ix: HostIx, request: &MeasureRequest) {
        let mut measured = Measured { host: request.host, ..Measured::default() };
        for (task, ..) in &request.tasks {
            let container = self.hosts[ix.i()].engine.container_of(*task);
            let Some((service, name)) = container.map(|c| (c.service, c.service_name.clone()))
            else {
                continue;
            };
            let running = self.hosts.iter().filter(|host| host.powered);
            let running: u64 = running.map(|host| host.engine.running_of(service) as u64).sum();
            let each = (self.load_of(&name) / running.max(1)).min(CORE);
            let (at, used) = self.loads.used.get(task).copied().unwrap_or((self.now, 0));
            let each = self.worker_load(ix, *task, used).unwrap_or(each);
            // Millicores times microseconds, converted to microseconds of CPU time.
            let used = used + each * self.now.since(at).0 / 1_000;
            self.loads.used.insert(*task, (self.now, used));
            measured.used.insert(*task, used);
        }
        if request.lists_volumes && self.hosts[ix.i()].engine.state() == EngineState::Responsive {
            let known = self.loads.volumes.entry(ix).or_default();
            let running = self.hosts[ix.i()].engine.running();
            known.extend(running.flat_map(|container| container.named_volumes.iter().cloned()));
            measured.volumes = Some(known.iter().cloned().collect());
        }
        let hosts = self.active_hosts().count().max(1) as u64;
        for (service, name) in &request.services {
            let known = self.loads.taken.get(&(ix, *service)).copied();
            let (at, taken) = known.unwrap_or((self.now, 0));
            // Counted in thousandths of a request, because one reading covers only a few requests.
            let arrived = self.load_of(name) * self.now.since(at).0 / REQUEST_US / hosts;
            let taken = taken + arrived;
            self.loads.taken.insert((ix, *service), (self.now, taken));
            measured.requests.insert(*service, taken / 1_000);
        }
        let Some(boot) = self.hosts[ix.i()].process.as_ref().map(|process| process.boot) else {
            return;
        };
        let input = Box::new(Input::Measured(measured));
        self.later(READING, Event::Input { host: ix, boot, input });
    }
}
