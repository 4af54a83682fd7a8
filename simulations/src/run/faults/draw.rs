//! Random generation of a fault's targets, duration and severity.

use super::{Fault, Kind};
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::world::host::HostSpec;

/// The label that names a host's rack.
const RACK: &str = "rack";

/// The failure domains of the hosts.
#[derive(Clone, Debug, Default)]
pub struct FailureDomains {
    /// Zone and rack of each host, by number.
    locations: Vec<(String, String)>,
}

impl FailureDomains {
    pub fn of<'a>(hosts: impl Iterator<Item = &'a HostSpec>) -> Self {
        let location = |host: &HostSpec| {
            (host.zone.clone(), host.labels.get(RACK).cloned().unwrap_or_default())
        };
        Self { locations: hosts.map(location).collect() }
    }

    fn all(&self) -> Vec<u32> {
        (0..self.locations.len() as u32).collect()
    }

    /// Returns all hosts in the same failure domain as `host_ix`, or only that host if it has none.
    fn same_domain(&self, host_ix: u32, of: impl Fn(&(String, String)) -> &String) -> Vec<u32> {
        let name = |host: u32| self.locations.get(host as usize).map(&of);
        if name(host_ix).is_none_or(String::is_empty) {
            return vec![host_ix];
        }
        self.all().into_iter().filter(|host| name(*host) == name(host_ix)).collect()
    }
}

/// Draws a long-tailed duration in milliseconds.
fn tailed_ms(rng: &mut SimRng, low_ms: u64, high_ms: u64) -> u64 {
    rng.long_tailed(Span::ms(low_ms), Span::ms(high_ms)).as_ms()
}

