//! The named volumes of a spec: replicated volumes, and plain volumes that stay on the host where they were written.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use placement::Constraint;

use super::schema::{Mount, SubmittedSpec, TaskTemplate};
use super::volume_policy::VolumePolicy;
use super::volume_size::VolumeSizes;
use super::{Mode, ServiceSpec, SpecError, invalid, template};
use crate::slot::Slot;

/// Network file systems. The local driver mounts them, so every host sees the same data.
const SHARED: [&str; 7] = ["nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "9p"];

/// Service label `shoal.copies.VOLUME`: `shoal.copies` for a volume that cannot have labels, such as an `external` one.
///
/// Volume label: The number of standby copies of a [replicated volume](docs/reference/replication.md). `0` silences the
/// warning about an unreplicated volume. `docker volume create` refuses the label, and `docker compose up` ignores it
/// with a warning in the node's log.
pub const COPIES: &str = "shoal.copies";
/// Service label: The comma-separated host paths that are [not meant to be shared](docs/reference/compose.md#shared-paths).
/// `shoal deploy` sets it from `x-shoal.per_host`.
pub const PER_HOST: &str = "shoal.per-host";
/// Maximum number of standby copies. More would cost more than they protect.
const MAX_COPIES: u32 = 8;

/// The replicated volumes of a service. They are replicated and moved as one bundle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeReplication {
    /// The sources of the mounts, sorted and never empty. Each may be a template over the service and the slot.
    pub names: Vec<String>,
    /// The number of standby copies: the largest that any of the volumes asks for.
    pub copies: u32,
    pub policy: VolumePolicy,
    pub sizes: VolumeSizes,
    /// The values that the templates may use.
    service: Value,
}

impl VolumeReplication {
    pub fn new(spec: &SubmittedSpec, names: Vec<String>, copies: u32) -> Self {
        // Admission refuses an invalid label, but an older release may have stored one.
        let policy = VolumePolicy::parse(spec).unwrap_or_default();
        let sizes = VolumeSizes::parse(spec).unwrap_or_default();
        Self {
            names,
            copies,
            policy,
            sizes,
            service: json!({ "Name": spec.name, "Labels": spec.labels }),
        }
    }

    /// The names of the volumes that a slot mounts, sorted.
    ///
    /// # Errors
    /// A name uses a template value other than the service and the slot.
    pub fn volumes(&self, slot: u32) -> Result<Vec<String>, SpecError> {
        let names = self.names.iter().map(|name| self.expand(name, slot));
        Ok(names.collect::<Result<BTreeSet<_>, _>>()?.into_iter().collect())
    }

    /// The size in bytes that a slot asks for one of its volumes.
    pub fn size_of(&self, volume: &str, slot: u32) -> Option<u64> {
        let is_source = |source: &str| self.expand(source, slot).is_ok_and(|name| name == volume);
        self.sizes.0.iter().filter(|(source, _)| is_source(source)).map(|(_, size)| *size).max()
    }

    /// Expands the mount source `name` into the volume name for a slot.
    pub fn expand(&self, name: &str, slot: u32) -> Result<String, SpecError> {
        // Names are expanded at every lease renewal, and most need no template engine.
        if !name.contains('{') {
            return Ok(name.to_owned());
        }
        let (slot, index) = (slot.to_string(), Slot::Index(slot).index().to_string());
        let simple = name.replace("{{.Task.Slot}}", &slot).replace("{{.Task.Index}}", &index);
        if !simple.contains("{{") {
            return Ok(simple);
        }
        let context = json!({ "Service": self.service, "Task": { "Slot": slot, "Index": index } });
        template::expand(name, &context).map_err(|error| {
            invalid(format!(
                "volume '{name}': the name of a replicated volume can use only .Service.Name, .Service.Labels and .Task.Slot: {error}"
            ))
        })
    }
}

/// Applies the engine's rule for the names of local volumes. A name that passes is safe in a URL and as a file name.
///
/// # Errors
/// States the rule.
pub fn check_name(name: &str) -> Result<(), String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && name.chars().all(allowed) && name.len() <= 255 {
        return Ok(());
    }
    Err(format!(
        "{name:?} is not a volume name: use up to 255 letters, digits, '_', '.' and '-', starting with a letter or digit"
    ))
}

/// Separates a volume's name from the time in the name of a partial conflict copy, which has only the files that differed.
pub const PARTIAL_COPY_INFIX: &str = ".partial-";

/// Whether the conflict copy with this name is a partial one.
pub fn is_partial_copy(name: &str) -> bool {
    // A whole copy of a volume that has the infix in its own name has another dot after it.
    name.rsplit_once(PARTIAL_COPY_INFIX).is_some_and(|(_, time)| !time.contains('.'))
}

