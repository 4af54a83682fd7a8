//! Injects the fault of a step.

use std::collections::BTreeSet;

use super::action::Action;
use crate::kernel::rng::SimRng;
use crate::kernel::time::Span;
use crate::models::disk::DiskBehavior;
use crate::models::engine::EngineBehavior;
use crate::models::links::{HostIx, NetPartition, Quality, Scope};
use crate::run::faults::follow_up::{BootDisk, FollowUp, clone_node, install_release};
use crate::world::World;

/// Applies the action to these hosts. Returns an undo action for each part that can end independently.
pub(super) fn inject(
    action: &Action,
    hosts: &[HostIx],
    to: &[HostIx],
    world: &mut World,
    base: Quality,
    rng: &mut SimRng,
) -> Vec<FollowUp> {
    match action {
        Action::Partition => {
            let group = |host: &crate::world::host::Host| u8::from(hosts.contains(&host.ix));
            let partition = NetPartition::Groups(world.hosts.iter().map(group).collect());
            vec![add_partition(world, partition)]
        }
        Action::Bridge => vec![add_partition(world, NetPartition::Between(set(hosts), set(to)))],
        Action::OneWay => {
            vec![add_partition(world, NetPartition::OneWay { from: set(hosts), to: set(to) })]
        }
        Action::Link(quality) => {
            let pairs = hosts.iter().flat_map(|a| to.iter().map(move |b| (*a, *b)));
            let links = pairs.filter(|(a, b)| a != b);
            links
                .map(|(a, b)| FollowUp::HealLinks(world.degrade(Scope::Link(a, b), *quality)))
                .collect()
        }
        Action::Clone => clone(hosts, to, world).into_iter().collect(),
        Action::Network(quality) if hosts.is_empty() => {
            world.links.set_base(*quality);
            vec![FollowUp::Network(base)]
        }
        _ => hosts.iter().filter_map(|host| inject_on_host(action, *host, world, rng)).collect(),
    }
}

/// Makes one host a clone of another. A node has at most one clone at a time.
fn clone(of: &[HostIx], copy: &[HostIx], world: &mut World) -> Option<FollowUp> {
    let (of, copy) = (*of.first()?, *copy.iter().find(|copy| !of.contains(copy))?);
    clone_node(world, of, copy)
}

fn set(hosts: &[HostIx]) -> BTreeSet<HostIx> {
    hosts.iter().copied().collect()
}

fn add_partition(world: &mut World, partition: NetPartition) -> FollowUp {
    FollowUp::HealLinks(world.partition(partition))
}

