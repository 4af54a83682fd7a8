//! Provides the files, variables and volumes that a translation asks for.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Deserialize;
use serde_json::{Value, json};
use shoal_compose::{Directory, Environment, Permissions, ProjectFile, Stack, VolumeScope, data};
use shoal_model::spec::files::{AssetKind, RedactedBytes};
use shoal_model::units::format_size;
use shoal_wire::containers::ListedContainer;
use shoal_wire::v1;

use super::compose::Compose;
use super::directories::marker;
use super::paths::RealPath;
use super::{ProjectFlags, images, written_files};
use crate::client::docker::{self, VolumeList};
use crate::client::{Client, ClientError, Refusal, url_encode};
use crate::exit::Failure;

/// Each file becomes a record on every host, and a mount in the container.
const MAX_FILES: usize = 64;
/// The top-level settings that list directories.
const PATH_SETTINGS: [&str; 3] = ["volumes_from_paths", "host_paths", "per_host"];

struct LocalEnvironment<'a> {
    compose: &'a Compose<'a>,
    host: Option<String>,
    volumes: BTreeMap<String, VolumeScope>,
}

/// Lists the volumes of the node's engine. It has no engine if it runs plain processes.
pub(super) async fn list_volumes(client: &Client) -> Result<Option<VolumeList>, ClientError> {
    match client.read("/volumes").await {
        Err(ClientError::Refused { reason: Refusal::NotImplemented, .. }) => Ok(None),
        response => response,
    }
}

fn is_shared(volume: &docker::Volume) -> bool {
    volume.driver != "local"
        || volume.options.get("device").is_some_and(|device| data::is_remote_device(device))
        || volume.labels.get("shoal.shared").is_some_and(|value| value == "true")
}

/// The names of the volumes whose data is on a storage server.
pub(crate) async fn list_shared_volumes(client: &Client) -> Result<BTreeSet<String>, ClientError> {
    let volumes = list_volumes(client).await?.unwrap_or_default().volumes;
    Ok(volumes.into_iter().filter(is_shared).map(|volume| volume.name).collect())
}

