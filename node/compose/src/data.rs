//! Finds the data that a service keeps on a host, and the changes that would separate the two.

use std::collections::BTreeSet;
use std::path::Path;

use shoal_model::spec::member_group;
use shoal_model::spec::schema::{Mount, SubmittedSpec};
use shoal_model::spec::volumes::{COPIES, PER_HOST};
pub use shoal_model::spec::written_data::is_system_path;

use crate::{DIRECTORY_LABEL, Directory, Stack};

pub(crate) fn is_below(path: &str, directory: &str) -> bool {
    path.strip_prefix(directory.trim_end_matches('/'))
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Whether the `device` of the local volume driver is an NFS or SMB share.
pub fn is_remote_device(device: &str) -> bool {
    device.contains(":/") || device.starts_with("//")
}

/// The constraint that allows only one host, if there is one.
pub fn pin_constraint(spec: &SubmittedSpec) -> Option<&str> {
    let mut constraints = spec.task_template.placement.constraints.iter().map(String::as_str);
    constraints.find(|constraint| is_pin(constraint))
}

pub(crate) fn is_pin(constraint: &str) -> bool {
    let key = constraint.split_once("==").map(|(key, _)| key.trim());
    matches!(key, Some("node.hostname" | "node.id"))
}

/// The name or id of the only host that may run the service.
pub fn pinned_host(spec: &SubmittedSpec) -> Option<String> {
    Some(pin_constraint(spec)?.split_once("==")?.1.trim().to_owned())
}

/// The number of standby copies that the service asks for, as written.
pub fn copies<'s>(spec: &'s SubmittedSpec, volume: &str) -> Option<&'s str> {
    let mut mounts = spec.container().mounts.iter().filter(|mount| mount.source == volume);
    let on_volume = mounts.find_map(|mount| mount.volume_options.labels.get(COPIES));
    spec.label(&format!("{COPIES}.{volume}")).or(on_volume.map(String::as_str))
}

pub fn share_port(one: &SubmittedSpec, other: &SubmittedSpec) -> bool {
    let taken = one.all_ports();
    let is_taken = |number: i64| taken.iter().any(|port| port.published_port == number);
    other.all_ports().iter().any(|port| port.published_port != 0 && is_taken(port.published_port))
}

/// Whether a service that changes from `stored` to `new` takes a port of `removed`, or data that they have not shared so far.
pub fn needs_place_of(
    removed: &SubmittedSpec,
    stored: &SubmittedSpec,
    new: &SubmittedSpec,
) -> bool {
    let already_shared = common_data(removed, stored);
    share_port(removed, new)
        || common_data(removed, new).iter().any(|source| !already_shared.contains(source))
}

/// The named volumes and host directories that the service can write.
pub fn written_mounts(spec: &SubmittedSpec) -> impl Iterator<Item = &Mount> {
    spec.container().mounts.iter().filter(|mount| {
        !mount.read_only && !mount.source.is_empty() && !is_system_path(&mount.source)
    })
}

/// The host's directory or file that a mount gives write access to, unless it is a system path.
pub(crate) fn written_host_path(mount: &Mount) -> Option<&str> {
    let driver = &mount.volume_options.driver_config;
    let path = match mount.kind.as_str() {
        "bind" => &mount.source,
        "volume" if matches!(driver.name.as_str(), "" | "local") => driver.options.get("device")?,
        _ => return None,
    };
    let is_data = path.starts_with('/') && !is_remote_device(path) && !is_system_path(path);
    (is_data && !mount.read_only).then_some(path)
}

/// The host paths at which a service of a stack has to find the same data on every host that may run it. Of a path with a
/// placeholder, this is the directory above it.
pub fn paths_to_share(spec: &SubmittedSpec) -> BTreeSet<&str> {
    if spec.stack().is_none() || spec.mode.kind().is_global() || spec.one_off_node().is_some() {
        return BTreeSet::new();
    }
    // A path may itself contain a comma.
    let per_host = format!(",{},", spec.label(PER_HOST).unwrap_or_default());
    let paths = spec.container().mounts.iter().filter_map(written_host_path);
    let paths = paths.filter(|path| !per_host.contains(&format!(",{path},")));
    paths.map(fixed_part).filter(|path| !per_host.contains(&format!(",{path},"))).collect()
}

fn fixed_part(path: &str) -> &str {
    let Some((start, _)) = path.split_once("{{") else { return path };
    start
        .rsplit_once('/')
        .map(|(directory, _)| directory)
        .filter(|directory| !directory.is_empty())
        .unwrap_or("/")
}

/// The volumes and directories that both services write.
pub fn common_data<'s>(one: &'s SubmittedSpec, other: &SubmittedSpec) -> Vec<&'s str> {
    let sources = written_mounts(one).map(|mount| mount.source.as_str());
    sources.filter(|source| written_mounts(other).any(|mount| mount.source == *source)).collect()
}

