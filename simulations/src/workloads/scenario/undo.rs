//! Actions that undo the fault of a step.

use crate::kernel::time::Span;
use crate::models::disk::DiskBehavior;
use crate::models::engine::EngineBehavior;
use crate::models::links::{HostIx, LinkFaultId, Quality};
use crate::world::World;

#[derive(Clone, Debug)]
pub(super) enum Undo {
    PowerOn {
        host: HostIx,
        new_disk: bool,
    },
    StartShoal(HostIx),
    Thaw(HostIx),
    RestoreSpeed(HostIx),
    LiftCpuLimit(HostIx),
    HealLinks(LinkFaultId),
    /// Restores the scenario's baseline network quality.
    Network(Quality),
    HostLinks(HostIx),
    Engine(HostIx),
    /// Restores the engine's previous behaviour.
    ResetEngine(HostIx, EngineBehavior),
    Disk(HostIx),
    Unclone(HostIx),
    Garbage(HostIx),
    Upgrade(HostIx),
    Clock {
        host: HostIx,
        ms: i64,
    },
}

impl Undo {
    pub(super) fn apply(&self, world: &mut World) {
        match self {
            Self::PowerOn { host, new_disk } => {
                if *new_disk && !world.hosts[host.i()].powered {
                    world.replace_disk(*host);
                }
                world.power_on(*host);
            }
            Self::StartShoal(host) => {
                let machine = &world.hosts[host.i()];
                if machine.powered && machine.process.is_none() && !machine.left {
                    world.start_process(*host);
                }
            }
            Self::Thaw(host) => world.freeze(*host, false),
            Self::RestoreSpeed(host) => world.slow_down(*host, Span::ZERO),
            Self::LiftCpuLimit(host) => world.limit_cpu(*host, None),
            Self::HealLinks(fault) => world.remove_link_fault(*fault),
            Self::Network(quality) => world.links.set_base(*quality),
            Self::HostLinks(host) => world.links.set_host(*host, None),
            Self::Engine(host) => {
                if world.hosts[host.i()].powered {
                    world.with_engine(*host, |engine, rng, out| engine.recover(rng, out));
                }
            }
            Self::ResetEngine(host, behavior) => world.hosts[host.i()].engine.behavior = *behavior,
            Self::Disk(host) => world.hosts[host.i()].disk.set_behavior(DiskBehavior::default()),
            Self::Garbage(host) => world.set_garbling(*host, 0),
            Self::Unclone(host) => world.unclone(*host),
            Self::Upgrade(host) => install_release(world, *host, false),
            Self::Clock { host, ms } => world.shift_clock(*host, -ms),
        }
    }
}

/// How long an operator takes to install a release or restore a disk.
pub(super) const OPERATOR_DELAY: Span = Span::secs(2);

/// Restarts shoal as an older release or as the current one.
pub(super) fn install_release(world: &mut World, host: HostIx, older: bool) {
    world.hosts[host.i()].older = older;
    if world.hosts[host.i()].process.is_some() {
        world.kill_process(host, Some(OPERATOR_DELAY));
    }
}
