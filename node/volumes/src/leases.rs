//! Ensures that containers write to the volumes of `fenced` services only while this node holds their leases.
//!
//! A separate process, the lease keeper ([`shoal_volume_sync::keeper_main`]), enforces this, so enforcement continues if the
//! daemon is killed or hangs. This module forwards the core's leases to it, and reports to the core which tasks are
//! frozen and which could not be.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command as Program;
use std::time::Duration;

use futures_util::future::BoxFuture;
use membership::time::Instant;
use shoal_engine::DockerClient;
use shoal_handle::CoreHandle;
use shoal_model::io::runtime::RuntimeEvent;
use shoal_model::io::volumes::Leases;
use shoal_replication::fencing::{WriteLease, write_leases};
use shoal_system::clock::Clocks;
use shoal_system::problems::Problems;
use shoal_system::task::spawn_blocking;
use shoal_volume_sync::{LeaseKeeperClient, frozen_containers};
use tokio::time::sleep;
use tracing::{error, info, warn};

use super::KEEPER;
use super::engine::Engine;
use super::fence::{Fence, NO_CGROUPS};
use super::thaw::ThawGuard;

/// Leases do not change during a partition, so the keeper is also polled. This replaces a keeper that has died.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval while a thaw waits for the check of its volume.
const THAW_INTERVAL: Duration = Duration::from_millis(20);
/// How long the engine may report a container without a cgroup as running. It learns of an exit with some delay.
const CGROUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Forwards the leases to the keeper until the core ends.
pub fn enforce_leases(
    fence: Fence,
    client: DockerClient,
    clocks: Clocks,
    core: CoreHandle,
    problems: Problems,
    data_dir: PathBuf,
) -> BoxFuture<'static, ()> {
    Box::pin(watch_leases(fence, Engine { client }, clocks, core, problems, data_dir))
}

async fn watch_leases(
    fence: Fence,
    engine: Engine,
    clocks: Clocks,
    core: CoreHandle,
    problems: Problems,
    data_dir: PathBuf,
) {
    let mut lease_changes = fence.leases.clone();
    let mut registrations = fence.containers.subscribe();
    // The keeper of an earlier process keeps its leases until the core knows all containers.
    if lease_changes.changed().await.is_err() {
        return;
    }
    let mut guard = ThawGuard::new(engine);
    let mut keeper = keeper_for(&data_dir);
    let _last = FlushOnDrop { fence: fence.clone(), clocks, data_dir: data_dir.clone() };
    let is_confined = shoal_volume_sync::ends_with_container();
    let mut frozen_tasks = BTreeSet::new();
    loop {
        let leases = fence.current_leases();
        let mut request = on_boot_clock(&leases, &clocks);
        guard.note_listed(frozen_containers(&data_dir));
        guard.restrict(&mut request, to_boot_clock(clocks.now().at, &clocks));
        let sent = spawn_blocking(move || (send_leases(&mut keeper, &request), keeper));
        let Ok((response, client)) = sent.await else { return };
        keeper = client;
        guard.note_frozen(&response.frozen);
        fence.enforced.send_replace(if response.is_enforced {
            leased_containers(&leases, clocks.now().at)
        } else {
            BTreeSet::new()
        });

        let frozen: BTreeSet<_> =
            response.frozen.iter().filter_map(|id| fence.task_of(id)).collect();
        if frozen != frozen_tasks {
            frozen
                .difference(&frozen_tasks)
                .for_each(|task| warn!(%task, "frozen for lack of a lease"));
            frozen_tasks.difference(&frozen).for_each(|task| info!(%task, "no longer frozen"));
            frozen_tasks.clone_from(&frozen);
            core.report(RuntimeEvent::Frozen(frozen)).await;
        }
        let mut texts = Vec::from_iter(response.problem);
        if is_confined && !leases.is_empty() {
            texts.push("containers of fenced services keep writing when shoal's container stops, and another host may write too: start shoal with -v /sys/fs/cgroup:/sys/fs/cgroup".to_owned());
        }
        problems.set("fencing", texts);

        let interval = if guard.is_checking() { THAW_INTERVAL } else { POLL_INTERVAL };
        tokio::select! {
            changed = lease_changes.changed() => if changed.is_err() { return },
            _ = registrations.changed(), if !leases.is_empty() => {}
            () = sleep(interval), if !leases.is_empty() => {}
        }
    }
}