fn inject_on_host(
    action: &Action,
    host: HostIx,
    world: &mut World,
    rng: &mut SimRng,
) -> Option<FollowUp> {
    let undo = match action {
        Action::Crash { new_disk } => {
            world.power_off(host);
            let how = if *new_disk { BootDisk::EmptyDisk } else { BootDisk::SameDisk };
            FollowUp::PowerOn { host, how }
        }
        Action::Boot => {
            world.power_on(host);
            return None;
        }
        Action::Reboot => {
            world.power_off(host);
            world.power_on(host);
            return None;
        }
        Action::Shutdown => {
            world.shut_down(host, Span::secs(30));
            return None;
        }
        Action::RestartShoal => {
            world.restart_process(host, Span::secs(15));
            return None;
        }
        Action::KillShoal => {
            world.kill_process(host, None);
            return Some(FollowUp::StartShoal(host));
        }
        Action::StartShoal => {
            FollowUp::StartShoal(host).apply(world);
            return None;
        }
        Action::Freeze => {
            world.freeze(host, true);
            FollowUp::Thaw(host)
        }
        Action::Stall => {
            world.stall(host);
            FollowUp::Thaw(host)
        }
        Action::CpuLimit(share) => {
            world.limit_cpu(host, Some(*share));
            FollowUp::LiftCpuLimit(vec![host])
        }
        Action::Thaw => {
            world.freeze(host, false);
            return None;
        }
        Action::Slow(by) => {
            world.slow_down(host, *by);
            FollowUp::RestoreSpeed(host)
        }
        Action::Network(quality) => {
            world.links.set_host(host, Some(*quality));
            FollowUp::HostLinks(host)
        }
        Action::Clock { ms } => {
            world.shift_clock(host, *ms);
            FollowUp::Clock { host, by_ms: *ms }
        }
        Action::Garbage(share) => {
            world.set_garbling(host, *share);
            FollowUp::Garbage(host)
        }
        Action::Downgrade => {
            install_release(world, host, true);
            FollowUp::CurrentRelease(host)
        }
        Action::Upgrade => {
            install_release(world, host, false);
            return None;
        }
        Action::DiskFull => {
            disk(world, host, DiskBehavior { full: true, ..DiskBehavior::default() })
        }
        Action::DiskLies => {
            disk(world, host, DiskBehavior { lies: true, ..DiskBehavior::default() })
        }
        Action::SyncFails => {
            world.hosts[host.i()].disk.sync_fails = true;
            return None;
        }
        Action::DiskSlow(max) => {
            let write = (Span::ms(200).min(*max), *max);
            disk(world, host, DiskBehavior { write, ..DiskBehavior::default() })
        }
        _ => return inject_engine(action, host, world, rng),
    };
    Some(undo)
}

fn disk(world: &mut World, host: HostIx, behavior: DiskBehavior) -> FollowUp {
    world.hosts[host.i()].disk.set_behavior(behavior);
    FollowUp::Disk(host)
}

fn inject_engine(
    action: &Action,
    host: HostIx,
    world: &mut World,
    rng: &mut SimRng,
) -> Option<FollowUp> {
    if !world.hosts[host.i()].powered {
        return None;
    }
    match action {
        Action::EngineHang => world.with_engine(host, |engine, _, out| engine.hang(out)),
        Action::EngineRestart { containers } => {
            world.with_engine(host, |engine, rng, out| engine.stop(*containers, rng, out));
        }
        Action::EngineSlow { start, fails } => {
            return behavior(world, host, |behavior| {
                behavior.start = start.unwrap_or(behavior.start);
                behavior.start_fails = *fails;
            });
        }
        Action::SlowPull(max) => {
            let start = world.hosts[host.i()].engine.behavior.start;
            let start = (start.0.min(*max), *max);
            return behavior(world, host, |behavior| behavior.start = start);
        }
        Action::CrashLoop => return behavior(world, host, |behavior| behavior.all_crash = true),
        Action::ContainerDies { service } => {
            let container = one_container(world, host, service.as_deref(), rng)?;
            world.with_engine(host, |engine, rng, out| engine.kill(&container, rng, out));
            return None;
        }
        Action::ContainerRemoved { service } => {
            let container = one_container(world, host, service.as_deref(), rng)?;
            world.with_engine(host, |engine, rng, out| {
                engine.remove_externally(&container, rng, out);
            });
            return None;
        }
        _ => return None,
    }
    Some(FollowUp::Engine(host))
}

/// Changes the engine's behaviour and returns the action that restores it.
fn behavior(
    world: &mut World,
    host: HostIx,
    change: impl FnOnce(&mut EngineBehavior),
) -> Option<FollowUp> {
    let behavior = &mut world.hosts[host.i()].engine.behavior;
    let before = *behavior;
    change(behavior);
    Some(FollowUp::RestoreEngine(host, before))
}

fn one_container(
    world: &World,
    host: HostIx,
    service: Option<&str>,
    rng: &mut SimRng,
) -> Option<String> {
    let running = world.hosts[host.i()]
        .engine
        .running()
        .filter(|container| service.is_none_or(|name| container.service_name == name));
    let ids: Vec<&str> = running.map(|container| container.id.as_str()).collect();
    rng.pick(&ids).map(|id| (*id).to_owned())
}