pub fn is_replicated(spec: &SubmittedSpec, volume: &str) -> bool {
    copies(spec, volume).is_some_and(|count| count.trim() != "0")
}

/// A volume whose driver or options change. An engine would keep using the existing volume as it is.
pub fn redefined_volume<'s>(old: &'s SubmittedSpec, new: &SubmittedSpec) -> Option<&'s str> {
    // The mount of an external volume has neither labels nor a definition.
    let definition = |mount: &Mount| {
        let (labels, driver) = (&mount.volume_options.labels, &mount.volume_options.driver_config);
        let name = if driver.name.is_empty() { "local" } else { &driver.name };
        if labels.is_empty() { None } else { Some((name.to_owned(), driver.options.clone())) }
    };
    let redefined = old.container().mounts.iter().find(|before| {
        let same = new.container().mounts.iter().filter(|after| after.source == before.source);
        same.filter_map(definition)
            .any(|after| definition(before).is_some_and(|before| before != after))
    });
    redefined.map(|mount| mount.source.as_str())
}

/// A sentence on how the data of `source` can reach the mount that replaces it, if there is a way.
fn describe_transfer(source: &str, new: &Mount) -> String {
    // The file cannot name the volume of a directory.
    let is_directory = new.volume_options.labels.contains_key(DIRECTORY_LABEL);
    if new.kind != "volume" || new.source.is_empty() || is_directory && !source.starts_with('/') {
        String::new()
    } else if source.starts_with('/') {
        format!(
            ". To copy it, scale the service to 0, and run `tar -C {source} -c . | shoal volume import {}` on its host",
            new.source
        )
    } else {
        format!(". To keep the present volume, give it `name: {source}`")
    }
}

impl Stack {
    /// Describes the data that a service would no longer see after an update. `is_moving`: a replica changes its host.
    /// The directories `moved` go along into their volumes. `has_data` tells whether a volume that the stack does not mount yet has been filled.
    pub fn left_behind(
        &self,
        old: &SubmittedSpec,
        new: &SubmittedSpec,
        is_moving: bool,
        moved: &[Directory],
        has_data: impl Fn(&str) -> bool,
    ) -> Vec<String> {
        let (old_host, new_host) = (pinned_host(old), pinned_host(new));
        let changes_host =
            is_moving || old_host.is_some() && new_host.is_some() && old_host != new_host;
        let mut losses = Vec::new();
        for Mount { source, target, .. } in written_mounts(old) {
            let mounts = &new.container().mounts;
            let replacement =
                mounts.iter().find(|mount| mount.target == *target && mount.source != *source);
            let moves_with_member = member_group::is_declared(new) && source.contains(".Task.");
            let stays_on_host = !moves_with_member
                && !is_replicated(new, source)
                && !self.shared_sources.contains(source);
            if let Some(other) = replacement {
                // While the service still runs, an import would miss its later writes.
                let is_imported = source.starts_with('/')
                    && other.kind == "volume"
                    && old.mode.count() == Some(0)
                    && has_data(&other.source);
                let is_moved = moved.iter().any(|directory| {
                    directory.volume == other.source
                        && directory.source_of(other) == Path::new(source)
                });
                if is_imported || is_moved {
                    continue;
                }
                let remedy = describe_transfer(source, other);
                let other =
                    if other.source.is_empty() { "temporary storage" } else { &other.source };
                losses.push(format!(
                    "{target} changes from {source} to {other}, and the data is not copied{remedy}"
                ));
            } else if !mounts.iter().any(|mount| mount.source == *source) {
                losses.push(format!("{source} is no longer mounted"));
            } else if stays_on_host && is_replicated(old, source) && new_host.is_some() {
                losses.push(format!("the pin ends the replication of {source}. The volume label {COPIES}: \"1\" keeps it"));
            } else if stays_on_host && changes_host {
                losses.push(format!(
                    "the service moves to another host, but {source} is not replicated"
                ));
            }
        }
        losses
    }

    /// Like [`Self::left_behind`], for a new service that may be a renamed `orphan`, because it has other data at the same path.
    pub fn left_by_rename(&self, orphan: &SubmittedSpec, new: &SubmittedSpec) -> Vec<String> {
        let is_kept = |source: &str| {
            self.services.iter().any(|service| {
                service.fields().container().mounts.iter().any(|mount| mount.source == source)
            })
        };
        let lost = written_mounts(orphan).filter(|old| {
            !is_kept(&old.source) && written_mounts(new).any(|mount| mount.target == old.target)
        });
        lost.map(|old| {
            format!(
                "it does not get {}, which {} mounts at {}",
                old.source, orphan.name, old.target
            )
        })
        .collect()
    }
}
