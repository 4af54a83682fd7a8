//! Fault injection. Each kind makes a small change to the world and returns its follow-up events.

use super::follow_up::{BootDisk, FollowUp, clone_node};
use super::{Fault, Kind};
use crate::kernel::time::Span;
use crate::models::disk::DiskBehavior;
use crate::models::engine::EngineBehavior;
use crate::models::links::{HostIx, NetPartition, Quality, Scope};
use crate::world::World;

/// Follow-up events with their delays.
pub(super) type FollowUps = Vec<(Span, FollowUp)>;

impl Fault {
    /// Injects the fault. Returns `None` if it has no target: the host is already off, runs no container, or does not
    /// exist.
    pub fn inject(&self, world: &mut World) -> Option<FollowUps> {
        let exists = |host: &u32| (*host as usize) < world.hosts.len();
        let known = self.hosts.iter().filter(|host| exists(host));
        let hosts: Vec<HostIx> =
            known.map(|host| HostIx(*host)).filter(|host| !world.hosts[host.i()].spare).collect();
        let cluster_wide = matches!(
            self.kind,
            Kind::PowerLoss | Kind::Loss | Kind::Reorder | Kind::Duplicate | Kind::JoinStorm
        );
        if hosts.is_empty() && !cluster_wide {
            return None;
        }
        world.log(format_args!("fault {} {hosts:?}", self.kind));
        match self.kind {
            Kind::Crash
            | Kind::CrashWithDisk
            | Kind::PowerLoss
            | Kind::CrashStorm
            | Kind::RackLoss
            | Kind::ZoneLoss
            | Kind::Churn => self.inject_power(hosts, world),
            Kind::Shutdown => {
                let down = hosts.iter().filter(|host| world.shut_down(**host, self.duration()));
                (down.count() > 0).then(Vec::new)
            }
            Kind::RestartShoal => {
                world.restart_process(*hosts.first()?, self.duration()).then(Vec::new)
            }
            Kind::KillShoal
            | Kind::Freeze
            | Kind::Stall
            | Kind::CpuLimit
            | Kind::SlowLoop
            | Kind::ClockOff
            | Kind::ClockJump
            | Kind::JoinStorm
            | Kind::RollingUpgrade => self.inject_process(hosts, world),
            Kind::EngineHang
            | Kind::EngineRestart
            | Kind::ContainerDies
            | Kind::ContainerRemoved
            | Kind::EngineSlow
            | Kind::CrashLoop
            | Kind::SlowPull => self.inject_engine(*hosts.first()?, world),
            Kind::EngineLag => {
                let lag = Span::ms(self.number());
                for host in &hosts {
                    world.with_engine(*host, |engine, _, out| engine.set_lag(lag, out));
                }
                Some(
                    hosts
                        .iter()
                        .map(|host| (self.duration(), FollowUp::EndEngineLag(*host)))
                        .collect(),
                )
            }
            Kind::DiskFull
            | Kind::DiskSlow
            | Kind::DiskLies
            | Kind::SyncFails
            | Kind::TornWrite
            | Kind::RestoredDisk
            | Kind::ClonedNode => self.inject_disk(&hosts, world),
            Kind::AddressChange | Kind::MappingLoss | Kind::RelayRefusal => {
                self.inject_nat(hosts, world)
            }
            _ => self.inject_partition(&hosts, world),
        }
    }

    fn duration(&self) -> Span {
        Span::ms(self.lasts_ms)
    }

    /// Returns the amount as an unsigned number.
    fn number(&self) -> u64 {
        u64::try_from(self.amount).unwrap_or(0)
    }

    fn per_mille(&self) -> u32 {
        u32::try_from(self.amount).unwrap_or(0).min(1000)
    }

    fn inject_power(&self, hosts: Vec<HostIx>, world: &mut World) -> Option<FollowUps> {
        let duration = self.duration();
        let interval = Span::ms(self.number());
        match self.kind {
            Kind::PowerLoss => {
                // All hosts fail at once. Each takes its own time to boot.
                for host in world.hosts.iter().map(|host| host.ix).collect::<Vec<_>>() {
                    if world.hosts[host.i()].powered {
                        world.power_off(host);
                        world.power_on(host);
                    }
                }
                Some(Vec::new())
            }
            Kind::CrashStorm => {
                let storm = hosts.into_iter().enumerate().map(|(n, host)| {
                    (Span(interval.0 * n as u64), FollowUp::PowerFails { host, back: duration })
                });
                Some(storm.collect())
            }
            Kind::Churn => {
                let left = duration.0.checked_div(interval.0).unwrap_or(0).min(10_000);
                Some(vec![(Span::ZERO, FollowUp::Churn { hosts, interval, left })])
            }
            Kind::RackLoss | Kind::ZoneLoss => {
                let mut later = Vec::new();
                for host in hosts {
                    if world.may_lose_power(host) {
                        world.power_off(host);
                        later.push((duration, FollowUp::PowerOn { host, how: BootDisk::SameDisk }));
                    }
                }
                (!later.is_empty()).then_some(later)
            }
            _ => {
                let host = *hosts.first()?;
                if !world.may_lose_power(host) {
                    return None;
                }
                world.power_off(host);
                let empty = self.kind == Kind::CrashWithDisk;
                let how = if empty { BootDisk::EmptyDisk } else { BootDisk::SameDisk };
                Some(vec![(duration, FollowUp::PowerOn { host, how })])
            }
        }
    }

