//! Follow-up events of a fault: its end, or its next phase.

use super::inject::FollowUps;
use crate::kernel::time::Span;
use crate::models::disk::{Content, DiskBehavior};
use crate::models::links::{HostIx, LinkFaultId, NetPartition};
use crate::world::World;

/// The state in which a host comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootDisk {
    SameDisk,
    /// As another node: the key was on the disk.
    EmptyDisk,
}

#[derive(Clone, Debug)]
pub enum FollowUp {
    PowerOn {
        host: HostIx,
        how: BootDisk,
    },
    PowerFails {
        host: HostIx,
        back: Span,
    },
    Thaw(HostIx),
    RestoreSpeed(HostIx),
    LiftCpuLimit(Vec<HostIx>),
    /// A partition or link degradation ends.
    HealLinks(LinkFaultId),
    Engine(HostIx),
    ResetEngine(HostIx),
    Disk(HostIx),
    Clock {
        host: HostIx,
        by_ms: i64,
    },
    /// The disk is replaced with an old copy.
    Restore {
        host: HostIx,
        copy: Box<Content>,
    },
    /// The operator notices that a host is a clone and gives it an empty disk.
    Unclone(HostIx),
    Flip {
        partition: NetPartition,
        id: Option<LinkFaultId>,
        every: Span,
        left: u64,
    },
    /// The next of these hosts restarts with an older release (`true`) or the current one.
    Upgrade {
        steps: Vec<(HostIx, bool)>,
        interval: Span,
    },
    Churn {
        hosts: Vec<HostIx>,
        interval: Span,
        left: u64,
    },
}

/// How long an operator takes to restore a disk or install a release.
const OPERATOR_DELAY: Span = Span::secs(2);

impl FollowUp {
    /// Applies the event and returns its own follow-ups.
    pub fn apply(self, world: &mut World) -> FollowUps {
        match self {
            Self::PowerOn { host, how } => {
                if how == BootDisk::EmptyDisk && !world.hosts[host.i()].powered {
                    world.replace_disk(host);
                }
                world.power_on(host);
            }
            Self::PowerFails { host, back } => {
                if !world.may_lose_power(host) {
                    world.hosts[host.i()].disk.set_behavior(DiskBehavior::default());
                    return Vec::new();
                }
                world.power_off(host);
                world.hosts[host.i()].disk.set_behavior(DiskBehavior::default());
                return vec![(back, Self::PowerOn { host, how: BootDisk::SameDisk })];
            }
            Self::Thaw(host) => world.freeze(host, false),
            Self::RestoreSpeed(host) => world.slow_down(host, Span::ZERO),
            Self::LiftCpuLimit(hosts) => hosts.iter().for_each(|host| world.limit_cpu(*host, None)),
            Self::HealLinks(id) => world.remove_link_fault(id),
            Self::Engine(host) => {
                if world.hosts[host.i()].powered {
                    world.with_engine(host, |engine, rng, out| engine.recover(rng, out));
                }
            }
            Self::ResetEngine(host) => world.hosts[host.i()].engine.behavior = world.engine,
            Self::Disk(host) => world.hosts[host.i()].disk.set_behavior(DiskBehavior::default()),
            Self::Clock { host, by_ms } => world.shift_clock(host, -by_ms),
            Self::Restore { host, copy } => {
                if !world.may_lose_power(host) {
                    return Vec::new();
                }
                world.power_off(host);
                world.restore_disk(host, *copy);
                return vec![(OPERATOR_DELAY, Self::PowerOn { host, how: BootDisk::SameDisk })];
            }
            Self::Unclone(host) => world.unclone(host),
            Self::Flip { partition, id: Some(id), every, left } => {
                world.remove_link_fault(id);
                if left > 0 {
                    return vec![(every, Self::Flip { partition, id: None, every, left })];
                }
            }
            Self::Flip { partition, id: None, every, left } => {
                let id = Some(world.partition(partition.clone()));
                return vec![(
                    every,
                    Self::Flip { partition, id, every, left: left.saturating_sub(2) },
                )];
            }
            Self::Upgrade { mut steps, interval } => {
                if steps.is_empty() {
                    return Vec::new();
                }
                let (host, older) = steps.remove(0);
                world.hosts[host.i()].older = older;
                if world.hosts[host.i()].process.is_some() {
                    world.kill_process(host, Some(OPERATOR_DELAY));
                }
                return vec![(interval, Self::Upgrade { steps, interval })];
            }
            Self::Churn { hosts, interval, left } => return churn(hosts, interval, left, world),
        }
        Vec::new()
    }
}

fn churn(hosts: Vec<HostIx>, interval: Span, left: u64, world: &mut World) -> FollowUps {
    let Some(left) = left.checked_sub(1) else { return Vec::new() };
    let next = Span(interval.0 / 2 + world.rngs.hosts.below(interval.0.max(1)));
    let down = Span(interval.0 / 2 + world.rngs.hosts.below(2 * interval.0.max(1)));
    let mut later = Vec::new();
    if let Some(host) = world.rngs.hosts.pick(&hosts).copied()
        && world.may_lose_power(host)
    {
        world.power_off(host);
        later.push((down, FollowUp::PowerOn { host, how: BootDisk::SameDisk }));
    }
    later.push((next, FollowUp::Churn { hosts, interval, left }));
    later
}
