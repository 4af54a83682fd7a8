//! Samples the parts of the world that a fault currently affects. The checks use the samples to excuse only the hosts
//! concerned.

use std::collections::BTreeSet;

use super::World;
use super::host::Host;
use super::observation::Observation;
use crate::kernel::time::Span;
use crate::models::disk::DiskBehavior;
use crate::models::engine::EngineState;
use crate::models::volumes::ReadCost;

/// Larger clusters have too many links to list, so a faulty link counts as a fault of every host.
const MAX_HOSTS_WITH_LINKS: usize = 64;
/// A clock that is off by no more than this is as good as a synchronised one.
const CLOCK_TOLERANCE_MS: i64 = 500;

/// A part of a host that can fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Component {
    /// shoal is not running, is frozen or short of CPU, was removed from the cluster, or shares its identity with a clone.
    Process,
    /// The engine is unresponsive or slow.
    Engine,
    /// The disk is full, slow or failing.
    Disk,
    Clock,
    /// At least one of the host's links is cut, lossy or slow.
    Network,
}

impl World {
    /// Reports the current impairments. Called once per second, and whenever a fault begins or ends.
    pub fn sample_impairments(&mut self) {
        self.sample_paths();
        self.sample_lagging_engines();
        let effective = self.effective_links();
        let mut components = Vec::new();
        let mut links = Vec::new();
        let processes = self.processes();
        let removed: BTreeSet<_> = processes.flat_map(|process| &process.refused).collect();
        for host in &self.hosts {
            if removed.contains(&host.id) {
                components.push((host.ix, Component::Process));
            }
            components.extend(self.impaired_components(host).map(|component| (host.ix, component)));
            if !effective.has_faults() {
                continue;
            }
            if self.hosts.len() > MAX_HOSTS_WITH_LINKS {
                components.push((host.ix, Component::Process));
                continue;
            }
            let pairs = self.hosts[..host.ix.i()].iter().map(|other| (other.ix, host.ix));
            links.extend(pairs.filter(|(a, b)| effective.is_impaired(*a, *b)));
        }
        if !components.is_empty() || !links.is_empty() {
            self.observations.push(Observation::Impaired { components, links });
        }
    }

    fn impaired_components(&self, host: &Host) -> impl Iterator<Item = Component> {
        let is_starved = host.slow > Span::ZERO || host.cpu.is_some();
        let engine = host.engine.behavior;
        let is_slow = engine.start != self.engine.start
            || engine.stop != self.engine.stop
            || engine.lag > Span::ZERO;
        let is_slow_to_read =
            host.volumes.read_cost != ReadCost::default() || self.now < host.volumes.paused_until;
        let disk = DiskBehavior { lies: false, ..host.disk.behavior() };
        [
            (
                Component::Process,
                !host.is_awake() || is_starved || self.clone_of(host.ix).is_some(),
            ),
            (Component::Engine, host.engine.state() != EngineState::Responsive || is_slow),
            (
                Component::Disk,
                disk != DiskBehavior::default()
                    || is_slow_to_read
                    || host.disk.sync_fails
                    || !host.disk.is_synced(),
            ),
            (Component::Clock, host.clock_off_ms.abs() > CLOCK_TOLERANCE_MS),
        ]
        .into_iter()
        .filter_map(|(component, is_impaired)| is_impaired.then_some(component))
    }
}