/// The reason for which a partial conflict copy is not promoted, and what to do instead.
pub fn refuse_partial_copy(name: &str) -> String {
    format!(
        "{name} is a partial conflict copy: it has only the files that differed, so it cannot be promoted. Get them with `shoal volume export {name}`. Nothing was changed"
    )
}

/// Whether a task template mounts the volume `source` with write access.
pub fn is_writable(task: &TaskTemplate, source: &str) -> bool {
    task.volume_mounts().any(|mount| mount.source == source && !mount.read_only)
}

/// The volumes that the spec labels as replicated, if any.
pub(crate) fn parse_replication(
    spec: &SubmittedSpec,
    mode: Mode,
) -> Result<Option<VolumeReplication>, SpecError> {
    let (mut names, mut max) = (BTreeSet::new(), 0);
    let task = &spec.task_template;
    for mount in task.volume_mounts() {
        let name = mount.source.as_str();
        let of_service = spec.labels.get(&format!("{COPIES}.{name}"));
        let Some(value) = mount.volume_options.labels.get(COPIES).or(of_service) else { continue };
        let copies = value.trim().parse::<u32>().ok();
        let Some(copies) = copies.filter(|copies| *copies <= MAX_COPIES) else {
            return Err(invalid(format!(
                "label {COPIES} of volume '{name}': expected a number from 0 to {MAX_COPIES}, got {value:?}"
            )));
        };
        if name.is_empty() {
            return Err(invalid(format!(
                "label {COPIES}: an anonymous volume cannot be replicated"
            )));
        }
        if copies == 0 {
            continue;
        }
        if mode.is_global() {
            return Err(invalid(format!(
                "label {COPIES} of volume '{name}': a global service runs on every host, and a replicated volume is on one host at a time. Use mode replicated or replicated-job"
            )));
        }
        if !local_volumes(task).iter().any(|local| local == name) {
            return Err(invalid(format!(
                "label {COPIES} of volume '{name}': only plain volumes of the local driver can be replicated, and this volume uses another driver, a network file system or tmpfs. Remove the label"
            )));
        }
        names.insert(name.to_owned());
        max = max.max(copies);
    }
    Ok((!names.is_empty()).then(|| VolumeReplication::new(spec, names.into_iter().collect(), max)))
}

/// Returns the named volumes of a task template whose data is local to each host.
pub(crate) fn local_volumes(task: &TaskTemplate) -> Vec<String> {
    let stays = |mount: &&Mount| {
        let driver = &mount.volume_options.driver_config;
        let local = matches!(driver.name.as_str(), "" | "local");
        let option = |name: &str| driver.options.get(name).map_or("", String::as_str);
        let kind = option("type");
        let shared = SHARED.contains(&kind) || option("o").contains("addr=");
        local && !shared && kind != "tmpfs"
    };
    let names = task.volume_mounts().filter(stays).map(|mount| mount.source.clone());
    Vec::from_iter(names.filter(|name| !name.is_empty()).collect::<BTreeSet<_>>())
}

/// Returns the engine plugins that a task needs, in placement's format. The built-in driver is omitted.
pub fn plugins(task: &TaskTemplate) -> BTreeSet<String> {
    let drivers =
        task.volume_mounts().map(|mount| mount.volume_options.driver_config.name.as_str());
    let foreign = drivers.filter(|driver| !matches!(*driver, "" | "local"));
    foreign.map(|driver| format!("Volume/{driver}")).collect()
}

impl ServiceSpec {
    fn is_replicated(&self, name: &String) -> bool {
        self.replication.as_ref().is_some_and(|replication| replication.names.contains(name))
    }

    /// The local and replicated volumes that a later task would mount again.
    pub fn persistent_volumes(&self) -> impl Iterator<Item = &String> {
        self.local_volumes
            .iter()
            .filter(|name| !name.contains(".Task.ID") && !name.contains(".Task.Name"))
    }

    /// Whether a label states the volume's number of standby copies, which may be 0.
    pub fn has_copies_label(&self, name: &str) -> bool {
        let mut mounts = self.submitted.task_template.volume_mounts();
        mounts.any(|mount| mount.source == name && mount.volume_options.labels.contains_key(COPIES))
            || self.submitted.label(&format!("{COPIES}.{name}")).is_some()
    }

