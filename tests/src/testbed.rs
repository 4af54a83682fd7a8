//! The testbed: hosts connected by a switch, and the faults that can be injected into them.
//!
//! All of a testbed's resources are reachable from three things that carry its unique name: a cgroup (its processes,
//! and through them its namespaces, interfaces, mounts and loop devices), a state directory (its files), and `bed.json`
//! in that directory. The last is rewritten after every change, so that another process can reopen or remove the
//! testbed.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::cgroup::Cgroup;
use crate::guard::Guard;
use crate::host::{Host, Power};
use crate::options::Options;
use crate::process::Process;
use crate::removal;
use crate::shoal::{self, Shoal};
use crate::state::{TestbedState, directory_named, make_directory, name_of, subnet_of};
use crate::switch::Switch;
use crate::{image, prerequisites};

/// Limited by the switch's address range.
const MAX_HOSTS: usize = 100;
/// Number of engines started concurrently. They share the CPUs, and each has a startup timeout.
const BOOT_CONCURRENCY: usize = 10;

/// Real Docker hosts on this machine.
///
/// Dropping a testbed without calling [`Testbed::done`] means that the test failed: the logs are saved and printed
/// before the testbed is removed.
#[derive(Debug)]
pub struct Testbed {
    pub(crate) state: TestbedState,
    guard: Option<Guard>,
    finished: bool,
}

impl Testbed {
    /// Starts `hosts` hosts, each with its own engine.
    pub fn up(hosts: usize) -> Result<Testbed> {
        Testbed::with(Options::hosts(hosts))
    }

    /// Starts a testbed, after removing any that dead processes left behind.
    pub fn with(options: Options) -> Result<Testbed> {
        prerequisites::check()?;
        ensure!(
            (1..=MAX_HOSTS).contains(&options.hosts),
            "a testbed has 1 to {MAX_HOSTS} hosts, not {}",
            options.hosts
        );
        // From here on, dropping the testbed cleans up a partial setup.
        let mut bed = Testbed::without_hosts(options.name.as_deref())?;
        bed.make(&options)?;
        Ok(bed)
    }

    /// Creates only the directory, the state file and the guard. A testbed with a name is persistent, and has no guard.
    pub(crate) fn without_hosts(name: Option<&str>) -> Result<Testbed> {
        removal::sweep()?;
        let directory = make_directory(name)?;
        let persistent = name.is_some();
        let state = TestbedState {
            name: name_of(&directory)?,
            owner: if persistent { None } else { Some(Process::current()?) },
            group: Cgroup::named(&format!("shoal-{}", name_of(&directory)?))?,
            directory,
            switch: None,
            hosts: Vec::new(),
        };
        state.save()?;
        let guard = if persistent { None } else { Some(Guard::start(&state.directory)?) };
        Ok(Testbed { state, guard, finished: false })
    }

    /// Creates a testbed whose hosts form one shoal cluster.
    pub fn cluster(hosts: usize) -> Result<Testbed> {
        Testbed::cluster_with(Options::hosts(hosts))
    }

    /// Like [`Testbed::cluster`], with options.
    pub fn cluster_with(options: Options) -> Result<Testbed> {
        let mut bed = Testbed::with(options)?;
        bed.shoal_up_all()?;
        Ok(bed)
    }

    /// Reopens a persistent testbed.
    pub fn open(name: &str) -> Result<Testbed> {
        let directory = directory_named(name);
        let state = TestbedState::load(&directory)
            .with_context(|| format!("no testbed named {name}: create one with `testbed up`"))?;
        Ok(Testbed { state, guard: None, finished: true })
    }

    fn make(&mut self, options: &Options) -> Result<()> {
        let state = &mut self.state;
        let subnet = subnet_of(&state.name);
        let mut switch = Switch::make(&state.group, &state.directory, subnet, options.public)?;
        if options.private_network {
            switch.add_private_network()?;
        }
        switch.families = options.families;
        for site in &options.sites {
            switch.add_site(&state.group, &state.directory, site)?;
        }
        let binary = options.shoal.clone().or_else(shoal::find_binary);
        // Hosts run the binary from a different working directory.
        let binary = binary.map(std::path::absolute).transpose()?;
        for index in 0..options.hosts {
            let shoal = Shoal {
                binary: binary.clone(),
                zone: options.zones.get(index).cloned(),
                profile: options.profile.clone(),
                flags: options.flags.clone(),
                env: options.env.clone(),
                ..Shoal::default()
            };
            state.hosts.push(Host::new(
                index,
                &state.group,
                &state.directory,
                switch.address(index),
                options,
                shoal,
            )?);
        }
        state.switch = Some(switch);
        state.save()?;
        let tarball = image::make_tarball(&state.directory)?;
        let archive = image::make_archive(&state.directory, &tarball)?;
        let switch = state.switch()?.clone();
        for hosts in state.hosts.chunks_mut(BOOT_CONCURRENCY) {
            on_all(hosts, |host| {
                host.boot(&switch)?;
                image::load(&host.engine(), &archive)
            })?;
        }
        self.save()
    }

