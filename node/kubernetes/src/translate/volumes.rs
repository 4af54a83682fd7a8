//! The volumes of a pod, and the claims of a workload.
//!
//! The core learns a task's volumes from its main container, so that one mounts them all. A volume that it does not use as a
//! whole is below [`HIDDEN`].

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_model::spec::composition::{
    Composition, Directory, Entry, HIDDEN, Mount, MountSource, is_relative,
};
use shoal_model::spec::lifecycle::Source;
use shoal_model::spec::volume_policy::FAILOVER;

use super::container::{Container, amount, reference, source};
use super::each;
use super::pod::Pod;
use crate::failure::Findings;
use crate::json::{Json, hash};
use crate::manifest::{
    self, File, HostPath, Kind, Manifest, Nfs, Resources, VolumeMount, unsigned,
};
use crate::names;
use crate::quantity::Quantity;

const INDEX: &str = "{{.Task.Index}}";
/// Claims are created for this many pods of a StatefulSet. Further pods get volumes without them.
const MAX_TEMPLATE_CLAIMS: u64 = 1_000;

enum Volume<'a> {
    /// A volume of the engine, and its path in the main container once that is known.
    Engine {
        name: Option<String>,
        whole: Option<String>,
        is_written: bool,
    },
    /// Each container mounts this and the next kind by itself.
    Nfs(&'a Nfs),
    HostPath(&'a HostPath),
    Directory(usize),
}

#[derive(Default)]
pub(super) struct Volumes<'a> {
    by_name: BTreeMap<&'a str, Volume<'a>>,
    directories: Vec<Directory>,
    claims: Vec<String>,
    /// The size limit of each `emptyDir` in memory.
    in_memory: BTreeMap<&'a str, u64>,
}

/// The name and the claim of each volume that has one. [`INDEX`] stands for the ordinal of a StatefulSet's pod.
fn claims(workload: &Manifest) -> impl Iterator<Item = (&str, String)> {
    let templates =
        || workload.spec.volume_claim_templates.iter().map(|claim| claim.metadata.name.as_str());
    let volumes = workload.template.spec.volumes.iter();
    let own = volumes.filter(move |volume| !templates().any(|name| name == volume.name));
    let own = own.filter_map(|volume| {
        Some((volume.name.as_str(), volume.persistent_volume_claim.as_ref()?.claim_name.clone()))
    });
    own.chain(templates().map(|name| (name, format!("{name}-{}-{INDEX}", workload.metadata.name))))
}

pub(super) fn mounted_claims(workload: &Manifest) -> impl Iterator<Item = (&str, String)> {
    claims(workload).filter(|(name, _)| !workload.template.spec.mounts_of(name).is_empty())
}

/// The sources of a workload's mounts of claims.
pub(super) fn claim_volumes(workload: &Manifest) -> impl Iterator<Item = String> {
    mounted_claims(workload).map(|(_, claim)| names::volume(&workload.metadata.namespace, &claim))
}

/// The claims that a workload with this many replicas uses.
pub fn claims_in_use(workload: &Manifest, replicas: u64) -> BTreeSet<String> {
    let ordinals = 0..replicas.min(MAX_TEMPLATE_CLAIMS);
    let expanded = claims(workload).flat_map(|(_, claim)| match claim.strip_suffix(INDEX) {
        Some(stem) => ordinals.clone().map(|index| format!("{stem}{index}")).collect(),
        None => vec![claim],
    });
    expanded.collect()
}

