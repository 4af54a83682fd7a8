//! Opens a repository, and lists, reads and begins its backups.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use membership::time::Wall;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use shoal_secrets::secret_key::SecretKey;
use shoal_system::mounts::require_mounted;
use shoal_system::task::{spawn_blocking, spawn_task};
use tokio_util::task::AbortOnDropHandle;

use crate::manifest::{DATA, MANIFESTS, MARKER, ObjectSizes, hash_series, series_prefix};
use crate::restic::StreamRef;
use crate::storage::Storage;
use crate::{BackupId, Error, Listing, Location, Manifest, Relay, Target, Upload, cipher, pruning};

/// The number of parts that are transferred at once. It bounds the memory of a backup or restore.
pub(crate) const CONCURRENT_PARTS: usize = 2;
/// The number of manifests that are read at once, and of objects that are deleted at once.
const CONCURRENT_REQUESTS: usize = 8;

/// The cluster that writes to a repository. It is the content of the marker.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    pub cluster: String,
    /// All nodes that have ever been members. A restored cluster still knows them. A host that was reinstalled with the
    /// old token has the cluster's id, but knows none of them.
    pub members: BTreeSet<String>,
    /// The name that each restore has given the cluster, oldest first. The marker admits every restored cluster.
    #[serde(skip)]
    pub restores: Vec<String>,
}

impl Identity {
    /// The name by which backups refer to the cluster.
    pub fn name(&self) -> &str {
        self.restores.last().map_or(self.original_name(), String::as_str)
    }

    pub(crate) fn original_name(&self) -> &str {
        self.cluster.get(..12).unwrap_or(&self.cluster)
    }
}

#[derive(Clone, Debug)]
pub struct Repository {
    pub(crate) storage: Arc<Storage>,
    key: SecretKey,
}

pub(crate) fn backup_ids(objects: &ObjectSizes) -> BTreeSet<BackupId> {
    objects.keys().filter_map(|name| BackupId::from_object_name(name)).collect()
}

fn random_attempt() -> Result<u64, Error> {
    Ok(u64::from_be_bytes(cipher::random_bytes()?) >> 16)
}

impl Repository {
    fn new(target: &Target) -> Result<Self, Error> {
        Ok(Self { storage: Arc::new(Storage::of_target(target, None)?), key: target.key.clone() })
    }

    /// Creates a repository or continues this cluster's, and tests that objects can be written, listed and deleted.
    ///
    /// # Errors
    /// The target is unusable, or holds a repository with another key or of another cluster.
    pub async fn create(target: &Target, identity: &Identity) -> Result<Self, Error> {
        let repository = Self::new(target)?;
        if identity.members.is_empty() {
            return Err(Error::internal("this node is still starting: try again"));
        }
        // Later writes need the repository to exist, so only its creation could go to the disk below a share.
        if let Some(directory) = target.location.directory() {
            let mounted = require_mounted(vec![directory.to_owned()]).await;
            mounted.map_err(|error| Error::InvalidTarget(error.to_string()))?;
        }
        let is_initialised = match repository.storage.restic() {
            Some(restic) => restic.initialise().boxed().await?,
            None => false,
        };
        match repository.claim(identity).await {
            Ok(()) => Ok(repository),
            Err(error) if is_initialised => Err(Error::AfterCreation(error.into())),
            Err(error) => Err(error),
        }
    }

    async fn claim(&self, identity: &Identity) -> Result<(), Error> {
        let is_new = !self.exists().await?;
        if is_new {
            self.put_json(MARKER, identity).await?;
        }
        let probed = self.probe(identity).await;
        // A restic repository keeps its key regardless, and the name of a deleted object cannot be used again.
        if probed.is_err() && is_new && !self.is_restic() {
            // A marker would refuse the next attempt if that has a new key. The first error is the one to report.
            let _ = self.storage.delete(MARKER).await;
        }
        probed
    }

    /// Whether volumes are stored as files, and uploaded with [`Upload::write_directory`].
    pub fn is_restic(&self) -> bool {
        self.storage.restic().is_some()
    }

