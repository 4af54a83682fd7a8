//! The list of images that shoal pulled from registries, which the engine cannot tell from those that a user pulled.
//!
//! An image that is not listed is never removed, so losing the list costs only disk space.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use shoal_files::write_atomic;
use shoal_system::task::spawn_blocking;
use tokio::sync::Mutex;
use tracing::warn;

use super::Images;

/// The names under which shoal pulled each image, by the engine's image ID.
pub(super) type PulledNames = BTreeMap<String, BTreeSet<String>>;

#[derive(Debug)]
pub(super) struct PulledImages {
    path: PathBuf,
    names: Mutex<PulledNames>,
}

impl PulledImages {
    pub(super) fn open(path: PathBuf) -> Self {
        let stored = std::fs::read(&path)
            .and_then(|bytes| serde_json::from_slice(&bytes).map_err(io::Error::from));
        let names = stored.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                warn!(?path, %error, "cannot read the list of pulled images, so they will not be removed");
            }
            PulledNames::new()
        });
        Self { path, names: Mutex::new(names) }
    }

    pub(super) async fn get(&self) -> PulledNames {
        self.names.lock().await.clone()
    }

    pub(super) async fn update(&self, change: impl FnOnce(&mut PulledNames)) {
        let mut names = self.names.lock().await;
        change(&mut names);
        let (path, text) = (self.path.clone(), serde_json::json!(*names).to_string());
        if let Ok(Err(error)) = spawn_blocking(move || write_atomic(&path, text.as_bytes())).await {
            warn!(path = ?self.path, %error, "cannot store the list of pulled images");
        }
    }
}

impl Images {
    /// Runs the registry pull of `name`, and lists the image for later removal unless a user already had it under any name.
    pub async fn track_pull<E>(
        &self,
        name: &str,
        pull: impl Future<Output = Result<(), E>>,
    ) -> Result<(), E> {
        let before = self.engine.all().await;
        pull.await?;
        let (Ok(before), Ok(Some(id))) = (before, self.engine.id_of(name).await) else {
            warn!(name, "the engine did not identify a pulled image, so it will not be removed");
            return Ok(());
        };
        let is_new = before.iter().all(|image| image.id != id);
        let record = |names: &mut PulledNames| {
            if is_new || names.contains_key(&id) {
                names.entry(id).or_default().insert(name.to_owned());
            }
        };
        self.pulled.update(record).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_damaged_list_is_replaced_and_the_new_one_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("list");
        std::fs::write(&path, "{").unwrap();
        let entry = PulledNames::from([("sha256:1d".into(), ["app:1".into()].into())]);
        PulledImages::open(path.clone()).update(|names| names.extend(entry.clone())).await;
        assert_eq!(std::fs::read_to_string(&path).unwrap(), r#"{"sha256:1d":["app:1"]}"#);
        assert_eq!(PulledImages::open(path).get().await, entry);
    }
}