/// Lists the containers of the node's engine. There are none if the node runs plain processes.
pub(super) async fn list_containers(
    client: &Client,
    query: &str,
) -> Result<Vec<ListedContainer>, ClientError> {
    match client.get_as(&format!("/containers/json?{query}")).await {
        Err(ClientError::Refused { reason: Refusal::NotImplemented, .. }) => Ok(Vec::new()),
        response => response,
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineVolume {
    mountpoint: PathBuf,
}

/// Returns the directory of a volume of the node's engine, or `None` if there is no such volume.
pub(super) async fn find_mountpoint(
    client: &Client,
    name: &str,
) -> Result<Option<PathBuf>, Failure> {
    match client.get_as(&format!("/volumes/{}", url_encode(name))).await {
        Ok(EngineVolume { mountpoint }) => Ok(Some(mountpoint)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Creates a volume in the node's engine unless it exists, and returns its directory.
pub(super) async fn create_volume(
    client: &Client,
    name: &str,
    labels: &Value,
) -> Result<PathBuf, Failure> {
    let request = json!({"Name": name, "Labels": labels});
    let EngineVolume { mountpoint } = client.post_as("/volumes/create", &request).await?;
    Ok(mountpoint)
}

/// The member that the client talks to.
pub(super) async fn find_node(client: &Client) -> Result<v1::Member, Failure> {
    let members: Vec<v1::Member> = client.get_as("/shoal/v1/members").await?;
    members
        .into_iter()
        .find(|member| member.is_me)
        .ok_or_else(|| Failure::failed("this node is not a member of a cluster: use another"))
}

/// Returns the selected services of a project, and the refusals of its translation.
pub(super) async fn translate(
    client: &Client,
    compose: &Compose<'_>,
    model: &Value,
    flags: &ProjectFlags,
) -> Result<(Stack, Vec<String>), Failure> {
    let is_on_host = client.is_local() && flags.git.is_none();
    let environment = LocalEnvironment::new(client, compose, is_on_host).await?;
    let mut model = model.clone();
    if let Some(home) = std::env::home_dir() {
        expand_home(&mut model, &home);
    }
    let (mut stack, refusals) = shoal_compose::translate_partially(&model, &environment);
    for service in &mut stack.services {
        let image = images::familiar_image(&service.fields().container().image);
        shoal_compose::set_image(&mut service.spec, &image, &Value::Null);
    }
    if !flags.services.is_empty() {
        stack.select(&flags.services, !flags.no_deps).map_err(Failure::usage)?;
    }
    Ok((stack, refusals))
}

/// Replaces `~` in the settings, as Compose has done in the mounts that they refer to.
fn expand_home(model: &mut Value, home: &Path) {
    for setting in PATH_SETTINGS {
        let paths = model.pointer_mut(&format!("/x-shoal/{setting}")).and_then(Value::as_array_mut);
        for path in paths.into_iter().flatten() {
            if let Ok(rest) = Path::new(path.as_str().unwrap_or_default()).strip_prefix("~") {
                *path = json!(home.join(rest).to_string_lossy());
            }
        }
    }
}

impl<'a> LocalEnvironment<'a> {
    async fn new(
        client: &Client,
        compose: &'a Compose<'a>,
        is_on_host: bool,
    ) -> Result<Self, Failure> {
        let node = find_node(client).await?.name;
        let mut volumes = BTreeMap::new();
        for volume in list_volumes(client).await?.unwrap_or_default().volumes {
            let is_shared = is_shared(&volume);
            volumes.insert(
                volume.name,
                if is_shared { VolumeScope::Shared } else { VolumeScope::Local(node.clone()) },
            );
        }
        let replicated: Vec<v1::Volume> = client.get_as("/shoal/v1/volumes").await?;
        volumes.extend(
            replicated.into_iter().map(|volume| (volume.name, VolumeScope::Local(volume.host))),
        );
        let host = if is_on_host { Some(node) } else { None };
        Ok(Self { compose, host, volumes })
    }
}

impl Environment for LocalEnvironment<'_> {
    fn project_directory(&self) -> &str {
        self.compose.directory.to_str().unwrap_or("/")
    }

    fn project_host(&self) -> Option<&str> {
        self.host.as_deref()
    }

    fn read_files(&self, path: &str, except: &[Directory]) -> Result<Vec<ProjectFile>, String> {
        if let (Some(root), Ok(real)) = (self.compose.checkout_root(), fs::canonicalize(path))
            && !real.starts_with(root)
        {
            return Err(format!("{path} leads out of the repository"));
        }
        let mut files = Vec::new();
        collect(Path::new(path), Path::new(path), "", except, &mut files)
            .map_err(|error| format!("{path}: {error}"))?;
        // Git stores only the executable bit. The others come from the umask of whoever deploys.
        if self.compose.checkout_root().is_some() {
            for ProjectFile { permissions, .. } in &mut files {
                permissions.mode = if permissions.mode & 0o100 != 0 { 0o755 } else { 0o644 };
            }
        }
        files.sort_by(|one, other| one.path.cmp(&other.path));
        Ok(files)
    }

    fn is_missing(&self, path: &str) -> bool {
        matches!(Path::new(path).try_exists(), Ok(false))
    }

    fn is_directory(&self, path: &str) -> bool {
        let (path, root) = (Path::new(path), &self.compose.directory);
        // A link in the project may lead to a share, or out of a repository.
        let mut parents = path.ancestors().skip(1).take_while(|parent| parent != root);
        let is_behind_link = path.starts_with(root) && parents.any(Path::is_symlink);
        let holds_project = RealPath::of(path).contains(root);
        !is_behind_link && !holds_project && super::directories::is_directory(path)
    }

    fn is_marked_writable(&self, source: &str, target: &str) -> bool {
        let mut files = self.compose.list_files();
        files.extend(std::env::var_os("COMPOSE_FILE").iter().flat_map(std::env::split_paths));
        files.push(self.compose.directory.join(".env"));
        let texts = written_files::read_with_references(files);
        texts.iter().any(|text| written_files::is_marked_writable(text, source, target))
    }

    fn unset_variables(&self) -> &[String] {
        self.compose.unset_variables()
    }

    fn read_variable(&self, name: &str) -> Result<String, String> {
        self.compose.read_variable(name).map_err(|failure| failure.message)
    }

    fn find_volume(&self, name: &str) -> Option<VolumeScope> {
        self.volumes.get(name).cloned()
    }
}

/// Whether a link leads to a file of the mounted directory. Any other refers to the container's files, not to this machine's.
fn is_internal_link(root: &Path, link: &Path) -> io::Result<bool> {
    let (root, Ok(target)) = (root.canonicalize()?, link.canonicalize()) else { return Ok(false) };
    let is_copied =
        target.strip_prefix(root).is_ok_and(|rest| rest.iter().all(|name| name != ".git"));
    Ok(is_copied && target.is_file() && fs::read_link(link)?.is_relative())
}

fn permissions_of(metadata: &fs::Metadata) -> Permissions {
    Permissions { uid: metadata.uid(), gid: metadata.gid(), mode: metadata.mode() }
}

/// The directories of a copy are open to everyone, so a file in a private directory has to keep others out by itself.
fn behind(directory: Permissions, file: Permissions) -> Permissions {
    if directory.mode & 0o001 != 0 {
        return file;
    }
    let allowed = if directory.mode & 0o010 != 0 { 0o770 } else { 0o700 };
    let is_public = file.mode & 0o004 != 0;
    Permissions { mode: file.mode & allowed, ..if is_public { directory } else { file } }
}

fn collect(
    root: &Path,
    path: &Path,
    relative: &str,
    except: &[Directory],
    files: &mut Vec<ProjectFile>,
) -> io::Result<()> {
    if except.iter().any(|directory| marker::stands_for(path, directory)) {
        return Ok(());
    }
    let is_link = !relative.is_empty() && path.is_symlink();
    if is_link && !is_internal_link(root, path)? {
        return Err(io::Error::other(format!(
            "{} is not a relative link to a file in this directory",
            relative.trim_start_matches('/')
        )));
    }
    let metadata = fs::metadata(path)?;
    if metadata.is_dir() {
        let first = files.len();
        fs::read_dir(path)?.try_for_each(|entry| {
            let entry = entry?;
            let name = entry
                .file_name()
                .into_string()
                .map_err(|_| io::Error::other("a file name is not UTF-8"))?;
            // It may hold credentials, and differs between checkouts.
            if name == ".git" {
                return Ok(());
            }
            collect(root, &entry.path(), &format!("{relative}/{name}"), except, files)
        })?;
        for file in &mut files[first..] {
            file.permissions = behind(permissions_of(&metadata), file.permissions);
        }
        return Ok(());
    }
    let (name, limit) =
        (relative.strip_prefix('/').unwrap_or("it"), AssetKind::Config.limit() as u64);
    if !metadata.is_file() {
        return Err(io::Error::other(format!("{name} is not a regular file")));
    } else if metadata.len() >= limit {
        return Err(io::Error::other(format!(
            "{name} is too large, with {}",
            format_size(metadata.len())
        )));
    } else if files.len() == MAX_FILES {
        return Err(io::Error::other(format!("it has more than {MAX_FILES} files")));
    }

    files.push(ProjectFile {
        path: relative.to_owned(),
        content: RedactedBytes::new(fs::read(path)?),
        permissions: permissions_of(&metadata),
        is_link,
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_in_a_private_directory_is_private() {
        use std::os::unix::fs::PermissionsExt;

        let root = tempfile::tempdir().unwrap();
        let key = root.path().join("key");
        fs::write(&key, "text").unwrap();
        fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
        for (directory, expected) in [(0o755, 0o644), (0o750, 0o640), (0o700, 0o600)] {
            fs::set_permissions(&root, fs::Permissions::from_mode(directory)).unwrap();
            let mut files = Vec::new();
            collect(root.path(), root.path(), "", &[], &mut files).unwrap();
            assert_eq!(files[0].permissions.mode & 0o777, expected, "{directory:o}");
        }
    }

    #[test]
    fn a_copy_leaves_out_the_directories_that_are_volumes() {
        let root = tempfile::tempdir().unwrap();
        for name in ["a", "a.before-shoal-1", "a.shoal-move", "ab"] {
            fs::create_dir(root.path().join(name)).unwrap();
            fs::write(root.path().join(name).join("rows"), "text").unwrap();
        }
        let volume = Directory::new("shop", "/", root.path().join("a").to_str().unwrap());
        let mut files = Vec::new();
        collect(root.path(), root.path(), "", &[volume], &mut files).unwrap();
        assert_eq!(Vec::from_iter(files.iter().map(|file| &file.path)), ["/ab/rows"]);
    }

    #[test]
    fn a_setting_may_start_at_the_home_directory() {
        let mut model = json!({"x-shoal": {"volumes_from_paths": ["~/data", "~other", "/srv/~"]}});
        expand_home(&mut model, Path::new("/users/ann"));
        let expected = json!({"volumes_from_paths": ["/users/ann/data", "~other", "/srv/~"]});
        assert_eq!(model["x-shoal"], expected);
    }

    #[test]
    fn only_links_within_the_directory_are_copied() {
        let project = tempfile::tempdir().unwrap();
        let root = project.path().join("sites");
        fs::create_dir(&root).unwrap();
        fs::write(root.join("shop"), "inside").unwrap();
        fs::write(project.path().join("key"), "outside").unwrap();
        for (target, is_copied) in
            [("shop", true), ("../key", false), (".", false), ("gone", false)]
        {
            std::os::unix::fs::symlink(target, root.join("link")).unwrap();
            let collected = collect(&root, &root, "", &[], &mut Vec::new());
            assert_eq!(collected.is_ok(), is_copied, "{target}");
            fs::remove_file(root.join("link")).unwrap();
        }
    }
}
