//! Sees that containers write volumes of `fenced` services only for as long as the members lend them.
//!
//! That is the work of a process of its own ([`copies::keeper_main`]), which this one only tells what the core says: it goes on when
//! this one is killed or hangs.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command as Program;
use std::sync::Arc;
use std::time::Duration;

use copies::{Keeper, group_of};
use membership::time::Instant;
use node::io::volumes::{Lease, Leases};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::error;

use super::engine::Engine;
use super::{KEEPER, blocking};
use crate::daemon::clock::Clocks;

/// After something went wrong it is tried again after this: a lease is only worth something if it is told at once.
const AGAIN: Duration = Duration::from_millis(200);
/// Known containers do not wait for longer for an engine that does not say where others are.
const ANSWER_TIME: Duration = Duration::from_millis(500);

/// The control groups of containers.
type Groups = BTreeMap<String, PathBuf>;

pub(crate) async fn keep_leases(
    mut leases: watch::Receiver<Arc<Leases>>,
    clocks: Clocks,
    engine: PathBuf,
    data_dir: PathBuf,
) {
    let engine = Engine::new(engine);
    let mut keeper = Some(keeper_for(&data_dir));
    let mut groups = Groups::new();
    let mut told = String::new();
    let _last = LastLeases { leases: leases.clone(), clocks, data_dir: data_dir.clone() };
    let mut confined = copies::ends_with_container();
    while leases.changed().await.is_ok() {
        if std::mem::take(&mut confined) {
            error!(
                "containers of fenced services write on when shoal's container stops, and another host may write too: start shoal with -v /sys/fs/cgroup:/sys/fs/cgroup"
            );
        }
        loop {
            let latest = Arc::clone(&leases.borrow_and_update());
            let Some(mut present) = keeper.take() else { return };
            let (told_of, known) = (Arc::clone(&latest), groups.clone());
            let done = blocking(move || {
                let answer = tell(&mut present, &told_of, &known, &clocks);
                Ok::<_, String>((present, answer))
            });
            let Ok((present, answer)) = done.await else { return };
            keeper = Some(present);
            match answer {
                Ok(()) => {
                    let found = timeout(ANSWER_TIME, find(&engine, &latest, &mut groups)).await;
                    if !found.unwrap_or(false) {
                        told.clear();
                        break;
                    }
                }
                Err(why) => {
                    if why != told {
                        error!(%why, "containers of fenced services cannot be held back if this host is cut off");
                        told = why;
                    }
                    sleep(AGAIN).await;
                }
            }
        }
    }
}

/// Tells the keeper the latest deadlines when this task is dropped: the node exits right after its leases were extended.
struct LastLeases {
    leases: watch::Receiver<Arc<Leases>>,
    clocks: Clocks,
    data_dir: PathBuf,
}

impl Drop for LastLeases {
    fn drop(&mut self) {
        let leases = Arc::clone(&self.leases.borrow());
        let mut keeper = keeper_for(&self.data_dir);
        // The keeper remembers the control groups. An empty list may only mean that the engine has not answered yet.
        if !leases.is_empty()
            && keeper.is_there()
            && let Err(why) = tell(&mut keeper, &leases, &Groups::new(), &self.clocks)
        {
            error!(%why, "containers of fenced services may be frozen until shoal is back");
        }
    }
}

fn keeper_for(data_dir: &Path) -> Keeper {
    // This very program, also where its file has been replaced by a newer one meanwhile.
    let mut command = Program::new("/proc/self/exe");
    command.arg(KEEPER).arg(data_dir);
    Keeper::new(command, data_dir)
}

/// Whether any group was found that was not known.
async fn find(engine: &Engine, leases: &Leases, groups: &mut Groups) -> bool {
    let containers = || leases.values().flat_map(|lease| &lease.containers);
    groups.retain(|id, _| containers().any(|container| container == id));
    let mut news = false;
    for container in containers() {
        if groups.contains_key(container) {
            continue;
        }
        if let Ok(Some(process)) = engine.process(container).await
            && let Some(group) = group_of(process)
        {
            groups.insert(container.clone(), group);
            news = true;
        }
    }
    news
}

fn tell(
    keeper: &mut Keeper,
    leases: &Leases,
    groups: &Groups,
    clocks: &Clocks,
) -> Result<(), String> {
    let free = |lease: &Lease| lease.until == Instant(u64::MAX);
    if leases.values().all(free) && !keeper.is_there() {
        return Ok(());
    }
    let lease = |(name, lease): (&String, &Lease)| copies::Lease {
        name: name.clone(),
        until: (lease.until != Instant::default()).then(|| clocks.since_boot(lease.until)),
        ends: lease.ends,
        groups: lease.containers.iter().filter_map(|id| groups.get(id)).cloned().collect(),
    };
    let leases: Vec<copies::Lease> = leases.iter().map(lease).collect();
    keeper.tell(&leases).map_err(|error| error.to_string())
}