    fn inject_process(&self, hosts: Vec<HostIx>, world: &mut World) -> Option<FollowUps> {
        let duration = self.duration();
        match self.kind {
            Kind::JoinStorm => {
                let spare: Vec<HostIx> =
                    world.hosts.iter().filter(|host| host.spare).map(|host| host.ix).collect();
                spare.iter().for_each(|host| world.join(*host));
                (!spare.is_empty()).then(Vec::new)
            }
            Kind::RollingUpgrade => {
                let interval = Span::ms(self.number());
                // Down to the older release and up again.
                let steps = hosts.iter().map(|host| (*host, true));
                let steps = steps.chain(hosts.iter().map(|host| (*host, false))).collect();
                Some(vec![(Span::ZERO, FollowUp::Upgrade { steps, interval })])
            }
            Kind::KillShoal => {
                let host = *hosts.first()?;
                world.hosts[host.i()].process.as_ref()?;
                world.kill_process(host, Some(duration));
                Some(Vec::new())
            }
            Kind::Freeze | Kind::Stall => {
                let host = *hosts.first()?;
                if !world.hosts[host.i()].is_active() {
                    return None;
                }
                match self.kind {
                    Kind::Stall => world.stall(host),
                    _ => world.freeze(host, true),
                }
                Some(vec![(duration, FollowUp::Thaw(host))])
            }
            Kind::CpuLimit => {
                hosts.iter().for_each(|host| world.limit_cpu(*host, Some(self.per_mille())));
                Some(vec![(duration, FollowUp::LiftCpuLimit(hosts))])
            }
            Kind::SlowLoop => {
                let host = *hosts.first()?;
                world.slow_down(host, Span::us(self.number()));
                Some(vec![(duration, FollowUp::RestoreSpeed(host))])
            }
            _ => {
                let host = *hosts.first()?;
                world.shift_clock(host, self.amount);
                Some(vec![(duration, FollowUp::Clock { host, by_ms: self.amount })])
            }
        }
    }

    fn inject_engine(&self, host: HostIx, world: &mut World) -> Option<FollowUps> {
        let usual = world.engine;
        let target = &mut world.hosts[host.i()];
        if !target.powered {
            return None;
        }
        let running = target.engine.running().count();
        let chosen = (self.number() as usize).checked_rem(running);
        let running = target.engine.running();
        let container = chosen.and_then(|n| running.map(|c| c.id.clone()).nth(n));
        let duration = self.duration();
        let behavior = target.engine.behavior;
        let degraded = match self.kind {
            Kind::EngineHang => {
                world.with_engine(host, |engine, _, out| engine.hang(out));
                return Some(vec![(duration, FollowUp::Engine(host))]);
            }
            Kind::EngineRestart => {
                let containers_too = self.amount == 1;
                world.with_engine(host, |engine, rng, out| engine.stop(containers_too, rng, out));
                return Some(vec![(duration, FollowUp::Engine(host))]);
            }
            Kind::ContainerDies => {
                let container = container?;
                world.with_engine(host, |engine, rng, out| engine.kill(&container, rng, out));
                return Some(Vec::new());
            }
            Kind::ContainerRemoved => {
                let container = container?;
                world.with_engine(host, |engine, rng, out| {
                    engine.remove_externally(&container, rng, out)
                });
                return Some(Vec::new());
            }
            Kind::EngineSlow => {
                let slower = |(low, high): (Span, Span)| {
                    let times = self.number().clamp(1, 60);
                    (Span(low.0 * times), Span(high.0 * times))
                };
                // Relative to the baseline, so that concurrent faults do not multiply.
                EngineBehavior { start: slower(usual.start), stop: slower(usual.stop), ..behavior }
            }
            Kind::CrashLoop => EngineBehavior { all_crash: true, ..behavior },
            _ => EngineBehavior { start: (behavior.start.0, Span::ms(self.number())), ..behavior },
        };
        world.hosts[host.i()].engine.behavior = degraded;
        Some(vec![(duration, FollowUp::ResetEngine(host))])
    }

