//! Starts the background tasks that work for the core: watchers, image sharing, metrics, ACME, provisioning and
//! volumes.

use std::sync::Arc;
use std::time::Duration;

use gossip::BlobCall;
use membership::id::Incarnation;
use shoal_api::{journal, prometheus};
use shoal_engine::generic;
use shoal_images::Images;
use shoal_network::paths::PathChecker;
use shoal_volumes::admin::VolumeAdmin;
use shoal_volumes::{Anchor, Fence, JobContext, SharedFreezer};
use tokio::sync::mpsc;

use super::core_loop::DesiredState;
use super::key_lock::KeyLock;
use super::path_checks::PathChecks;
use super::supervisor::Supervisor;
use super::{
    Daemon, LocalNode, address, blob_calls, engine_disk, engine_labels, hook_check, host_subnets,
    pools, store_watch,
};
use crate::{acme, backups, hosts};

/// Starts the workers, and adds image sharing and volume administration to `local`. Dropping the result aborts the
/// tasks.
pub(super) fn spawn(
    daemon: &Daemon,
    local: &mut LocalNode,
    desired: &DesiredState,
    anchor: &Anchor,
    fence: Fence,
    incarnation: Incarnation,
    audit_lines: mpsc::Receiver<journal::Outgoing>,
) -> Supervisor {
    let Daemon { settings, docker, .. } = daemon;
    let (core, gossip, clocks) = (local.core.clone(), local.gossip.clone(), local.joiner.clocks);
    let mut tasks = Supervisor::default();
    let restarts = local.restarts.clone();
    tasks.spawn_finite(
        "address",
        address::watch_address(settings.clone(), daemon.first_address, restarts),
    );
    tasks
        .spawn_finite("hook check", hook_check::wait_for_hooks(settings.clone(), local.problems()));
    let with_resources = !settings.labels.contains_key(generic::LABEL);
    tasks.spawn_finite(
        "engine label",
        engine_labels::watch_engine(Arc::clone(&local.runtime), core.clone(), with_resources),
    );

    tasks.spawn(
        "audit replication",
        journal::replicate(local.audit.journal.clone(), audit_lines, core.clone(), gossip.clone()),
    );
    tasks.spawn("pool admission", pools::admit_hosts(gossip.enrolments(), core.clone()));
    let store = Arc::clone(&daemon.store);
    let problems = local.problems();
    tasks.spawn("store check", async move {
        store_watch::watch_store(|| store.meta("probe"), problems).await
    });
    let key_lock = KeyLock {
        key: daemon.key.clone(),
        token: local.token.clone(),
        store: Arc::clone(&daemon.store),
        vault: Arc::clone(&local.vault),
        host_key: settings.unlock_key.clone(),
        problem: Arc::clone(&local.lock_problem),
    };
    tasks.spawn("key lock", key_lock.run(desired.access.subscribe()));

    let calls = blob_calls::dispatch(&gossip, &mut tasks);
    if local.engine.is_some() {
        tasks.spawn("disk space", engine_disk::watch_disk(local.reporter(), core.clone()));
        let advertised = gossip.advertised().ip();
        let subnets = host_subnets::watch_subnets(advertised, core.clone(), local.problems());
        tasks.spawn("host subnets", subnets);
        local.path_checks = Some(check_paths(daemon, local, desired, &mut tasks));
        local.images = share_images(daemon, local, calls.images, &mut tasks);
        let freezer = SharedFreezer::new(&settings.data_dir);
        let status = local.volume_status.clone();
        let context =
            JobContext::new(gossip, core.clone(), anchor.clone(), freezer, status, settings);
        let assignments = desired.volumes.subscribe();
        let admin = VolumeAdmin::new(&context, assignments.clone(), settings);
        local.volume_admin = Some(Arc::clone(&admin));
        tasks.spawn("volume administration", admin.run(calls.administration));
        tasks.spawn(
            "volume replication",
            shoal_volumes::run(context, incarnation, clocks, assignments, calls.replication),
        );
        tasks.spawn(
            "cgroup check",
            shoal_volumes::verify_cgroups(fence.clone(), docker.clone(), core.clone()),
        );
        let data_dir = settings.data_dir.clone();
        tasks.spawn(
            "lease",
            shoal_volumes::enforce_leases(
                fence,
                docker.clone(),
                clocks,
                core.clone(),
                local.problems(),
                data_dir,
            ),
        );
    }

    tasks.spawn("backup", backups::run(local.clone(), desired.backup.subscribe()));
    tasks.spawn("backup directory check", backups::shares::watch(local.clone()));
    tasks.spawn("notification", shoal_api::notifier::run(Arc::new(local.clone()), clocks));
    tasks.spawn("problem history", shoal_api::problem_events::run(Arc::new(local.clone()), clocks));
    let node = local.clone();
    tasks.spawn("usage sampling", async move {
        node.gauges.hour.sample_periodically(|| node.own_load(false)).await
    });
    if let Some(at) = settings.metrics {
        let serving = prometheus::serve(at, Arc::new(local.clone()), daemon.stop.child_token());
        let problems = local.problems();
        tasks.spawn_finite("metrics", async move {
            if let Err(error) = serving.await {
                let text = format!("cannot serve metrics at {at}: {error}. Free the address and restart shoal, or choose another with --metrics");
                problems.set("metrics", [text]);
            }
        });
    }
    if let Some(acme) = settings.acme.clone() {
        let vault = Arc::clone(&local.vault);
        tasks.spawn(
            "ACME",
            acme::run(
                acme,
                settings.http.plain.is_some(),
                desired.certificates.subscribe(),
                vault,
                core.clone(),
            ),
        );
    }
    if let Some(provisioning) = &settings.hosts {
        let (hook, api) = (provisioning.hook.clone(), settings.api.clone());
        let (lists, vault) = (desired.hosts.subscribe(), Arc::clone(&local.vault));
        tasks.spawn("host provisioning", hosts::run(hook, api, lists, core, vault));
    }
    tasks
}

