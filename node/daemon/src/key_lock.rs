//! Locks the node's key: encrypts it with the cluster's unlock key (autolock), with this host's own, or with both.
//!
//! The store is encrypted with the node's key, and a locked node keeps the cluster token in the store. The data directory
//! then reveals no record. A plain copy of the key stays on an in-memory file system, so only a reboot locks the node, and a
//! restart or an upgrade moves no container.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use gossip::trust::identity::KEY_FILE;
use gossip::trust::token::TOKEN_FILE;
use gossip::{NodeKey, Token};
use nix::sys::statfs::{TMPFS_MAGIC, statfs};
use nix::unistd::geteuid;
use serde::{Deserialize, Serialize};
use shoal_model::access::Access;
use shoal_model::spec::files::RedactedBytes;
use shoal_secrets::credentials;
use shoal_secrets::secret_key::SecretKey;
use shoal_secrets::vault::{UNLOCK_KEY, Vault};
use shoal_store::Store;
use shoal_system::lock::locked;
use tokio::sync::watch;
use tracing::{info, warn};

pub(super) const LOCKED_FILE: &str = "node.key.locked";
/// The store's key for the cluster token of a locked node.
pub(super) const STORED_TOKEN: &str = "token";
const SLOT_NAME: &str = "the node's key";
const MAX_FILE_BYTES: u64 = 64 * 1024;
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

type BoxedError = Box<dyn std::error::Error + Send + Sync>;

/// The content of [`LOCKED_FILE`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LockedKey {
    v: u16,
    node: String,
    /// The key, encrypted once with each unlock key, in base64.
    slots: Vec<String>,
}

impl LockedKey {
    /// `None` if the node is not locked.
    pub(super) fn load(dir: &Path) -> Result<Option<Self>, String> {
        let path = dir.join(LOCKED_FILE);
        if !path.exists() {
            return Ok(None);
        }
        let text =
            shoal_files::read_text(&path, MAX_FILE_BYTES).map_err(|error| error.to_string())?;
        let key: Self = serde_json::from_str(&text).map_err(|error| error.to_string())?;
        if key.v > 1 { Err("it was written by a newer shoal".to_owned()) } else { Ok(Some(key)) }
    }

    fn new(key: &NodeKey, unlock_keys: &[SecretKey]) -> Result<Self, BoxedError> {
        let slot = |unlock_key: &SecretKey| {
            Ok(STANDARD.encode(unlock_key.vault().encrypt(SLOT_NAME, key.pkcs8())?.bytes()))
        };
        let slots = unlock_keys.iter().map(slot).collect::<Result<_, BoxedError>>()?;
        Ok(Self { v: 1, node: key.id().to_string(), slots })
    }

    pub(super) fn unlock(&self, key: &SecretKey) -> Option<NodeKey> {
        self.slots.iter().find_map(|slot| {
            let slot = RedactedBytes::new(STANDARD.decode(slot).ok()?);
            self.verify(&key.vault().decrypt(SLOT_NAME, &slot).ok()?)
        })
    }

    /// The key that an earlier process has left in memory since the last boot.
    pub(super) fn cached(&self, dir: &Path) -> Option<NodeKey> {
        cache_paths(dir)
            .find_map(|path| self.verify(&zeroize::Zeroizing::new(fs::read(path).ok()?)))
    }

    fn verify(&self, pkcs8: &[u8]) -> Option<NodeKey> {
        NodeKey::from_pkcs8(pkcs8).filter(|key| key.id().to_string() == self.node)
    }
}

/// The places for the plain copy, in order of preference. Each data directory has its own file.
fn cache_paths(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let real = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let name = credentials::hash(real.as_os_str().as_encoded_bytes()).0;
    let user = std::env::var_os("XDG_RUNTIME_DIR").map(|dir| Path::new(&dir).join("shoal-keys"));
    let dirs = [
        Some("/run/shoal-keys".into()),
        user,
        Some(format!("/dev/shm/shoal-keys-{}", geteuid()).into()),
    ];
    dirs.into_iter().flatten().map(move |dir: PathBuf| dir.join(&name[..32]))
}

fn cache(dir: &Path, key: &NodeKey) -> Option<()> {
    cache_paths(dir).find_map(|path| {
        let parent = path.parent()?;
        (statfs(parent.parent()?).ok()?.filesystem_type() == TMPFS_MAGIC).then_some(())?;
        DirBuilder::new().recursive(true).mode(0o700).create(parent).ok()?;
        let metadata = parent.symlink_metadata().ok()?;
        (metadata.is_dir() && metadata.uid() == geteuid().as_raw() && metadata.mode() & 0o077 == 0)
            .then_some(())?;
        shoal_files::write_atomic(&path, key.pkcs8()).ok()
    })
}

