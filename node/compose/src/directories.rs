//! Replaces the writable directories of a project with named volumes, which can fail over.
//!
//! The project is rewritten before it is translated, so these volumes follow the rules of all others. The outermost written
//! directory is the volume, and a mount of something inside it becomes a subpath. A read-only mount of a directory around it
//! gets the volume in its place. Filling the volume is left to the caller.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use shoal_model::spec::schema::Mount;

use crate::Environment;
use crate::data::{is_below, is_pin};
use crate::json::{entries, items, text};

/// The label of a volume that replaces a directory, with that directory's name. Such a volume lacks the stack's label, so that
/// no client deletes it together with the stack.
pub const DIRECTORY_LABEL: &str = "x-shoal.directory";
/// The length at which a directory's path is cut off in the name of its volume.
const MAX_NAME_PART: usize = 40;

/// A directory that the services get as a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Directory {
    /// Absolute.
    pub path: String,
    /// As a Compose file writes it: `./data`, or an absolute path outside the project.
    pub name: String,
    pub volume: String,
}

impl Directory {
    /// `root` is the project's directory.
    pub fn new(stack: &str, root: &str, path: &str) -> Self {
        let inside = path.strip_prefix(root).and_then(|rest| rest.strip_prefix('/'));
        let name = inside.map_or_else(|| path.to_owned(), |relative| format!("./{relative}"));
        let volume = format!("{stack}_dir-{}", name_part(inside.unwrap_or(path)));
        Self { path: path.to_owned(), name, volume }
    }

    /// The host's path that a mount of its volume stands for.
    pub fn source_of(&self, mount: &Mount) -> PathBuf {
        Path::new(&self.path).join(&mount.volume_options.subpath)
    }

    /// Whether the path is this directory, or inside it.
    pub fn contains(&self, path: &str) -> bool {
        is_below(path, &self.path)
    }
}

/// Turns a path into a part of a volume's name that no other path has.
pub(crate) fn name_part(path: &str) -> String {
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
    let letters = path.trim_start_matches('/').chars().take(MAX_NAME_PART);
    let readable =
        String::from_iter(letters.map(|letter| if is_plain(letter) { letter } else { '-' }));
    // `a/b` and `a-b` must differ.
    if readable.replace('-', "/") == path {
        readable
    } else {
        format!("{readable}--{:08x}", hash(path))
    }
}

/// FNV-1a. It is part of the names of volumes and secrets, so it must never change.
pub(crate) fn hash(text: &str) -> u32 {
    text.bytes().fold(0x811c_9dc5, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193))
}

struct Bind<'p> {
    path: &'p str,
    is_written: bool,
    /// Its service is pinned or global, and therefore means the host's own directory.
    stays: bool,
}

fn list_binds(project: &Value) -> Vec<Bind<'_>> {
    let mut binds = Vec::new();
    for (_, service) in entries(&project["services"]) {
        let mounts = items(&service["volumes"]).filter(|mount| mount["type"] == "bind");
        binds.extend(mounts.map(|mount| Bind {
            path: source_of(mount),
            is_written: mount["read_only"] != true,
            stays: stays_on_host(service),
        }));
    }
    binds
}

fn source_of(mount: &Value) -> &str {
    text(&mount["source"]).trim_end_matches('/')
}

/// Whether a service of the Compose file is pinned by its own constraint, or global.
pub(crate) fn stays_on_host(service: &Value) -> bool {
    let constraints = items(&service["deploy"]["placement"]["constraints"]);
    text(&service["deploy"]["mode"]).starts_with("global") || constraints.map(text).any(is_pin)
}

/// Whether a directory holds the project, a build context or the file of a secret or config, which a deploy has to read there.
pub(crate) fn holds_sources(project: &Value, root: &str, path: &str) -> bool {
    let contexts = entries(&project["services"]).map(|(_, service)| &service["build"]["context"]);
    let assets = entries(&project["secrets"]).chain(entries(&project["configs"]));
    let sources = contexts.chain(assets.map(|(_, asset)| &asset["file"]));
    sources.filter_map(Value::as_str).chain([root]).any(|source| is_below(source, path))
}