fn check_paths(
    daemon: &Daemon,
    local: &LocalNode,
    desired: &DesiredState,
    tasks: &mut Supervisor,
) -> PathChecks {
    let (me, address) = (local.gossip.node(), local.gossip.advertised().ip());
    let (configs, driver) = (desired.network.subscribe(), local.networks.clone());
    let checker = PathChecker::new(me, address, daemon.docker.clone(), configs, driver);
    let (handle, worker) = PathChecks::new(checker, local.core.clone(), local.problems());
    tasks.spawn("path check", worker);
    handle
}

/// Starts exchanging images between this host's engine and other members.
fn share_images(
    daemon: &Daemon,
    local: &LocalNode,
    calls: mpsc::Receiver<BlobCall>,
    tasks: &mut Supervisor,
) -> Option<Arc<Images>> {
    let (docker, gossip, core) = (daemon.docker.clone(), local.gossip.clone(), local.core.clone());
    match Images::open(&daemon.settings, docker, gossip, core) {
        Ok(images) => {
            local.runtime.share_images(Arc::clone(&images));
            tasks.spawn("image sharing", Arc::clone(&images).serve_members(calls));
            let expiry = daemon.settings.image_expiry.map(|expiry| Duration::from_millis(expiry.0));
            tasks.spawn("image backup", Arc::clone(&images).reconcile_backups(expiry));
            if let Some(expiry) = expiry {
                tasks.spawn("image removal", Arc::clone(&images).remove_unused(expiry));
            }
            tasks.spawn("image check", Arc::clone(&images).watch_failover());
            Some(images)
        }
        Err(error) => {
            let text = format!(
                "this host neither shares nor backs up images: cannot create their directory in the data directory: {error}. Correct that, and restart shoal"
            );
            local.problems().set("image sharing", [text]);
            None
        }
    }
}
