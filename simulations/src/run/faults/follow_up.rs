//! Follow-up events of a fault: its end, or its next phase.

use super::inject::FollowUps;
use crate::kernel::time::Span;
use crate::models::disk::{Content, DiskBehavior};
use crate::models::engine::EngineBehavior;
use crate::models::links::{HostIx, LinkFaultId, NetPartition, Quality};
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
    StartShoal(HostIx),
    Thaw(HostIx),
    RestoreSpeed(HostIx),
    LiftCpuLimit(Vec<HostIx>),
    ResumeRelaying(Vec<HostIx>),
    /// A partition or link degradation ends.
    HealLinks(LinkFaultId),
    /// Restores the baseline network quality.
    Network(Quality),
    HostLinks(HostIx),
    Garbage(HostIx),
    Engine(HostIx),
    ResetEngine(HostIx),
    EndEngineLag(HostIx),
    /// Restores the engine's previous behaviour.
    RestoreEngine(HostIx, EngineBehavior),
    CurrentRelease(HostIx),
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
pub const OPERATOR_DELAY: Span = Span::secs(2);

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
            Self::ResumeRelaying(hosts) => {
                hosts.iter().for_each(|host| world.set_relaying(*host, true))
            }
            Self::HealLinks(id) => world.remove_link_fault(id),
            Self::StartShoal(host) => {
                let machine = &world.hosts[host.i()];
                if machine.powered && machine.process.is_none() && !machine.left {
                    world.start_process(host);
                }
            }
            Self::Network(quality) => world.links.set_base(quality),
            Self::HostLinks(host) => world.links.set_host(host, None),
            Self::RestoreEngine(host, behavior) => world.hosts[host.i()].engine.behavior = behavior,
            Self::Garbage(host) => world.set_garbling(host, 0),
            Self::CurrentRelease(host) => install_release(world, host, false),
            Self::Engine(host) => {
                if world.hosts[host.i()].powered {
                    world.with_engine(host, |engine, rng, out| engine.recover(rng, out));
                }
            }
            Self::ResetEngine(host) => {
                let behavior = &mut world.hosts[host.i()].engine.behavior;
                *behavior = EngineBehavior { lag: behavior.lag, ..world.engine };
            }
            Self::EndEngineLag(host) => world.hosts[host.i()].engine.behavior.lag = Span::ZERO,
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
                install_release(world, host, older);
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

/// Restarts shoal as an older release or as the current one.
pub fn install_release(world: &mut World, host: HostIx, older: bool) {
    world.hosts[host.i()].older = older;
    if world.hosts[host.i()].process.is_some() {
        world.kill_process(host, Some(OPERATOR_DELAY));
    }
}

/// Gives `copy` the disk of `original` if both are usable, and returns the end of this fault.
pub fn clone_node(world: &mut World, original: HostIx, copy: HostIx) -> Option<FollowUp> {
    // Only one clone of a disk at a time.
    let usable = |ix: HostIx| {
        let host = &world.hosts[ix.i()];
        host.powered && !host.disk.damaged && world.clone_of(ix).is_none()
    };
    if !usable(original) || !usable(copy) {
        return None;
    }
    world.clone_node(original, copy);
    Some(FollowUp::Unclone(copy))
}