fn amount(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

impl Fault {
    /// Draws a fault of the given kind.
    pub fn draw(kind: Kind, domains: &FailureDomains, rng: &mut SimRng) -> Self {
        let mut all = domains.all();
        rng.shuffle(&mut all);
        let one: Vec<u32> = all.iter().copied().take(1).collect();
        let two: Vec<u32> = all.iter().copied().take(2).collect();
        let half = all.len().div_ceil(2);
        let (hosts, lasts_ms, amount) = match kind {
            Kind::Crash | Kind::CrashWithDisk => (one, tailed_ms(rng, 2_000, 120_000), 0),
            Kind::PowerLoss => (all, 0, 0),
            Kind::KillShoal => (one, tailed_ms(rng, 200, 40_000), 0),
            Kind::Freeze | Kind::Stall => (one, tailed_ms(rng, 300, 60_000), 0),
            Kind::SlowLoop => {
                let per_input = rng.long_tailed(Span::ms(1), Span::ms(60)).0;
                (one, rng.between(2_000, 30_000), amount(per_input))
            }
            Kind::CpuLimit => (all, rng.between(10_000, 90_000), amount(rng.between(5, 20))),
            Kind::EngineHang => (one, tailed_ms(rng, 1_000, 120_000), 0),
            Kind::EngineRestart => (one, rng.between(1_000, 20_000), amount(rng.below(2))),
            Kind::ContainerDies | Kind::ContainerRemoved => (one, 0, amount(rng.below(1_000))),
            Kind::DiskFull => (one, rng.between(2_000, 40_000), 0),
            Kind::DiskSlow => (one, rng.between(2_000, 40_000), 15_000),
            Kind::ClockOff => {
                let off = amount(rng.between(0, 40_000)) - 20_000;
                (one, rng.between(5_000, 60_000), off)
            }
            Kind::CrashStorm => {
                let max = (all.len().saturating_sub(1)).max(1) as u64;
                all.truncate(rng.between(1, max) as usize);
                let interval = amount(rng.between(100, 5_000));
                (all, tailed_ms(rng, 5_000, 90_000), interval)
            }
            Kind::RackLoss => (
                domains.same_domain(all.first().copied().unwrap_or(0), |location| &location.1),
                tailed_ms(rng, 5_000, 90_000),
                0,
            ),
            Kind::ZoneLoss => (
                domains.same_domain(all.first().copied().unwrap_or(0), |location| &location.0),
                tailed_ms(rng, 5_000, 90_000),
                0,
            ),
            Kind::ClockJump => (one, rng.between(5_000, 60_000), 3_600_000),
            Kind::EngineSlow => (one, rng.between(10_000, 90_000), amount(rng.between(2, 12))),
            Kind::EngineLag => {
                let hosts = if rng.per_mille(500) { all } else { one };
                (hosts, rng.between(120_000, 300_000), amount(rng.between(3_000, 30_000)))
            }
            Kind::CrashLoop => (one, rng.between(10_000, 60_000), 0),
            Kind::SlowPull => (one, rng.between(10_000, 90_000), 45_000),
            Kind::DiskLies => (one, rng.between(2_000, 30_000), 0),
            Kind::SyncFails => (one, tailed_ms(rng, 2_000, 60_000), 0),
            Kind::TornWrite => (one, tailed_ms(rng, 3_000, 60_000), amount(rng.below(4) / 3)),
            Kind::RestoredDisk => (one, rng.between(5_000, 60_000), 0),
            Kind::ClonedNode => (two, rng.between(5_000, 40_000), 0),
            Kind::Shutdown => {
                let hosts = if rng.per_mille(200) { all } else { one };
                (hosts, tailed_ms(rng, 2_000, 90_000), 0)
            }
            Kind::RestartShoal => (one, rng.between(200, 20_000), 0),
            Kind::JoinStorm => (Vec::new(), 0, 0),
            Kind::RollingUpgrade => {
                let interval = amount(rng.between(3_000, 20_000));
                (all, 0, interval)
            }
            Kind::Churn => {
                let interval = amount(rng.between(8_000, 40_000));
                (all, rng.between(60_000, 300_000), interval)
            }
            _ => Self::draw_network(kind, all, half, rng),
        };
        Self { kind, hosts, lasts_ms, amount }
    }

    fn draw_network(
        kind: Kind,
        mut all: Vec<u32>,
        half: usize,
        rng: &mut SimRng,
    ) -> (Vec<u32>, u64, i64) {
        let lasts_ms = tailed_ms(rng, 1_000, 90_000);
        let count = all.len();
        let amount = match kind {
            Kind::OneWay => amount(rng.below(2)),
            Kind::Loss => amount(rng.between(20, 200)),
            Kind::HostLoss => amount(rng.between(50, 200)),
            Kind::LinkLoss => amount(rng.between(100, 900)),
            Kind::LinkDelay => amount(rng.between(50, 600)),
            Kind::HostDelay => amount(rng.between(2, 80)),
            Kind::Reorder => amount(rng.between(50, 400)),
            Kind::Duplicate => amount(rng.between(50, 300)),
            Kind::FlipFlop => 20_000,
            _ => 0,
        };
        let keep = match kind {
            Kind::Halves => half,
            Kind::FlipFlop => rng.between(1, half as u64) as usize,
            Kind::Minority => rng.between(1, (count.saturating_sub(1) / 2).max(1) as u64) as usize,
            // The bridge, and the smaller of its two sides.
            Kind::Bridge => 1 + count.saturating_sub(1) / 2,
            Kind::OneWay | Kind::HostLoss | Kind::HostDelay => 1,
            Kind::LinkLoss | Kind::LinkDelay => 2,
            _ => 0,
        };
        all.truncate(keep);
        all.sort_unstable();
        if kind == Kind::Bridge {
            rng.shuffle(&mut all);
        }
        // Long enough for a few cycles.
        let lasts_ms = if kind == Kind::FlipFlop { lasts_ms.max(80_000) } else { lasts_ms };
        (all, lasts_ms, amount)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use membership::member::Resources;

    use super::*;
    use crate::kernel::rng::Stream;
    use crate::run::faults::KINDS;

    #[test]
    fn every_kind_can_be_drawn_for_any_cluster() {
        let host = |n: usize| HostSpec {
            name: format!("h{n}"),
            zone: format!("z{}", n % 3),
            labels: BTreeMap::new(),
            capacity: Resources::default(),
        };
        let mut rng = SimRng::new(1, Stream::Faults);
        for count in [1, 2, 3, 9] {
            let hosts: Vec<HostSpec> = (0..count).map(host).collect();
            let domains = FailureDomains::of(hosts.iter());
            for kind in KINDS {
                let fault = Fault::draw(kind, &domains, &mut rng);
                assert!(fault.hosts.iter().all(|host| (*host as usize) < count), "{fault:?}");
            }
        }
        let nine: Vec<HostSpec> = (0..9).map(host).collect();
        let zone = Fault::draw(Kind::ZoneLoss, &FailureDomains::of(nine.iter()), &mut rng);
        assert_eq!(zone.hosts.len(), 3);
    }
}