    /// Returns the testbed's unique name.
    pub fn name(&self) -> &str {
        &self.state.name
    }

    /// Returns the state directory.
    pub fn directory(&self) -> &Path {
        &self.state.directory
    }

    /// All hosts, by index.
    pub fn hosts(&self) -> &[Host] {
        &self.state.hosts
    }

    /// Returns host `h<index>`. Panics if there is no such host.
    pub fn host(&self, index: usize) -> &Host {
        &self.state.hosts[index]
    }

    /// Like [`Testbed::host`], but mutable.
    pub fn host_mut(&mut self, index: usize) -> &mut Host {
        &mut self.state.hosts[index]
    }

    /// Returns a host's address on `eth1`. Requires [`Options::private_network`].
    pub fn private_address(&self, index: usize) -> Result<String> {
        self.state.switch()?.private_address(index).context("the testbed has no private network")
    }

    /// Returns the address that a host has if [`Options::families`] includes IPv6.
    pub fn ipv6_address(&self, index: usize) -> Result<String> {
        Ok(self.state.switch()?.ipv6_address(index))
    }

    /// Returns the hosts that are powered on and not frozen.
    pub fn running_hosts(&self) -> Vec<usize> {
        self.hosts().iter().filter(|host| host.power() == Power::On).map(Host::index).collect()
    }

    /// Crashes a host. Its peers get no notification. Unsynced writes are lost only with [`Options::power_cuts`].
    pub fn crash(&mut self, index: usize) -> Result<()> {
        let switch = self.state.switch()?.clone();
        self.try_host_mut(index)?.crash(&switch)?;
        self.save()
    }

    /// Crashes several hosts, as simultaneously as possible.
    pub fn crash_together(&mut self, indices: &[usize]) -> Result<()> {
        let switch = self.state.switch()?.clone();
        for &index in indices {
            self.try_host_mut(index)?;
        }
        for &index in indices {
            switch.link_down(index)?;
        }
        let hosts = self.state.hosts.iter_mut().filter(|host| indices.contains(&host.index()));
        on_all(hosts, |host| host.crash(&switch))?;
        self.save()
    }

    /// Boots a crashed host with its disks intact. Like an init system, starts the engine, and shoal if it ran there
    /// before.
    pub fn restart(&mut self, index: usize) -> Result<()> {
        self.boot(index)?;
        if self.host(index).shoal.is_enabled() {
            self.try_host_mut(index)?.start_shoal()?;
        }
        self.save()
    }

    /// Like [`Testbed::restart`], for several hosts concurrently.
    pub fn restart_together(&mut self, indices: &[usize]) -> Result<()> {
        let switch = self.state.switch()?.clone();
        for &index in indices {
            self.try_host_mut(index)?;
        }
        let hosts = self.state.hosts.iter_mut().filter(|host| indices.contains(&host.index()));
        let started = on_all(hosts, |host| {
            host.boot(&switch)?;
            if host.shoal.is_enabled() { host.start_shoal() } else { Ok(()) }
        });
        self.save()?;
        started
    }

    /// Assigns a crashed host a new address, effective from its next boot.
    pub fn readdress(&mut self, index: usize) -> Result<()> {
        let address = self.state.switch()?.other_address(index);
        self.try_host_mut(index)?.move_to(address)?;
        self.save()
    }

    /// Makes the router in front of a host forget its mappings, as in a reboot that takes no time.
    pub fn reboot_router(&self, index: usize) -> Result<()> {
        self.state.switch()?.reboot_router(index)
    }

    /// Gives the router in front of a host another public address. The host is not notified.
    pub fn readdress_router(&mut self, index: usize) -> Result<()> {
        self.state.switch_mut()?.readdress_router(index)?;
        self.save()
    }

    /// Boots a crashed host and its engine without starting shoal.
    pub fn boot(&mut self, index: usize) -> Result<()> {
        let switch = self.state.switch()?.clone();
        let booted = self.try_host_mut(index)?.boot(&switch);
        self.save()?;
        booted
    }

    /// Stops everything on a host (SIGSTOP), containers included.
    pub fn freeze(&mut self, index: usize) -> Result<()> {
        self.try_host_mut(index)?.freeze()?;
        self.save()
    }