/// Removes a file, and overwrites its blocks if the file system writes in place.
pub(super) fn erase(path: &Path) -> io::Result<()> {
    let mut file = match File::options().write(true).open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        file => file?,
    };
    // The name goes first, so that a crash cannot leave a damaged file under it.
    fs::remove_file(path)?;
    File::open(path.parent().unwrap_or(path))?.sync_all()?;
    // Another name is an operator's copy.
    if file.metadata()?.nlink() == 0 {
        file.write_all(&vec![0; usize::try_from(file.metadata()?.len()).unwrap_or(0)])?;
        file.sync_all()?;
    }
    Ok(())
}

/// Removes the node's key in all its forms.
pub(super) fn erase_key(dir: &Path) -> io::Result<()> {
    // Some of these places belong to other users.
    cache_paths(dir).for_each(|path| drop(fs::remove_file(path)));
    erase(&dir.join(LOCKED_FILE))?;
    erase(&dir.join(KEY_FILE))
}

/// Keeps the files of the data directory in line with the unlock keys.
pub(super) struct KeyLock {
    pub(super) key: NodeKey,
    pub(super) token: Token,
    pub(super) store: Arc<Store>,
    pub(super) vault: Arc<Vault>,
    pub(super) host_key: Option<SecretKey>,
    /// The reason why the files are not as they should be.
    pub(super) problem: Arc<Mutex<Option<String>>>,
}

impl KeyLock {
    pub(super) async fn run(self, mut access: watch::Receiver<Arc<Access>>) {
        let mut applied = None;
        loop {
            let cluster_key = access.borrow_and_update().unlock_key.clone();
            if applied.as_ref() != Some(&cluster_key) {
                let result = self.apply(cluster_key.as_ref()).await;
                applied = result.is_ok().then_some(cluster_key);
                let problem = result.unwrap_or_else(|error| {
                    Some(format!("cannot update the lock of this node's key: {error}"))
                });
                let before = std::mem::replace(&mut *locked(&self.problem), problem.clone());
                problem
                    .filter(|problem| before.as_ref() != Some(problem))
                    .iter()
                    .for_each(|problem| warn!("{problem}"));
            }
            if applied.is_none() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            } else if access.changed().await.is_err() {
                return;
            }
        }
    }

    /// Each step leaves a directory from which the node can start. Returns a warning.
    async fn apply(
        &self,
        cluster_key: Option<&RedactedBytes>,
    ) -> Result<Option<String>, BoxedError> {
        let mut keys = Vec::from_iter(self.host_key.clone());
        if let Some(key) = cluster_key {
            keys.push(SecretKey::parse(std::str::from_utf8(
                &self.vault.decrypt(UNLOCK_KEY, key)?,
            )?)?);
        }
        let dir = self.store.dir();
        if keys.is_empty() {
            if dir.join(LOCKED_FILE).exists() {
                self.token.store(dir)?;
                shoal_files::write_atomic(&dir.join(KEY_FILE), self.key.pkcs8())?;
                fs::remove_file(dir.join(LOCKED_FILE))?;
                cache_paths(dir).for_each(|path| drop(fs::remove_file(path)));
                warn!("this node's key is no longer locked");
            }
            return Ok(None);
        }
        let is_cached = cache(dir, &self.key).is_some();
        let opens = |locked: &LockedKey| {
            locked.slots.len() == keys.len() && keys.iter().all(|key| locked.unlock(key).is_some())
        };
        let token = self.token.reveal().into_bytes();
        if self.store.meta(STORED_TOKEN).await?.as_ref() != Some(&token) {
            self.store.set_meta(STORED_TOKEN, token).await?;
        }
        if !LockedKey::load(dir).ok().flatten().as_ref().is_some_and(opens) {
            let content = serde_json::to_vec(&LockedKey::new(&self.key, &keys)?)?;
            shoal_files::write_atomic(&dir.join(LOCKED_FILE), &content)?;
            info!("this node's key is locked");
        }
        erase(&dir.join(TOKEN_FILE))?;
        erase(&dir.join(KEY_FILE))?;
        let warning = "this host has no in-memory file system for the node's key, so each restart of shoal needs the unlock key";
        Ok((!is_cached && self.host_key.is_none()).then(|| warning.to_owned()))
    }
}