    /// A warning about volumes that have a writer record, but no label that asks for standby copies or declines them. The volumes of
    /// a pinned service get such a record from a restore.
    pub fn ended_replication_warning(&self) -> Option<String> {
        if self.is_member_group || self.pin().is_some() {
            return None;
        }
        let names = &self.replication.as_ref().filter(|replication| replication.copies == 0)?.names;
        let is_exposed = |name: &&str| {
            !self.has_copies_label(name) && is_writable(&self.submitted.task_template, name)
        };
        let names = Vec::from_iter(names.iter().map(String::as_str).filter(is_exposed)).join(", ");
        (!names.is_empty()).then(|| {
            format!("volume {names} has no standby copy, because it lacks the label {COPIES}: its data is lost with its host. Set {COPIES}=1, or {COPIES}=0 to accept that")
        })
    }

    /// The constraint that keeps all tasks on one host.
    pub fn pin(&self) -> Option<&Constraint> {
        self.constraints.iter().find(|constraint| constraint.names_one_host())
    }

    /// The named volumes that stay on their host when a replica moves.
    pub fn plain_volumes(&self) -> Vec<&str> {
        let plain = self.local_volumes.iter().filter(|name| !self.is_replicated(name));
        plain.map(String::as_str).collect()
    }

    /// Checks that no two replicas write one volume that the spec labels as replicated.
    ///
    /// # Errors
    /// Names the volume and the remedy.
    pub fn check_single_writer(&self) -> Result<(), SpecError> {
        let Some(replication) = &self.replication else { return Ok(()) };
        let task = &self.submitted.task_template;
        let max = self.scale.map_or(self.replicas, |range| range.max.max(self.replicas));
        for name in &replication.names {
            let is_common = replication.expand(name, 1)? == replication.expand(name, 2)?;
            if max > 1 && is_common && self.mode == Mode::Replicated && is_writable(task, name) {
                return Err(invalid(format!(
                    "{max} replicas cannot write one replicated volume '{name}': give each its own with source={name}-{{{{.Task.Slot}}}}"
                )));
            }
        }
        Ok(())
    }

    /// Checks the names of the replicated volumes. A task would wait forever for a volume that the engine cannot create.
    pub fn check_volume_names(&self) -> Result<(), SpecError> {
        let Some(replication) = &self.replication else { return Ok(()) };
        replication.volumes(1)?.iter().try_for_each(|name| check_name(name).map_err(invalid))
    }

    /// Checks that no replicated volume has mount options. The engine mounts such a volume only while a container uses it, so
    /// replication would copy an empty directory. Parsing does not check this, because stored specs may have such volumes.
    ///
    /// # Errors
    /// Names the volume and the remedy.
    pub fn check_mount_options(&self) -> Result<(), SpecError> {
        let has_options = |mount: &&Mount| {
            mount.volume_options.driver_config.options.keys().any(|key| key != "size")
        };
        let mounts = self.submitted.task_template.volume_mounts().filter(has_options);
        mounts.map(|mount| &mount.source).find(|name| self.is_replicated(name)).map_or(Ok(()), |name| {
            Err(invalid(format!(
                "label {COPIES} of volume '{name}': a volume with mount options cannot be replicated, because the engine mounts it only while a container uses it. Remove the options (driver_opts) or the label"
            )))
        })
    }

