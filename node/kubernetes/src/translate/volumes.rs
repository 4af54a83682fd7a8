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

use super::container::{Container, Role, downward, one_of, reference};
use super::each;
use super::pod::Pod;
use crate::failure::Findings;
use crate::json::{Json, plain};
use crate::names;
use crate::quantity::Quantity;
use crate::stored::template_of;

const INDEX: &str = "{{.Task.Index}}";
/// Claims are created for this many pods of a StatefulSet. Further pods get volumes without them.
const MAX_TEMPLATE_CLAIMS: u64 = 1_000;

enum Volume<'a> {
    /// A mount of the engine, and its path in the main container once that is known.
    Engine {
        mount: Value,
        whole: Option<String>,
        is_written: bool,
    },
    /// A mount that each container makes by itself.
    Direct(Value),
    HostPath(&'a Value),
    Directory(usize),
}

#[derive(Default)]
pub(super) struct Volumes<'a> {
    by_name: BTreeMap<&'a str, Volume<'a>>,
    directories: Vec<Directory>,
    claims: Vec<String>,
}

fn mounts_of<'a>(template: &'a Value, volume: &'a str) -> impl Iterator<Item = &'a Value> {
    let containers = ["containers", "initContainers"]
        .into_iter()
        .flat_map(|field| template["spec"][field].items());
    containers.flat_map(|it| it["volumeMounts"].items()).filter(move |it| it["name"] == volume)
}

/// The name and the claim of each volume that has one. `index` stands for the ordinal of a StatefulSet's pod.
fn claims<'a>(
    workload: &'a Value,
    template: &'a Value,
    index: &'a str,
) -> impl Iterator<Item = (&'a str, String)> {
    let templates = workload["spec"]["volumeClaimTemplates"].items();
    let own = template["spec"]["volumes"]
        .items()
        .iter()
        .filter(|it| !templates.iter().any(|other| other.name() == it["name"]));
    let own = own.filter_map(|it| {
        Some((it["name"].text(), it["persistentVolumeClaim"]["claimName"].as_str()?.to_owned()))
    });
    own.chain(
        templates
            .iter()
            .map(move |it| (it.name(), format!("{}-{}-{index}", it.name(), workload.name()))),
    )
}

/// The sources of a workload's mounts of claims.
pub(super) fn claim_volumes<'a>(
    workload: &'a Value,
    template: &'a Value,
) -> impl Iterator<Item = String> {
    let mounted = claims(workload, template, INDEX)
        .filter(|(name, _)| mounts_of(template, name).next().is_some());
    mounted.map(|(_, claim)| names::volume(workload.namespace(), &claim))
}

/// The claims that a workload with this many replicas uses.
pub fn claims_in_use(workload: &Value, replicas: u64) -> BTreeSet<String> {
    let ordinals = if workload["spec"]["volumeClaimTemplates"].is_set() {
        replicas.min(MAX_TEMPLATE_CLAIMS)
    } else {
        0
    };
    let of = |index: &str| {
        Vec::from_iter(claims(workload, template_of(workload), index).map(|(_, claim)| claim))
    };
    let fixed = of(INDEX).into_iter().filter(|claim| !claim.ends_with(INDEX));
    fixed.chain((0..ordinals).flat_map(|index| of(&index.to_string()))).collect()
}