/// The claims that a StatefulSet's templates give to its pods. They are objects of their own, because they outlive it.
pub fn template_claims(workload: &Value, replicas: u64) -> impl Iterator<Item = Value> {
    workload["spec"]["volumeClaimTemplates"].items().iter().flat_map(move |template| {
        (0..replicas.min(MAX_TEMPLATE_CLAIMS)).map(move |index| {
            let mut claim = template.clone();
            claim["metadata"]["name"] =
                format!("{}-{}-{index}", template.name(), workload.name()).into();
            claim["metadata"].take_field("namespace");
            claim["metadata"].take_field("finalizers");
            // A stored StatefulSet may have this mode, which a new claim may not, and its templates are immutable.
            let modes = claim.pointer_mut("/spec/accessModes").and_then(Value::as_array_mut);
            for mode in modes.into_iter().flatten().filter(|mode| **mode == "ReadWriteOncePod") {
                *mode = "ReadWriteOnce".into();
            }
            if let Some(annotations) = claim["metadata"].get_mut("annotations") {
                annotations.take_field(FAILOVER);
            }
            let selected = workload["spec"]["selector"]["matchLabels"].entries();
            claim
                .object_at(&["metadata", "labels"])
                .extend(selected.map(|(key, value)| (key.clone(), value.clone())));
            claim
        })
    })
}

impl<'a> Volumes<'a> {
    pub(super) fn of(pod: &Pod<'a>, findings: &mut Findings) -> Self {
        let mut volumes = Self::default();
        let mut seen = BTreeSet::new();
        for (path, volume) in each(&pod.path, "volumes", &pod.spec.volumes) {
            let name = volume.name.as_str();
            if !seen.insert(name) || volume.count_sources() > 1 {
                let reason = "a volume has a unique name and one source";
                findings.invalid(&format!("{path}.name"), name, reason);
            }
            // A volume that no container mounts does not delay the pod.
            if !pod.spec.mounts_of(name).is_empty() && volume.persistent_volume_claim.is_none() {
                let found = volumes.describe(pod, &path, volume, findings);
                volumes.by_name.insert(name, found);
            }
        }
        for (name, claim) in mounted_claims(pod.workload) {
            let has_ordinals = pod.workload.kind == Kind::StatefulSet;
            if !names::is_dns_name(&claim.replace(INDEX, "0"))
                || claim.matches(INDEX).count() > usize::from(has_ordinals)
            {
                let path = format!("{}.volumes", pod.path);
                findings.invalid(&path, claim.as_str(), "this is not the name of a claim");
            }
            let listed = pod.spec.volumes.iter().find(|volume| volume.name == name);
            let listed = listed.and_then(|volume| volume.persistent_volume_claim.as_ref());
            let is_written = listed.is_none_or(|claim| !claim.read_only)
                && pod.spec.mounts_of(name).iter().any(|mount| !mount.read_only);
            let source = Some(names::volume(pod.namespace, &claim));
            volumes.by_name.insert(name, Volume::Engine { name: source, whole: None, is_written });
            if !claim.contains(INDEX) {
                let document = names::document_of("PersistentVolumeClaim", pod.namespace, &claim);
                volumes.claims.push(document);
            }
        }
        volumes
    }