    /// A warning about named volumes that are not replicated; none if the service is pinned to one host.
    pub fn volume_warning(&self) -> Option<String> {
        let repeats = self.mode == Mode::Replicated
            || self.mode == Mode::ReplicatedJob && self.schedule.is_some();
        let stays = !repeats || self.constraints.iter().any(Constraint::names_one_host);
        let names = self.plain_volumes().join(", ");
        (!stays && !names.is_empty()).then(|| {
            format!(
                "the data of volume {names} stays on the host where it is written: a replica that starts on another host finds an empty volume. volume-label={COPIES}=1 replicates it, --constraint node.hostname==NAME keeps the replica there"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_host_local_volumes_are_listed() {
        let mount = |source: &str, driver: Value| json!({ "Type": "volume", "Source": source, "VolumeOptions": { "DriverConfig": driver } });
        let task = json!({ "ContainerSpec": { "Mounts": [
            mount("db", Value::Null),
            mount("db", json!({ "Name": "local" })),
            mount("app", json!({ "Name": "local", "Options": { "type": "none", "device": "/d", "o": "bind" } })),
            mount("", Value::Null),
            mount("cloud", json!({ "Name": "rexray/ebs" })),
            mount("shared", json!({ "Name": "local", "Options": { "type": "nfs", "o": "addr=10.0.0.1" } })),
            mount("memory", json!({ "Options": { "type": "tmpfs" } })),
            { "Type": "bind", "Source": "/etc" },
        ] } });
        let task = TaskTemplate::of(&task);
        assert_eq!(local_volumes(&task), ["app", "db"]);
        assert!(local_volumes(&TaskTemplate::default()).is_empty());
        assert_eq!(plugins(&task), ["Volume/rexray/ebs".to_owned()].into());
    }

    #[test]
    fn each_replica_needs_its_own_replicated_volume() {
        let parsed = |replicas: u32, source: &str, more: Value| {
            let mount = json!({ "Type": "volume", "Source": source, "Target": "/d", "VolumeOptions": { "Labels": { COPIES: "2" } } });
            let spec = json!({
                "Name": "db", "Mode": { "Replicated": { "Replicas": replicas } }, "UpdateConfig": more,
                "TaskTemplate": { "ContainerSpec": { "Mounts": [mount] } },
            });
            let parsed = ServiceSpec::parse(&spec)?;
            parsed.check_single_writer().map(|()| parsed)
        };
        let spec = parsed(1, "data", Value::Null).unwrap();
        assert_eq!(spec.volume_warning(), None);
        let own = parsed(3, "{{.Service.Name}}-{{.Task.Slot}}", Value::Null).unwrap().replication;
        assert_eq!(own.unwrap().volumes(3), Ok(vec!["db-3".to_owned()]));
        let reason = |result: Result<ServiceSpec, SpecError>| result.unwrap_err().to_string();
        let shared = reason(parsed(2, "data", Value::Null));
        assert!(shared.ends_with("with source=data-{{.Task.Slot}}"), "{shared}");
        assert!(
            reason(parsed(1, "{{.Node.Hostname}}", Value::Null))
                .contains("can use only .Service.Name")
        );
        assert!(parsed(1, "data", json!({ "Order": "start-first" })).is_ok());
    }

    fn with_mounts(mounts: Value) -> ServiceSpec {
        let task = json!({ "ContainerSpec": { "Mounts": mounts } });
        ServiceSpec::parse(&json!({ "Name": "db", "TaskTemplate": task })).unwrap()
    }

    fn labelled(source: &str, copies: &str) -> Value {
        json!({ "Type": "volume", "Source": source, "VolumeOptions": { "Labels": { COPIES: copies } } })
    }

    #[test]
    fn several_volumes_form_one_bundle_with_the_largest_number_of_copies() {
        let mounts = [("wal", "1"), ("data-{{.Task.Slot}}", "2"), ("cache", "0")];
        let spec = with_mounts(mounts.map(|(name, copies)| labelled(name, copies)).into());
        assert_eq!(spec.plain_volumes(), ["cache"]);
        let replication = spec.replication.unwrap();
        assert_eq!(replication.volumes(1).unwrap(), ["data-1", "wal"]);
        assert_eq!(replication.copies, 2);
    }

    #[test]
    fn a_replicated_volume_with_mount_options_parses_but_fails_the_check() {
        let mut mount = labelled("data", "1");
        let options = json!({ "type": "none", "o": "bind", "device": "/srv" });
        mount["VolumeOptions"]["DriverConfig"] = json!({ "Options": options });
        let spec = with_mounts(json!([mount]));
        let refusal = spec.check_mount_options().unwrap_err().to_string();
        assert!(refusal.contains("'data': a volume with mount options"), "{refusal}");
        let spec = with_mounts(json!([labelled("data", "1")]));
        assert_eq!(spec.check_mount_options(), Ok(()));
    }

    #[test]
    fn a_replicated_volume_needs_a_name_that_is_safe_in_a_url() {
        let check = |name| with_mounts(json!([labelled(name, "1")])).check_volume_names();
        assert_eq!(check("shop_db.v2-{{.Task.Slot}}"), Ok(()));
        for name in ["db?", "db#1", "d%62", "shop_x/../blog_db", "my db", "db{{\"/\"}}"] {
            let refusal = check(name).unwrap_err().to_string();
            assert!(refusal.contains("is not a volume name"), "{refusal}");
        }
    }

    #[test]
    fn unpinned_service_with_a_local_volume_gets_a_warning() {
        let spec = |mode: Value, constraints: Value| {
            let mount = json!({ "Type": "volume", "Source": "db", "Target": "/d" });
            let task = json!({ "ContainerSpec": { "Mounts": [mount] }, "Placement": { "Constraints": constraints } });
            ServiceSpec::parse(&json!({ "Name": "a", "Mode": mode, "TaskTemplate": task })).unwrap()
        };
        let free = spec(Value::Null, json!(["node.labels.disk==ssd", "node.hostname!=h1"]));
        let warning = free.volume_warning().unwrap();
        assert!(warning.starts_with("the data of volume db stays on the host"), "{warning}");
        assert_eq!(spec(Value::Null, json!(["node.hostname == h1"])).volume_warning(), None);
        assert_eq!(spec(json!({ "Global": {} }), json!([])).volume_warning(), None);
    }
}