/// The claims that a StatefulSet's templates give to its pods. They are objects of their own, because they outlive it.
pub fn template_claims(workload: &Value, replicas: u64) -> impl Iterator<Item = Value> {
    workload["spec"]["volumeClaimTemplates"].items().iter().flat_map(move |template| {
        (0..replicas.min(MAX_TEMPLATE_CLAIMS)).map(move |index| {
            let mut claim = template.clone();
            claim["metadata"]["name"] =
                format!("{}-{}-{index}", template.name(), workload.name()).into();
            claim["metadata"].take_field("namespace");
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

fn engine_volume<'a>(source: Option<String>, options: Value, is_written: bool) -> Volume<'a> {
    let mount = json!({ "Type": "volume", "Source": source, "VolumeOptions": { "NoCopy": true, "DriverConfig": options } });
    Volume::Engine { mount, whole: None, is_written }
}

impl<'a> Volumes<'a> {
    pub(super) fn of(pod: &Pod<'a>, findings: &mut Findings) -> Self {
        let (mut volumes, mut seen, namespace) =
            (Self::default(), BTreeSet::new(), pod.workload.namespace());
        for (path, volume) in each(&pod.path, &pod.template["spec"], "volumes") {
            let name = volume["name"].text();
            if !seen.insert(name) || volume.entries().count() > 2 {
                findings.invalid(
                    &format!("{path}.name"),
                    name,
                    "a volume has a unique name and one source",
                );
            }
            // A volume that no container mounts does not delay the pod.
            if mounts_of(pod.template, name).next().is_some()
                && volume["persistentVolumeClaim"].is_null()
            {
                let found = volumes.describe(pod, &path, volume, findings);
                volumes.by_name.insert(name, found);
            }
        }
        for (name, claim) in claims(pod.workload, pod.template, INDEX)
            .filter(|it| mounts_of(pod.template, it.0).next().is_some())
        {
            if !names::is_dns_name(&claim.replace(INDEX, "0"))
                || claim.matches(INDEX).count() > usize::from(pod.kind() == "StatefulSet")
            {
                findings.invalid(
                    &format!("{}.volumes", pod.path),
                    claim.as_str(),
                    "this is not the name of a claim",
                );
            }
            let listed =
                pod.template["spec"]["volumes"].items().iter().find(|it| it["name"] == name);
            let is_read_only =
                listed.is_some_and(|it| it["persistentVolumeClaim"]["readOnly"] == true);
            let is_written =
                !is_read_only && mounts_of(pod.template, name).any(|it| it["readOnly"] != true);
            volumes.by_name.insert(
                name,
                engine_volume(Some(names::volume(namespace, &claim)), Value::Null, is_written),
            );
            volumes.claims.extend(
                (!claim.contains(INDEX))
                    .then(|| names::document_of("PersistentVolumeClaim", namespace, &claim)),
            );
        }
        volumes
    }

    fn describe(
        &mut self,
        pod: &Pod,
        path: &str,
        volume: &'a Value,
        findings: &mut Findings,
    ) -> Volume<'a> {
        let (scratch, nfs) = (&volume["emptyDir"], &volume["nfs"]);
        let mounts = Vec::from_iter(mounts_of(pod.template, volume["name"].text()));
        if scratch["medium"] == "Memory"
            && matches!(mounts[..], [only] if only["subPath"].is_null() && only["subPathExpr"].is_null())
        {
            let bytes = Quantity::parse(&scratch["sizeLimit"]).map(Quantity::whole);
            return Volume::Direct(
                json!({ "Type": "tmpfs", "TmpfsOptions": { "SizeBytes": bytes, "Mode": 0o1777 } }),
            );
        }
        if scratch["medium"] == "Memory" {
            findings.ignore(
                &format!("{path}.emptyDir.medium"),
                "an emptyDir with several mounts or a subPath is on disk",
            );
        }
        if scratch["sizeLimit"].is_set() {
            findings.ignore(
                &format!("{path}.emptyDir.sizeLimit"),
                "the disk space of a container is neither reserved nor limited",
            );
        }
        if scratch.is_set() {
            engine_volume(None, Value::Null, true)
        } else if nfs.is_set() {
            let options = json!({ "type": "nfs", "o": format!("addr={}", nfs["server"].text()), "device": format!(":{}", nfs["path"].text()) });
            let driver = json!({ "Name": "local", "Options": options });
            Volume::Direct(
                json!({ "Type": "volume", "ReadOnly": nfs["readOnly"], "VolumeOptions": { "NoCopy": true, "DriverConfig": driver } }),
            )
        } else if volume["hostPath"].is_set() {
            Volume::HostPath(&volume["hostPath"])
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
        let (mut direct, mut targets) = (Vec::new(), BTreeSet::new());
        for (path, mount) in each(&container.path, container.spec, "volumeMounts") {
            let (target, subpath) =
                (format!("/{}", clean(mount["mountPath"].text())), clean(mount["subPath"].text()));
            let (name, read_only, expression) =
                (mount["name"].text(), mount["readOnly"] == true, mount["subPathExpr"].as_str());
            if !is_relative(&target[1..])
                || target.contains("{{")
                || target.starts_with(HIDDEN)
                || !targets.insert(target.clone())
            {
                findings.invalid(
                    &format!("{path}.mountPath"),
                    target.as_str(),
                    "must be a unique path below the root",
                );
            }
            if !subpath.is_empty() && (!is_relative(&subpath) || expression.is_some()) {
                findings.invalid(
                    &format!("{path}.subPath"),
                    subpath.as_str(),
                    "must stay inside the volume, and excludes subPathExpr",
                );
            }
            let part = expression.map_or(subpath.replace('$', "$$"), clean);
            let mut add = |source, read_only| {
                composed.push(Mount {
                    source,
                    target: target.clone(),
                    subpath: part.clone(),
                    read_only,
                })
            };
            match self.by_name.get_mut(name) {
                None => findings.invalid(
                    &format!("{path}.name"),
                    name,
                    "there is no volume of this name",
                ),
                Some(Volume::Directory(index)) => add(MountSource::Directory(*index), true),
                Some(Volume::Engine { whole: whole @ None, is_written, .. })
                    if container.role == Role::Main
                        && part.is_empty()
                        && read_only != *is_written =>
                {
                    *whole = Some(target.clone());
                }
                Some(Volume::Engine { whole, is_written, .. }) => {
                    add(
                        MountSource::Volume(
                            whole
                                .get_or_insert_with(|| {
                                    format!(
                                        "{HIDDEN}/{}",
                                        names::token(crate::json::hash(&mount["name"]), 10)
                                    )
                                })
                                .clone(),
                        ),
                        read_only || !*is_written,
                    );
                }
                Some(_) if expression.is_some() => findings
                    .refuse(&format!("{path}.subPathExpr"), "use subPath for this kind of volume"),
                Some(Volume::HostPath(host)) => direct.push(bind(host, mount, &subpath, &target)),
                Some(Volume::Direct(spec)) => {
                    let mut spec = spec.clone();
                    if let Some(Value::String(device)) =
                        spec.pointer_mut("/VolumeOptions/DriverConfig/Options/device")
                    {
                        device.extend((!subpath.is_empty()).then(|| format!("/{subpath}")));
                    }
                    (spec["ReadOnly"], spec["Target"]) =
                        ((read_only || spec["ReadOnly"] == true).into(), target.as_str().into());
                    direct.push(spec);
                }
            }
            if mount["mountPropagation"].is_set()
                && mount["mountPropagation"] != "None"
                && !matches!(self.by_name.get(name), Some(Volume::HostPath(_)))
            {
                findings.ignore(
                    &format!("{path}.mountPropagation"),
                    "mounts propagate only in a hostPath",
                );
            }
        }
        direct
    }

    /// Adds the engine's volumes to the main container's mounts.
    pub(super) fn finish(self, mounts: &mut Value, composition: &mut Composition) {
        for volume in self.by_name.into_values() {
            if let (Volume::Engine { mut mount, whole: Some(whole), is_written }, Some(mounts)) =
                (volume, mounts.as_array_mut())
            {
                (mount["Target"], mount["ReadOnly"]) = (whole.into(), (!is_written).into());
                mounts.push(mount);
            }
        }
        (composition.directories, composition.requires) = (self.directories, self.claims);
    }
}

/// A path without its empty parts and its `.` parts.
fn clean(path: &str) -> String {
    Vec::from_iter(path.split('/').filter(|part| !matches!(*part, "" | "."))).join("/")
}

fn bind(host: &Value, mount: &Value, subpath: &str, target: &str) -> Value {
    let propagation = match mount["mountPropagation"].text() {
        "HostToContainer" => Some("rslave"),
        "Bidirectional" => Some("rshared"),
        _ => None,
    };
    let creates = matches!(host["type"].text(), "" | "DirectoryOrCreate");
    json!({
        "Type": "bind", "Source": format!("/{}", clean(&format!("{}/{subpath}", host["path"].text()))), "Target": target,
        "ReadOnly": mount["readOnly"], "BindOptions": { "Propagation": propagation, "CreateMountpoint": creates },
    })
}

/// A ConfigMap, a Secret, the downward API, or a projection of several.
fn directory(pod: &Pod, path: &str, volume: &Value, findings: &mut Findings) -> Directory {
    let group =
        pod.spec()["securityContext"]["fsGroup"].as_u64().and_then(|it| u32::try_from(it).ok());
    let default =
        volume.entries().find_map(|(_, source)| source["defaultMode"].as_u64()).unwrap_or(0o644);
    let mode = |item: &Value| {
        (item["mode"].as_u64().unwrap_or(default) & 0o777) as u32 | group.map_or(0, |_| 0o440)
    };
    let projected = each(&format!("{path}.projected"), &volume["projected"], "sources");
    let mut entries = Vec::new();
    for (path, source) in projected.chain([(path.to_owned(), volume)]) {
        let mut add = |path: &str, item: &Value, source, findings: &mut Findings| {
            let file = clean(item["path"].text());
            if !is_relative(&file) || file.starts_with("..") {
                findings.invalid(
                    path,
                    item["path"].clone(),
                    "must be a relative path that stays inside the volume",
                );
            }
            entries.push(Entry::One { path: file, source, mode: mode(item) });
        };
        for (path, item) in each(&format!("{path}.downwardAPI"), &source["downwardAPI"], "items") {
            add(&path, item, downward(pod, &path, item, &Value::Null, findings), findings);
        }
        let Some((kind, holder)) = one_of(source, ["configMap", "secret"]) else { continue };
        let document = reference(
            kind,
            pod.workload.namespace(),
            holder.get("secretName").unwrap_or(&holder["name"]),
            holder,
        );
        for item in holder["items"].items() {
            add(
                &path,
                item,
                Source::Key { document: document.clone(), key: plain(&item["key"]) },
                findings,
            );
        }
        if holder["items"].is_null() {
            entries.push(Entry::All { document, mode: mode(&Value::Null) });
        }
    }
    Directory { entries, gid: group.unwrap_or(0) }
}