    /// Freezes a host for `duration`, then resumes it. The sleep is deliberate: the duration is under test.
    pub fn freeze_for(&mut self, index: usize, duration: Duration) -> Result<()> {
        self.freeze(index)?;
        std::thread::sleep(duration);
        self.thaw(index)
    }

    /// Resumes a frozen host.
    pub fn thaw(&mut self, index: usize) -> Result<()> {
        self.try_host_mut(index)?.thaw()?;
        self.save()
    }

    /// Atomically partitions the groups from each other in both directions. Hosts in no group can still reach all
    /// others.
    pub fn partition(&mut self, groups: &[&[usize]]) -> Result<()> {
        self.change_faults(|faults| {
            faults.partition(groups);
            Ok(())
        })
    }

    /// Drops packets from `from` to `to`. The reverse direction is unaffected.
    pub fn partition_one_way(&mut self, from: &[usize], to: &[usize]) -> Result<()> {
        self.change_faults(|faults| {
            faults.partition_one_way(from, to);
            Ok(())
        })
    }

    /// Drops `percent` percent of all packets between hosts.
    pub fn set_loss(&mut self, percent: u8) -> Result<()> {
        self.change_faults(|faults| faults.set_loss(percent))
    }

    /// Removes all partitions and packet loss.
    pub fn heal(&mut self) -> Result<()> {
        self.change_faults(|faults| {
            *faults = crate::rules::Faults::default();
            Ok(())
        })
    }

    /// Takes a host's link down. The host keeps running.
    pub fn unplug(&mut self, index: usize) -> Result<()> {
        self.try_host_mut(index)?;
        self.state.switch()?.link_down(index)
    }

    /// Brings a host's link back up.
    pub fn plug(&mut self, index: usize) -> Result<()> {
        self.try_host_mut(index)?;
        self.state.switch()?.link_up(index)
    }

    /// Returns the current network faults.
    pub fn faults(&self) -> Result<&crate::rules::Faults> {
        Ok(self.state.switch()?.faults())
    }

    /// Finishes a successful test: removes the testbed and checks for leftovers.
    pub fn done(mut self) -> Result<()> {
        self.finish()
    }

    /// Saves the state file. Only needed after changing a host of a persistent testbed directly.
    pub fn save(&self) -> Result<()> {
        self.state.save()
    }

    /// Keeps the testbed running after this process exits. Requires a named testbed.
    pub fn keep(mut self) -> Result<()> {
        ensure!(self.state.owner.is_none(), "an unnamed testbed cannot outlive its process");
        self.finished = true;
        self.save()
    }

    fn finish(&mut self) -> Result<()> {
        self.finished = true;
        removal::remove(&self.state)?;
        if let Some(guard) = self.guard.take() {
            guard.dismiss()?;
        }
        let left = removal::leftovers(&self.state);
        if !left.is_empty() {
            bail!("testbed {} was removed but left behind: {}", self.name(), left.join("; "));
        }
        Ok(())
    }

    fn change_faults(
        &mut self,
        change: impl FnOnce(&mut crate::rules::Faults) -> Result<()>,
    ) -> Result<()> {
        let switch = self.state.switch_mut()?;
        let mut faults = switch.faults().clone();
        change(&mut faults)?;
        switch.set_faults(faults)?;
        self.save()
    }

    fn try_host_mut(&mut self, index: usize) -> Result<&mut Host> {
        let hosts = self.state.hosts.len();
        self.state
            .hosts
            .get_mut(index)
            .with_context(|| format!("there is no h{index}: the testbed has h0 to h{}", hosts - 1))
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        if self.finished {
            return;
        }
        crate::logs::save_and_print(&self.state);
        if let Err(error) = self.finish() {
            crate::logs::print(&format!("removing the testbed failed: {error:#}"));
        }
    }
}

/// Runs `action` on all hosts concurrently, waits for all of them and returns the first error.
pub(crate) fn on_all<'a>(
    hosts: impl IntoIterator<Item = &'a mut Host>,
    action: impl Fn(&mut Host) -> Result<()> + Sync,
) -> Result<()> {
    let action = &action;
    std::thread::scope(|scope| {
        let started: Vec<_> = hosts
            .into_iter()
            .map(|host| {
                scope.spawn(move || {
                    let name = host.name();
                    action(host).with_context(|| name)
                })
            })
            .collect();
        let ended = started.into_iter().map(|thread| match thread.join() {
            Ok(result) => result,
            Err(panic) => std::panic::resume_unwind(panic),
        });
        ended.collect::<Vec<_>>().into_iter().collect()
    })
}
