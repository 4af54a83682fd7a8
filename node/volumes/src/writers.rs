//! Lists the containers that write to volumes or directories: for the inspection of their processes, and for the freeze that follows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use shoal_model::spec::backup::is_directory;
use shoal_system::lock::locked;
use shoal_volume_sync::{LateWrites, WriterProbe};
use tokio::runtime::Handle;
use tracing::warn;

use crate::engine::Engine;
use crate::wait_on;

/// A listing this recent also serves for the freeze, which spares a quick round two calls of the engine.
const LISTING_LIFETIME: Duration = Duration::from_millis(100);

/// Returns a blocking function that lists the main PIDs of the containers that can write to these volumes or directories.
pub(crate) fn lister(
    engine: &Engine,
    runtime: &Handle,
    sources: Vec<String>,
) -> impl Fn() -> Result<BTreeSet<u32>, String> + use<> {
    let (engine, runtime) = (engine.clone(), runtime.clone());
    move || {
        let (engine, sources) = (engine.clone(), sources.clone());
        wait_on(&runtime, async move {
            let mut pids = BTreeSet::new();
            for source in sources {
                pids.extend(if is_directory(&source) {
                    engine.directory_writer_pids(source.as_ref()).await?
                } else {
                    engine.writer_pids(&source).await?
                });
            }
            Ok(pids)
        })
    }
}

/// Returns a probe of the containers whose main PIDs `list` returns.
pub(crate) fn probe_of(
    list: impl Fn() -> Result<BTreeSet<u32>, String> + Send + Sync + 'static,
) -> WriterProbe {
    Arc::new(move || match list() {
        Ok(pids) => LateWrites::of_containers(pids),
        Err(error) => {
            warn!(%error, "cannot list the writers of a volume, so they are assumed to use asynchronous direct I/O");
            LateWrites::AnyFile
        }
    })
}

#[derive(Debug)]
struct Listing {
    at: Instant,
    pids: BTreeSet<u32>,
}

/// The listings that a stream's probes have made, by volume.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriterListings(Arc<Mutex<BTreeMap<String, Listing>>>);

impl WriterListings {
    pub(crate) fn probe(&self, engine: &Engine, volume: &str) -> WriterProbe {
        let (listings, volume) = (self.clone(), volume.to_owned());
        let list = lister(engine, &Handle::current(), vec![volume.clone()]);
        probe_of(move || {
            let pids = list()?;
            let listing = Listing { at: Instant::now(), pids: pids.clone() };
            locked(&listings.0).insert(volume.clone(), listing);
            Ok(pids)
        })
    }

    /// Returns the main PIDs of the writers. A probe's listing is used at most once, so a second call asks the engine.
    pub(crate) async fn list(
        &self,
        engine: &Engine,
        volumes: &[String],
    ) -> Result<BTreeSet<u32>, String> {
        let mut pids = BTreeSet::new();
        for volume in volumes {
            let listing = locked(&self.0).remove(volume);
            match listing {
                Some(listing) if listing.at.elapsed() < LISTING_LIFETIME => {
                    pids.extend(listing.pids)
                }
                _ => pids.extend(engine.writer_pids(volume).await?),
            }
        }
        Ok(pids)
    }
}