    /// # Errors
    /// The target is unusable, holds no repository, or has another key.
    pub fn open(target: &Target) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            let repository = Self::new(target)?;
            if let Some(restic) = repository.storage.restic() {
                restic.probe_storage().boxed().await?;
            }
            repository.require_existing().await
        })
    }

    /// Like [`Self::open`], with a directory in which restic caches indexes and directories. A verification must not use it.
    pub fn open_cached<'a>(
        target: &'a Target,
        cache: &'a Path,
    ) -> BoxFuture<'a, Result<Self, Error>> {
        Box::pin(async move {
            let storage = Arc::new(Storage::of_target(target, Some(cache))?);
            Self { storage, key: target.key.clone() }.require_existing().await
        })
    }

    /// Whether this host finds the repository of a directory target. It does not run restic.
    pub async fn is_mounted(target: &Target) -> bool {
        match (target.location.directory(), target.location.is_restic()) {
            (None, _) => true,
            (Some(path), true) => {
                let Ok(storage) = Storage::new(&Location::Directory(path.to_owned())) else {
                    return false;
                };
                matches!(storage.get("config").await, Ok(Some(_)))
            }
            (Some(_), false) => !matches!(
                Self::open(target).await,
                Err(Error::NoRepository(_) | Error::Storage { .. })
            ),
        }
    }

    /// Like [`Self::open`], for reading only.
    pub fn open_through(
        target: &Target,
        relay: Box<dyn Relay>,
    ) -> BoxFuture<'_, Result<Self, Error>> {
        let storage = Arc::new(Storage::relayed(&target.location, relay));
        Box::pin(Self { storage, key: target.key.clone() }.require_existing())
    }

    async fn require_existing(self) -> Result<Self, Error> {
        if !self.exists().await? {
            return Err(Error::NoRepository(self.storage.location.clone()));
        }
        Ok(self)
    }

    /// Backups stay readable if the marker is lost, for example to a bucket's expiry rule.
    async fn exists(&self) -> Result<bool, Error> {
        Ok(self.read_marker().await?.is_some()
            || !backup_ids(&self.storage.list(MANIFESTS).await?).is_empty())
    }

    async fn probe(&self, identity: &Identity) -> Result<(), Error> {
        self.check_owner(identity).await?;
        let name = format!("{DATA}probe-{:012x}", random_attempt()?);
        self.put(name.clone(), Vec::new()).await?;
        if let Some(restic) = self.storage.restic() {
            return restic.probe_deletion(&name).boxed().await;
        }
        let listed = self.storage.list(&format!("{DATA}probe-")).await;
        self.storage.delete(&name).await?;
        if !listed?.contains_key(&name) {
            return Err(Error::Missing(name));
        }
        self.storage.probe_limits(&name).await
    }

    /// Whether two targets reach one repository, as through two mount points or two names of a server. A copy of a
    /// repository has the same content, so this writes an object through one target, and reads it through the other.
    ///
    /// # Errors
    /// One of the targets fails, or `one` is a directory without a repository.
    pub async fn is_shared(one: &Target, other: &Target) -> Result<bool, Error> {
        if one.key != other.key {
            return Ok(false);
        }
        let (one, other) = (Self::new(one)?, Self::new(other)?);
        let name = format!("{DATA}probe-{:012x}", random_attempt()?);
        one.put(name.clone(), Vec::new()).await?;
        let found = other.storage.get(&name).await;
        one.storage.delete(&name).await?;
        Ok(found?.is_some())
    }

    /// Warns if the test in [`Self::create`] has shown that deleting a backup frees no space.
    pub fn versioning_warning(&self) -> Option<String> {
        self.storage.is_versioned().then(|| {
            "the bucket keeps versions, so deleted backups still use space: give it a lifecycle rule that expires noncurrent versions".to_owned()
        })
    }

    pub(crate) async fn read_marker(&self) -> Result<Option<Identity>, Error> {
        self.get_json(MARKER).await.map_err(|error| match error {
            Error::Damaged(_) => Error::WrongKey(self.storage.location.clone()),
            error => error,
        })
    }

    pub(crate) async fn check_owner(&self, identity: &Identity) -> Result<(), Error> {
        let location = self.storage.location.clone();
        let Some(owner) = self.read_marker().await? else { return Err(Error::NoMarker(location)) };
        if owner.cluster != identity.cluster || owner.members.is_disjoint(&identity.members) {
            return Err(Error::OtherCluster { location, cluster: owner.cluster });
        }
        Ok(())
    }

    /// Starts a backup.
    ///
    /// # Errors
    /// The target fails, or the repository belongs to another cluster.
    pub async fn begin(
        &self,
        identity: &Identity,
        series: &str,
        tick: Wall,
    ) -> Result<Upload, Error> {
        self.check_owner(identity).await?;
        let hash = hash_series(series);
        let (mut attempts, complete) = self.list_attempts(hash).await?;
        let sequence = attempts.last().map_or(1, |last| last.sequence.saturating_add(1));
        let id = BackupId { series: hash, sequence, attempt: random_attempt()? };
        attempts.insert(id);
        if let Err(error) = self.delete_abandoned(&attempts, &complete).await {
            // This must not prevent a backup. Pruning tries again, and reports the failure.
            tracing::warn!(%error, "cannot delete an abandoned backup");
        }
        let manifest = Manifest {
            id,
            series: series.to_owned(),
            tick,
            taken: tick,
            is_empty: false,
            streams: Vec::new(),
            lineage: [vec![identity.original_name().to_owned()], identity.restores.clone()]
                .concat(),
        };
        Ok(Upload::new(self.clone(), manifest))
    }

    /// Returns all attempts of a series, and those that have a manifest.
    pub(crate) async fn list_attempts(
        &self,
        series: u64,
    ) -> Result<(BTreeSet<BackupId>, BTreeSet<BackupId>), Error> {
        let started = backup_ids(&self.storage.list(&series_prefix(DATA, series)).await?);
        let complete = backup_ids(&self.storage.list(&series_prefix(MANIFESTS, series)).await?);
        Ok((&started | &complete, complete))
    }

    pub(crate) async fn delete_abandoned(
        &self,
        attempts: &BTreeSet<BackupId>,
        complete: &BTreeSet<BackupId>,
    ) -> Result<(), Error> {
        for id in pruning::select_abandoned(attempts, complete) {
            // Some servers return stale or incomplete listings.
            if self.storage.get(&id.name_in(MANIFESTS)).await?.is_none() {
                self.delete_parts(id).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn delete_parts(&self, id: BackupId) -> Result<(), Error> {
        let names = self.storage.list(&id.name_in(DATA)).await?.into_keys();
        if let Some(restic) = self.storage.restic() {
            return restic.delete(&Vec::from_iter(names)).boxed().await;
        }
        let deletions =
            stream::iter(names).map(|name| async move { self.storage.delete(&name).await });
        deletions.buffer_unordered(CONCURRENT_REQUESTS).boxed().try_collect().await
    }

    /// # Errors
    /// The target fails.
    pub fn list(&self) -> BoxFuture<'_, Result<Listing, Error>> {
        Box::pin(async move {
            let snapshots = match self.storage.restic() {
                Some(restic) => restic.find_unreadable().await?,
                None => BTreeSet::new(),
            };
            let mut listing = self.read_manifests(MANIFESTS).await?;
            // Such a snapshot may be the latest manifest of any series.
            listing.unreadable.extend(snapshots.into_iter().map(|id| {
                let attempt = id.get(..12).and_then(|start| u64::from_str_radix(start, 16).ok());
                let backup =
                    BackupId { series: 0, sequence: 0, attempt: attempt.unwrap_or_default() };
                (backup, Error::Damaged(format!("snapshots/{id}")))
            }));
            Ok(listing)
        })
    }

    pub(crate) async fn read_manifests(&self, prefix: &str) -> Result<Listing, Error> {
        let ids = backup_ids(&self.storage.list(prefix).await?);
        let mut manifests = stream::iter(ids)
            .map(|id| async move { (id, self.get_json::<Manifest>(&id.name_in(MANIFESTS)).await) })
            .buffered(CONCURRENT_REQUESTS)
            .boxed();
        let mut listing = Listing::default();
        while let Some((id, manifest)) = manifests.next().await {
            match manifest {
                // It is absent if it was pruned after the listing.
                Ok(manifest) => listing.backups.extend(manifest),
                Err(error @ (Error::Damaged(_) | Error::NewerFormat(_))) => {
                    listing.unreadable.push((id, error));
                }
                Err(error) => return Err(error),
            }
        }
        crate::stored::upgrade(self, &mut listing.backups).await?;
        Ok(listing)
    }

    /// Checks that all parts of a backup exist and have the right size, without reading them.
    ///
    /// # Errors
    /// [`Error::Missing`], or the target fails.
    pub async fn check_parts(&self, backup: &Manifest) -> Result<(), Error> {
        let parts = self.storage.list(&backup.id.name_in(DATA)).await?;
        backup.find_missing_part(&parts).map_or(Ok(()), |name| Err(Error::Missing(name)))
    }

    /// Reads one of a backup's streams. Each chunk is authenticated before it is returned.
    ///
    /// # Panics
    /// If the backup has no stream with this index.
    pub fn read(
        &self,
        backup: &Manifest,
        index: usize,
    ) -> BoxStream<'static, Result<Bytes, Error>> {
        let (repository, id) = (self.clone(), backup.id);
        if self.is_restic() {
            let stream = backup.streams[index].clone();
            let opening = async move {
                let restic = repository.storage.restic().expect("it is a restic repository");
                restic.read(StreamRef { backup: id, index, stream: &stream }).await
            };
            return stream::once(opening).try_flatten().boxed();
        }
        let download = move |part| {
            let (repository, name) = (repository.clone(), id.part_name(index, part));
            // A task of its own does not time out while a slow reader is not polling.
            let task = AbortOnDropHandle::new(spawn_task(async move {
                let content = repository.get(&name).await?;
                content.map(Bytes::from).ok_or(Error::Missing(name))
            }));
            async move { task.await.map_err(Error::internal)? }
        };
        stream::iter(0..backup.streams[index].parts.len())
            .map(download)
            .buffered(CONCURRENT_PARTS)
            .boxed()
    }

    /// Returns the length and the content of a regular file in one of a backup's volumes, if it has one with this path.
    ///
    /// # Errors
    /// The target fails, or is not a restic repository.
    ///
    /// # Panics
    /// If the backup has no stream with this index.
    pub async fn read_file(
        &self,
        backup: &Manifest,
        index: usize,
        path: &Path,
    ) -> Result<Option<(u64, BoxStream<'static, Result<Bytes, Error>>)>, Error> {
        let restic =
            self.storage.restic().ok_or_else(|| Error::internal("it has only archives"))?;
        let at = StreamRef { backup: backup.id, index, stream: &backup.streams[index] };
        restic.read_file(at, path).boxed().await
    }

    /// Returns the stored size.
    pub(crate) async fn put(&self, name: String, content: Vec<u8>) -> Result<u64, Error> {
        let (key, path) = (self.key.clone(), name.clone());
        let encoding = spawn_blocking(move || cipher::encode(&key, &path, &content));
        let object = encoding.await.map_err(Error::internal)??;
        let size = object.len() as u64;
        self.storage.put(&name, object).await?;
        Ok(size)
    }

    async fn get(&self, name: &str) -> Result<Option<Vec<u8>>, Error> {
        let Some(object) = self.storage.get(name).await? else { return Ok(None) };
        let (key, name) = (self.key.clone(), name.to_owned());
        spawn_blocking(move || cipher::decode(&key, &name, object).map(Some))
            .await
            .map_err(Error::internal)?
    }

    pub(crate) async fn put_json(&self, name: &str, value: &impl Serialize) -> Result<(), Error> {
        let json = serde_json::to_vec(value).map_err(Error::internal)?;
        if json.len() > cipher::MAX_CONTENT_BYTES {
            return Err(Error::internal("it has more parts than a manifest can list"));
        }
        self.put(name.to_owned(), json).await.map(drop)
    }

    pub(crate) async fn get_json<T: DeserializeOwned>(
        &self,
        name: &str,
    ) -> Result<Option<T>, Error> {
        let Some(json) = self.get(name).await? else { return Ok(None) };
        // The content is authentic, so only another version can have written what this one cannot parse.
        serde_json::from_slice(&json).map(Some).map_err(|_| Error::NewerFormat(name.to_owned()))
    }
}