pub(crate) fn find(project: &Value, environment: &dyn Environment) -> Vec<Directory> {
    let root = environment.project_directory().trim_end_matches('/');
    let listed = |setting: &str| items(&project["x-shoal"][setting]).map(text);
    let is_in_project = |path: &str| !root.is_empty() && is_below(path, root);
    let overlap = |one: &str, other: &str| is_below(one, other) || is_below(other, one);
    let binds = list_binds(project);
    let is_wanted = |path: &str| {
        listed("volumes_from_paths").any(|directory| is_below(path, directory))
            || is_in_project(path) && project["x-shoal"]["pin"].is_null()
    };
    let is_copied = |bind: &Bind<'_>| {
        !bind.is_written
            && !bind.stays
            && is_in_project(bind.path)
            && project["x-shoal"]["pin"].is_null()
            && !holds_sources(project, root, bind.path)
    };
    // The host's directory would become stale for a service that keeps a mount of it, or of a directory around it.
    let is_needed_on_host = |path: &str| {
        let is_around = |bind: &Bind<'_>| {
            bind.path != path
                && is_below(path, bind.path)
                && is_wanted(bind.path)
                && !is_copied(bind)
        };
        listed("host_paths").chain(listed("per_host")).any(|other| overlap(path, other))
            || binds.iter().any(|bind| is_around(bind) || bind.stays && is_below(bind.path, path))
    };
    let written = binds.iter().filter(|bind| bind.is_written).map(|bind| bind.path);
    let paths = BTreeSet::from_iter(written).into_iter().filter(|path| {
        is_wanted(path)
            && !path.split('/').any(|part| part == "..")
            && !is_needed_on_host(path)
            && !holds_sources(project, root, path)
            && environment.is_directory(path)
    });
    paths.map(|path| Directory::new(text(&project["name"]), root, path)).collect()
}

/// Returns the project with a volume in place of each directory. Its key is the directory's name, which no other volume can have.
pub(crate) fn replace(project: &Value, root: &str, directories: &[Directory]) -> Value {
    let mut project = project.clone();
    for Directory { name, volume, .. } in directories {
        project["volumes"][name] = json!({"name": volume, "labels": {DIRECTORY_LABEL: name}});
    }
    let services = project.get_mut("services").and_then(Value::as_object_mut).into_iter().flatten();
    for mounts in services.filter_map(|(_, service)| service.get_mut("volumes")?.as_array_mut()) {
        let inner = list_inner_mounts(mounts, root, directories);
        for mount in mounts.iter_mut().filter(|mount| mount["type"] == "bind") {
            let path = source_of(mount);
            let Some(directory) = directories.iter().find(|one| one.contains(path)) else {
                continue;
            };
            let subpath = path[directory.path.len()..].strip_prefix('/');
            *mount = volume_mount(directory, subpath, text(&mount["target"]), &mount["read_only"]);
        }
        mounts.extend(inner);
    }
    project
}

fn volume_mount(
    directory: &Directory,
    subpath: Option<&str>,
    target: &str,
    read_only: &Value,
) -> Value {
    json!({
        "type": "volume",
        "source": directory.name,
        "target": target,
        "read_only": read_only,
        // A bind mount hides the image's files.
        "volume": {"nocopy": true, "subpath": subpath},
    })
}

/// The mounts that show the volumes within a service's copies of the project's directories, unless another mount covers that place.
fn list_inner_mounts(mounts: &[Value], root: &str, directories: &[Directory]) -> Vec<Value> {
    let mut inner = Vec::new();
    for outer in mounts.iter().filter(|mount| mount["type"] == "bind") {
        let (path, base) = (source_of(outer), text(&outer["target"]).trim_end_matches('/'));
        if root == "/" || !is_below(path, root) {
            continue;
        }
        for directory in
            directories.iter().filter(|one| one.path != path && is_below(&one.path, path))
        {
            let target = format!("{base}{}", &directory.path[path.len()..]);
            let mut others = mounts.iter().map(|mount| text(&mount["target"]));
            if !others.any(|other| is_below(&target, other) && !is_below(base, other)) {
                inner.push(volume_mount(directory, None, &target, &outer["read_only"]));
            }
        }
    }
    inner
}