#[derive(Default)]
struct KeeperResponse {
    /// Whether a keeper process supervises all containers of the request.
    is_enforced: bool,
    frozen: BTreeSet<String>,
    problem: Option<String>,
}

fn send_leases(keeper: &mut LeaseKeeperClient, leases: &[WriteLease]) -> KeeperResponse {
    if leases.is_empty() && !keeper.is_running() {
        // This thaws any container that a killed keeper has left frozen.
        keeper.freeze_all(&[]);
        return KeeperResponse::default();
    }
    match keeper.set_leases(leases) {
        Ok(frozen) => KeeperResponse { is_enforced: true, frozen, problem: None },
        Err(error) => KeeperResponse {
            is_enforced: false,
            frozen: keeper.freeze_all(leases),
            problem: Some(format!(
                "the lease keeper process is unavailable: {error}. Containers with fenced volumes stay frozen until it can create its socket in the data directory and responds"
            )),
        },
    }
}

/// The containers whose leases are all valid.
fn leased_containers(leases: &Leases, now: Instant) -> BTreeSet<String> {
    let containers = |is_valid: bool| -> BTreeSet<String> {
        let selected = leases.values().filter(|lease| (lease.until > now) == is_valid);
        selected.flat_map(|lease| lease.containers.clone()).collect()
    };
    &containers(true) - &containers(false)
}

/// Checks that each running container with a lease has a cgroup that can be frozen, and has the core stop it otherwise.
pub fn verify_cgroups(
    fence: Fence,
    client: DockerClient,
    core: CoreHandle,
) -> BoxFuture<'static, ()> {
    Box::pin(verify_cgroups_periodically(fence, client, core))
}

async fn verify_cgroups_periodically(fence: Fence, client: DockerClient, core: CoreHandle) {
    let engine = Engine { client };
    let mut lease_changes = fence.leases.clone();
    let mut verified = BTreeSet::new();
    let mut missing_since = BTreeMap::new();
    loop {
        let leases = write_leases(&lease_changes.borrow_and_update());
        let claimed = leases.into_iter().filter(|lease| !lease.is_stopping);
        let containers: BTreeSet<String> = claimed.flat_map(|lease| lease.containers).collect();
        verified.retain(|id| containers.contains(id));
        missing_since.retain(|id, _| containers.contains(id));
        for container in &containers - &verified {
            let id = container.clone();
            if spawn_blocking(move || shoal_volume_sync::can_freeze(&id)).await.unwrap_or(false) {
                verified.insert(container);
            } else if let Ok(Some(_)) = engine.main_pid(&container).await
                && let Some(task) = fence.task_of(&container)
                && missing_since.entry(container).or_insert_with(std::time::Instant::now).elapsed()
                    > CGROUP_TIMEOUT
            {
                core.report(RuntimeEvent::CannotFence { task, reason: NO_CGROUPS.into() }).await;
            }
        }
        if verified != containers {
            sleep(POLL_INTERVAL).await;
        } else if lease_changes.changed().await.is_err() {
            return;
        }
    }
}

/// Sends the latest deadlines to the keeper when this task is dropped, because the node exits right after extending its
/// leases.
struct FlushOnDrop {
    fence: Fence,
    clocks: Clocks,
    data_dir: PathBuf,
}

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        let mut leases = on_boot_clock(&self.fence.current_leases(), &self.clocks);
        // There is no time for the check that precedes a thaw.
        let frozen = frozen_containers(&self.data_dir);
        for lease in &mut leases {
            if lease.containers.iter().any(|container| frozen.contains_key(container)) {
                lease.until = None;
            }
        }
        if let Some(problem) = send_leases(&mut keeper_for(&self.data_dir), &leases).problem {
            error!("{problem}");
        }
    }
}

fn keeper_for(data_dir: &Path) -> LeaseKeeperClient {
    // This is the running binary, even after an upgrade has replaced its file.
    let mut command = Program::new("/proc/self/exe");
    command.arg(KEEPER).arg(data_dir);
    LeaseKeeperClient::new(command, data_dir)
}

fn on_boot_clock(leases: &Leases, clocks: &Clocks) -> Vec<WriteLease> {
    let mut leases = write_leases(leases);
    for until in leases.iter_mut().filter_map(|lease| lease.until.as_mut()) {
        *until = to_boot_clock(*until, clocks);
    }
    leases
}

fn to_boot_clock(at: Instant, clocks: &Clocks) -> Instant {
    Instant(u64::try_from(clocks.since_boot(at).as_millis()).unwrap_or(0))
}
