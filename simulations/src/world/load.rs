//! What services have to do, and what nodes read of it: the counters of containers and of requests that come in.
//!
//! The work of a service is shared by all its replicas that run, wherever they are, and none does more than a core's worth.

use std::collections::BTreeMap;

use membership::id::{ServiceId, TaskId};
use node::io::answers::ServiceInfo;
use node::io::{Input, Measured, ToMeasure};
use node::spec::ServiceSpec;

use super::{Event, World};
use crate::figures::Following;
use crate::links::HostIx;
use crate::time::{At, Span};

/// What one request takes, in microseconds of a core.
pub const REQUEST_US: u64 = 40_000;
/// What a replica can do at most, in thousandths of a core.
pub const CORE: u64 = 1_000;
/// Reading the counters of a host.
const READING: Span = Span::ms(2);

/// Work by the name of the service, and the counters as they were last read.
#[derive(Debug, Default)]
pub struct Loads {
    /// In thousandths of a core, since when, and whether it rose to that.
    work: BTreeMap<String, (u64, At, bool)>,
    used: BTreeMap<TaskId, (At, u64)>,
    taken: BTreeMap<(HostIx, ServiceId), (At, u64)>,
}

impl World {
    /// From now on a service has so much to do, in thousandths of a core.
    pub fn set_load(&mut self, service: &str, milli: u64) {
        let risen = self.loads.work.get(service).is_some_and(|(before, ..)| *before < milli);
        self.loads.work.insert(service.to_owned(), (milli, self.now, risen));
    }

    fn load_of(&self, service: &str) -> u64 {
        self.loads.work.get(service).map_or(0, |(milli, ..)| *milli)
    }

    /// Services that have a load and follow it, as the host knows them that has heard of the latest change.
    pub fn following(&self) -> Vec<Following> {
        if self.loads.work.is_empty() {
            return Vec::new();
        }
        let mut latest: BTreeMap<ServiceId, ServiceInfo> = BTreeMap::new();
        let acting = self.hosts.iter().filter(|host| host.acts());
        for process in acting.filter_map(|host| host.process.as_ref()) {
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
            Some(Following {
                service: service.name,
                since,
                risen,
                needed: u64::from(scale.needed(milli)),
                wanted: service.desired,
                ready,
            })
        });
        followed.collect()
    }

    pub(super) fn measure(&mut self, ix: HostIx, asked: &ToMeasure) {
        let mut measured = Measured { host: asked.host, ..Measured::default() };
        for (task, ..) in &asked.tasks {
            let found = self.hosts[ix.i()].engine.containers().find(|c| c.task == *task);
            let Some((service, name)) = found.map(|c| (c.service, c.service_name.clone())) else {
                continue;
            };
            let running = self.hosts.iter().filter(|host| host.powered);
            let running: u64 = running.map(|host| host.engine.running_of(service) as u64).sum();
            let each = (self.load_of(&name) / running.max(1)).min(CORE);
            let (at, used) = self.loads.used.get(task).copied().unwrap_or((self.now, 0));
            // Thousandths of a core for so many microseconds.
            let used = used + each * self.now.since(at).0 / 1_000;
            self.loads.used.insert(*task, (self.now, used));
            measured.used.insert(*task, used);
        }
        let hosts = self.hosts.iter().filter(|host| host.acts()).count().max(1) as u64;
        for (service, name) in &asked.services {
            let known = self.loads.taken.get(&(ix, *service)).copied();
            let (at, taken) = known.unwrap_or((self.now, 0));
            // In thousandths of a request: a reading is a few of them.
            let came = self.load_of(name) * self.now.since(at).0 / REQUEST_US / hosts;
            let taken = taken + came;
            self.loads.taken.insert((ix, *service), (self.now, taken));
            measured.taken.insert(*service, taken / 1_000);
        }
        let Some(boot) = self.hosts[ix.i()].process.as_ref().map(|process| process.boot) else {
            return;
        };
        let input = Box::new(Input::Measured(measured));
        self.later(READING, Event::Input { host: ix, boot, input });
    }
}
