//! Finds out whether the data that the way back has to copy fits on this host's disks.

use std::path::{Path, PathBuf};

use shoal_wire::v1::Volume;

use super::Destination;
use super::holding::can_be_renamed;
use super::plan::{Place, Return};
use crate::deploy::directories::space::{self, Original, PlannedCopy};
use crate::deploy::environment::find_mountpoint;
use crate::exit::Failure;
use crate::json::{items, text};

impl Destination<'_> {
    /// Returns the obstacle if the copies do not fit. One whose size is unknown is left out.
    pub(super) async fn check_space(
        &self,
        returns: &[Return],
        replicated: &[Volume],
    ) -> Result<Option<String>, Failure> {
        let (volumes, mut found) = (self.find_volume_directory().await?, Vec::new());
        for Return { volume, place, source, .. } in returns {
            // A place beside that of the data, which need not exist yet.
            let beside = match place {
                Place::Directory(directory) => Some(PathBuf::from(&directory.path)),
                Place::Named(_) | Place::Anonymous(..) => volumes.clone(),
            };
            let Some((source, beside)) = source.as_ref().zip(beside) else { continue };
            let mut local = None;
            if *source == self.here.name {
                local = find_mountpoint(self.client, volume).await?;
            }
            if !local.as_ref().is_some_and(|data| can_be_renamed(data, &beside).unwrap_or(false)) {
                found.push((volume, local.and_then(|data| data.canonicalize().ok()), beside));
            }
        }
        let copies = found.iter().filter_map(|(name, local, beside)| {
            let bytes = replicated.iter().find(|one| one.name == **name).and_then(|one| one.bytes);
            let from = local.as_deref().map(Original::Local).or(bytes.map(Original::Remote))?;
            Some(PlannedCopy { name, from, to: beside.parent()? })
        });
        let shortage = space::check(&Vec::from_iter(copies)).err();
        Ok(shortage.map(|reason| format!("{reason}. Make room there")))
    }

    /// The directory of any of the engine's own volumes.
    async fn find_volume_directory(&self) -> Result<Option<PathBuf>, Failure> {
        let listed = self.client.get("/volumes").await?;
        let own = items(&listed["Volumes"]).filter(|volume| volume["Driver"] == "local");
        let mut paths = own.map(|volume| Path::new(text(&volume["Mountpoint"])));
        Ok(paths.find(|path| path.exists()).map(Path::to_owned))
    }
}