    fn inject_disk(&self, hosts: &[HostIx], world: &mut World) -> Option<FollowUps> {
        let host = *hosts.first()?;
        let duration = self.duration();
        let behavior = DiskBehavior::default();
        let behavior = match self.kind {
            Kind::DiskFull => DiskBehavior { full: true, ..behavior },
            Kind::DiskSlow => {
                let slowest = Span::ms(self.number().max(200));
                DiskBehavior { write: (Span::ms(200), slowest), ..behavior }
            }
            Kind::DiskLies => {
                world.hosts[host.i()].disk.set_behavior(DiskBehavior { lies: true, ..behavior });
                let back = Span::secs(2);
                return Some(vec![(duration, FollowUp::PowerFails { host, back })]);
            }
            Kind::SyncFails => {
                world.hosts[host.i()].disk.sync_fails = true;
                let back = Span::secs(2);
                return Some(vec![(duration, FollowUp::PowerFails { host, back })]);
            }
            Kind::TornWrite => {
                world.hosts[host.i()].process.as_ref()?;
                world.hosts[host.i()].torn = Some((duration, self.amount == 1));
                return Some(Vec::new());
            }
            Kind::RestoredDisk => {
                let copy = Box::new(world.hosts[host.i()].disk.content().clone());
                return Some(vec![(duration, FollowUp::Restore { host, copy })]);
            }
            Kind::ClonedNode => {
                let copy = *hosts.get(1)?;
                return clone_node(world, host, copy).map(|end| vec![(duration, end)]);
            }
            _ => return None,
        };
        world.hosts[host.i()].disk.set_behavior(behavior);
        Some(vec![(duration, FollowUp::Disk(host))])
    }

    fn inject_nat(&self, hosts: Vec<HostIx>, world: &mut World) -> Option<FollowUps> {
        let site = world.paths.nat.site_of(*hosts.first()?);
        match self.kind {
            Kind::AddressChange => world.paths.nat.change_address(site?),
            Kind::MappingLoss => world.paths.nat.drop_mappings(site?),
            _ => {
                hosts.iter().for_each(|host| world.set_relaying(*host, false));
                return Some(vec![(self.duration(), FollowUp::ResumeRelaying(hosts))]);
            }
        }
        Some(Vec::new())
    }

    fn inject_partition(&self, hosts: &[HostIx], world: &mut World) -> Option<FollowUps> {
        let duration = self.duration();
        let all_hosts = || world.hosts.iter().map(|host| host.ix);
        let first = hosts.first().copied();
        let group =
            || NetPartition::Groups(all_hosts().map(|h| u8::from(hosts.contains(&h))).collect());
        let partition = match self.kind {
            Kind::Halves | Kind::Minority => group(),
            Kind::OneWay => {
                let one = first.into_iter().collect();
                let others = all_hosts().filter(|other| Some(*other) != first).collect();
                if self.amount == 0 {
                    NetPartition::OneWay { from: one, to: others }
                } else {
                    NetPartition::OneWay { from: others, to: one }
                }
            }
            Kind::Bridge => {
                let others = all_hosts().filter(|other| !hosts.contains(other)).collect();
                NetPartition::Between(hosts.iter().skip(1).copied().collect(), others)
            }
            Kind::FlipFlop => {
                let every = Span::ms(self.number().max(1_000));
                let left = duration.0.div_ceil(every.0);
                return Some(vec![(
                    Span::ZERO,
                    FollowUp::Flip { partition: group(), id: None, every, left },
                )]);
            }
            _ => return self.inject_degradation(hosts, world),
        };
        let id = world.partition(partition);
        Some(vec![(duration, FollowUp::HealLinks(id))])
    }

    fn inject_degradation(&self, hosts: &[HostIx], world: &mut World) -> Option<FollowUps> {
        let mild = Quality { delay: (Span::ZERO, Span::ZERO), ..Quality::default() };
        let late = Quality { delay: (Span::ms(1), Span::ms(self.number())), ..mild };
        let lossy = Quality { loss: self.per_mille(), ..mild };
        let link = || Some(Scope::Link(*hosts.first()?, *hosts.get(1)?));
        let host = || Some(Scope::Host(*hosts.first()?));
        let (scope, quality) = match self.kind {
            Kind::Loss => (Scope::All, lossy),
            Kind::HostLoss => (host()?, lossy),
            Kind::LinkLoss => (link()?, lossy),
            Kind::LinkDelay => (link()?, late),
            Kind::HostDelay => (host()?, late),
            Kind::Reorder => (Scope::All, Quality { reordered: self.per_mille(), ..mild }),
            Kind::Duplicate => (Scope::All, Quality { duplicated: self.per_mille(), ..mild }),
            _ => return None,
        };
        let id = world.degrade(scope, quality);
        Some(vec![(self.duration(), FollowUp::HealLinks(id))])
    }
}