    fn describe(
        &mut self,
        pod: &Pod,
        path: &str,
        volume: &'a manifest::Volume,
        findings: &mut Findings,
    ) -> Volume<'a> {
        if let Some(scratch) = &volume.empty_dir {
            if scratch.medium == "Memory" {
                let own =
                    scratch.size_limit.as_ref().and_then(Quantity::parse).map(Quantity::whole);
                let limits = own.into_iter().chain(memory_limit(pod)).filter(|bytes| *bytes > 0);
                self.in_memory.insert(&volume.name, limits.min().unwrap_or(0));
            } else if scratch.size_limit.is_some() {
                let reason = "the disk space of a container is neither reserved nor limited";
                findings.ignore(&format!("{path}.emptyDir.sizeLimit"), reason);
            }
            Volume::Engine { name: None, whole: None, is_written: true }
        } else if let Some(nfs) = &volume.nfs {
            Volume::Nfs(nfs)
        } else if let Some(host) = &volume.host_path {
            Volume::HostPath(host)
        } else {
            self.directories.push(directory(pod, path, volume, findings));
            Volume::Directory(self.directories.len() - 1)
        }
    }

    /// Adds a container's mounts to `composed`, and returns those that belong in its own spec.
    pub(super) fn mount(
        &mut self,
        container: &Container,
        composed: &mut Vec<Mount>,
        findings: &mut Findings,
    ) -> Vec<Value> {
        let mut direct = Vec::new();
        let mut targets = BTreeSet::new();
        for (path, mount) in each(&container.path, "volumeMounts", &container.spec.volume_mounts) {
            let name = mount.name.as_str();
            let target = format!("/{}", clean(&mount.mount_path));
            let subpath = clean(&mount.sub_path);
            let expression = mount.sub_path_expr.as_deref();
            if !is_relative(&target[1..])
                || target.contains("{{")
                || target.starts_with(HIDDEN)
                || !targets.insert(target.clone())
            {
                let reason = "must be a unique path below the root";
                findings.invalid(&format!("{path}.mountPath"), target.as_str(), reason);
            }
            if !subpath.is_empty() && (!is_relative(&subpath) || expression.is_some()) {
                let reason = "must stay inside the volume, and excludes subPathExpr";
                findings.invalid(&format!("{path}.subPath"), subpath.as_str(), reason);
            }
            let part = expression.map_or(subpath.replace('$', "$$"), clean);
            let is_whole_in_main = container.is_main() && part.is_empty();
            let add = |source, read_only| {
                composed.push(Mount { source, target: target.clone(), subpath: part, read_only })
            };
            match self.by_name.get_mut(name) {
                None => findings.invalid(
                    &format!("{path}.name"),
                    name,
                    "there is no volume of this name",
                ),
                Some(Volume::Directory(index)) => add(MountSource::Directory(*index), true),
                Some(Volume::Engine { whole: whole @ None, is_written, .. })
                    if is_whole_in_main && mount.read_only != *is_written =>
                {
                    *whole = Some(target.clone());
                }
                Some(Volume::Engine { whole, is_written, .. }) => {
                    let hidden = format!("{HIDDEN}/{}", names::token(hash(&name.into()), 10));
                    let source = MountSource::Volume(whole.get_or_insert(hidden).clone());
                    add(source, mount.read_only || !*is_written);
                }
                Some(_) if expression.is_some() => findings
                    .refuse(&format!("{path}.subPathExpr"), "use subPath for this kind of volume"),
                Some(Volume::HostPath(host)) => direct.push(bind(host, mount, &subpath, &target)),
                Some(Volume::Nfs(nfs)) => direct.push(mount_nfs(nfs, mount, &subpath, &target)),
            }
            let is_host_path = matches!(self.by_name.get(name), Some(Volume::HostPath(_)));
            if mount.mount_propagation.as_deref().unwrap_or("None") != "None" && !is_host_path {
                let reason = "mounts propagate only in a hostPath";
                findings.ignore(&format!("{path}.mountPropagation"), reason);
            }
        }
        direct
    }

    /// See [`shoal_model::spec::pod::PodLayout::memory_volumes`].
    pub(super) fn memory_volumes(&self) -> BTreeMap<String, u64> {
        let paths =
            self.in_memory.iter().filter_map(|(name, size)| match self.by_name.get(name)? {
                Volume::Engine { name: None, whole, .. } => Some((whole.clone()?, *size)),
                _ => None,
            });
        paths.collect()
    }

    /// Adds the engine's volumes to the main container's mounts.
    pub(super) fn finish(self, mounts: &mut Vec<Value>, composition: &mut Composition) {
        for volume in self.by_name.into_values() {
            if let Volume::Engine { name, whole: Some(whole), is_written } = volume {
                mounts.push(json!({
                    "Type": "volume", "Source": name, "VolumeOptions": { "NoCopy": true },
                    "Target": whole, "ReadOnly": !is_written,
                }));
            }
        }
        composition.directories = self.directories;
        composition.requires = self.claims;
    }
}

