//! Ensures that containers write to the volumes of `fenced` services only while this node holds their leases.
//!
//! A separate process, the lease keeper ([`copies::keeper_main`]), enforces this, so enforcement continues if the
//! daemon is killed or hangs. This module only forwards the core's leases to it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command as Program;
use std::sync::Arc;
use std::time::Duration;

use copies::{LeaseKeeperClient, cgroup_of};
use membership::time::Instant;
use node::io::volumes::{Lease, Leases};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::error;

use super::engine::Engine;
use super::{KEEPER, blocking};
use crate::clock::Clocks;
use crate::docker_client::DockerClient;

/// Retry delay after a failure. It is short because a lease is only useful if the keeper receives it promptly.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Timeout for resolving new containers' cgroups, so that a slow engine does not delay the leases of known containers.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);

/// The cgroup of each container, by container ID.
type Cgroups = BTreeMap<String, PathBuf>;

pub(crate) async fn enforce_leases(
    mut leases: watch::Receiver<Arc<Leases>>,
    clocks: Clocks,
    client: DockerClient,
    data_dir: PathBuf,
) {
    let engine = Engine { client };
    let mut keeper = Some(keeper_for(&data_dir));
    let mut groups = Cgroups::new();
    let mut last_error = String::new();
    let _last = FlushOnDrop { leases: leases.clone(), clocks, data_dir: data_dir.clone() };
    let mut confined = copies::ends_with_container();
    while leases.changed().await.is_ok() {
        if std::mem::take(&mut confined) {
            error!(
                "containers of fenced services keep writing when shoal's container stops, and another host may write too: start shoal with -v /sys/fs/cgroup:/sys/fs/cgroup"
            );
        }
        loop {
            let latest = Arc::clone(&leases.borrow_and_update());
            let Some(mut present) = keeper.take() else { return };
            let (to_send, known) = (Arc::clone(&latest), groups.clone());
            let done = blocking(move || {
                let result = send_leases(&mut present, &to_send, &known, &clocks);
                Ok::<_, String>((present, result))
            });
            let Ok((present, result)) = done.await else { return };
            keeper = Some(present);
            match result {
                Ok(()) => {
                    let found =
                        timeout(LOOKUP_TIMEOUT, resolve_cgroups(&engine, &latest, &mut groups))
                            .await;
                    if !found.unwrap_or(false) {
                        last_error.clear();
                        break;
                    }
                }
                Err(reason) => {
                    if reason != last_error {
                        error!(%reason, "containers of fenced services cannot be frozen if this host is partitioned");
                        last_error = reason;
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

/// Sends the latest deadlines to the keeper when this task is dropped, because the node exits right after extending its
/// leases.
struct FlushOnDrop {
    leases: watch::Receiver<Arc<Leases>>,
    clocks: Clocks,
    data_dir: PathBuf,
}

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        let leases = Arc::clone(&self.leases.borrow());
        let mut keeper = keeper_for(&self.data_dir);
        // The keeper remembers the cgroups. An empty list may only mean that the engine has not responded yet.
        if !leases.is_empty()
            && keeper.is_running()
            && let Err(reason) = send_leases(&mut keeper, &leases, &Cgroups::new(), &self.clocks)
        {
            error!(%reason, "containers of fenced services may be frozen until shoal is back");
        }
    }
}

fn keeper_for(data_dir: &Path) -> LeaseKeeperClient {
    // This is the running binary, even after an upgrade has replaced its file.
    let mut command = Program::new("/proc/self/exe");
    command.arg(KEEPER).arg(data_dir);
    LeaseKeeperClient::new(command, data_dir)
}

/// Resolves the cgroups of the leased containers. Returns whether any new cgroup was found.
async fn resolve_cgroups(engine: &Engine, leases: &Leases, groups: &mut Cgroups) -> bool {
    let containers = || leases.values().flat_map(|lease| &lease.containers);
    groups.retain(|id, _| containers().any(|container| container == id));
    let mut found_new = false;
    for container in containers() {
        if groups.contains_key(container) {
            continue;
        }
        if let Ok(Some(process)) = engine.main_pid(container).await
            && let Some(group) = cgroup_of(process)
        {
            groups.insert(container.clone(), group);
            found_new = true;
        }
    }
    found_new
}

fn send_leases(
    keeper: &mut LeaseKeeperClient,
    leases: &Leases,
    groups: &Cgroups,
    clocks: &Clocks,
) -> Result<(), String> {
    let is_unlimited = |lease: &Lease| lease.until == Instant(u64::MAX);
    if leases.values().all(is_unlimited) && !keeper.is_running() {
        return Ok(());
    }
    let lease = |(name, lease): (&String, &Lease)| copies::Lease {
        name: name.clone(),
        until: (lease.until != Instant::default()).then(|| clocks.since_boot(lease.until)),
        is_stopping: lease.stopping,
        groups: lease.containers.iter().filter_map(|id| groups.get(id)).cloned().collect(),
    };
    let leases: Vec<copies::Lease> = leases.iter().map(lease).collect();
    keeper.set_leases(&leases).map_err(|error| error.to_string())
}