/// `None` if a container has no limit. The files in memory outlast the container that they were charged to.
fn memory_limit(pod: &Pod) -> Option<u64> {
    pod.spec.all_containers().try_fold(0_u64, |sum, container| {
        Some(sum.saturating_add_signed(amount(&container.resources.limits, "memory")?))
    })
}

/// A path without its empty parts and its `.` parts.
fn clean(path: &str) -> String {
    Vec::from_iter(path.split('/').filter(|part| !matches!(*part, "" | "."))).join("/")
}

fn propagation(mount: &VolumeMount) -> Option<&'static str> {
    match mount.mount_propagation.as_deref()? {
        "HostToContainer" => Some("rslave"),
        "Bidirectional" => Some("rshared"),
        _ => None,
    }
}

fn bind(host: &HostPath, mount: &VolumeMount, subpath: &str, target: &str) -> Value {
    let source = format!("/{}", clean(&format!("{}/{subpath}", host.path)));
    let creates = matches!(host.r#type.as_str(), "" | "DirectoryOrCreate");
    json!({
        "Type": "bind", "Source": source, "Target": target, "ReadOnly": mount.read_only.then_some(true),
        "BindOptions": { "Propagation": propagation(mount), "CreateMountpoint": creates },
    })
}

fn mount_nfs(nfs: &Nfs, mount: &VolumeMount, subpath: &str, target: &str) -> Value {
    let separator = if subpath.is_empty() { "" } else { "/" };
    let device = format!(":{}{separator}{subpath}", nfs.path);
    let options = json!({ "type": "nfs", "o": format!("addr={}", nfs.server), "device": device });
    json!({
        "Type": "volume", "ReadOnly": mount.read_only || nfs.read_only,
        "VolumeOptions": { "NoCopy": true, "DriverConfig": { "Name": "local", "Options": options } }, "Target": target,
    })
}

/// A ConfigMap, a Secret, the downward API, or a projection of several.
fn directory(
    pod: &Pod,
    path: &str,
    volume: &manifest::Volume,
    findings: &mut Findings,
) -> Directory {
    let mut parts = Vec::new();
    let default_mode = if let Some(projected) = &volume.projected {
        parts = each(path, "projected.sources", &projected.sources);
        projected.default_mode
    } else if let Some(downward) = &volume.downward_api {
        downward.default_mode
    } else {
        volume.config_map.as_ref().or(volume.secret.as_ref()).and_then(|from| from.default_mode)
    };
    parts.push((path.to_owned(), volume));
    let mode = |own: Option<i64>| {
        let mode = (unsigned(own).or(unsigned(default_mode)).unwrap_or(0o644) & 0o777) as u32;
        if pod.group().is_some() { mode | 0o440 } else { mode }
    };
    let entry = |path: &str, item: &File, source, findings: &mut Findings| {
        let file = clean(&item.path);
        if !is_relative(&file) || file.starts_with("..") {
            let reason = "must be a relative path that stays inside the volume";
            findings.invalid(path, item.path.as_str(), reason);
        }
        Entry::One { path: file, source, mode: mode(item.mode) }
    };
    let mut entries = Vec::new();
    for (path, part) in parts {
        if let Some(token) = &part.service_account_token {
            entries.push(entry(&path, token, pod.token(), findings));
        }
        if let Some(downward) = &part.downward_api {
            for (path, item) in each(&path, "downwardAPI.items", &downward.items) {
                let source = source(pod, &path, &item.source, &Resources::default(), findings);
                entries.push(entry(&path, item, source, findings));
            }
        }
        if let Some((document, from)) = reference(pod, &part.config_map, &part.secret) {
            for item in &from.items {
                let source = Source::Key { document: document.clone(), key: item.key.clone() };
                entries.push(entry(&path, item, source, findings));
            }
            if from.items.is_empty() {
                entries.push(Entry::All { document, mode: mode(None) });
            }
        }
    }
    Directory { entries, gid: pod.group().unwrap_or(0) }
}
