//! The named volumes of a spec: replicated volumes, and plain volumes that stay on the host where they were written.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use placement::Constraint;

use super::{Mode, ServiceSpec, SpecError, at, template, wrong};

/// File systems that another machine serves: the local driver mounts them, and each host finds the same data.
const SHARED: [&str; 7] = ["nfs", "nfs4", "cifs", "smb3", "ceph", "glusterfs", "9p"];

/// On how many further hosts a volume's data is kept: a label of the volume, or of the service with the volume's name behind it.
pub const COPIES: &str = "shoal.copies";
/// More copies than this cost more than they save.
const MOST_COPIES: u32 = 8;

/// The replicated volumes of a service. They are replicated and moved as one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Following {
    /// The sources of the mounts, sorted and never empty. Each may be a template over the service and the slot.
    pub names: Vec<String>,
    /// The number of standby copies: the largest that any of the volumes asks for.
    pub copies: u32,
    /// The values that the templates may use.
    service: Value,
}

impl Following {
    pub(crate) fn new(spec: &Value, names: Vec<String>, copies: u32) -> Self {
        Self { names, copies, service: json!({ "Name": spec["Name"], "Labels": spec["Labels"] }) }
    }

    /// The names of the volumes that a slot mounts, sorted.
    ///
    /// # Errors
    /// A name uses a template value other than the service and the slot.
    pub fn volumes(&self, slot: u32) -> Result<Vec<String>, SpecError> {
        let names = self.names.iter().map(|name| self.expand(name, slot));
        Ok(names.collect::<Result<BTreeSet<_>, _>>()?.into_iter().collect())
    }

    /// The first of [`Self::volumes`]. All volumes of a slot have the same writer and standby hosts.
    ///
    /// # Errors
    /// As for [`Self::volumes`].
    pub fn of_slot(&self, slot: u32) -> Result<String, SpecError> {
        Ok(self.volumes(slot)?.into_iter().next().unwrap_or_default())
    }

    /// The volume that the mount source `name` stands for in a slot.
    pub(crate) fn expand(&self, name: &str, slot: u32) -> Result<String, SpecError> {
        // Names are expanded at every lease renewal, and most need no template engine.
        let simple = name.replace("{{.Task.Slot}}", &slot.to_string());
        if !simple.contains("{{") {
            return Ok(simple);
        }
        let words = json!({ "Service": self.service, "Task": { "Slot": slot.to_string() } });
        template::expand(name, &words).map_err(|error| {
            wrong(format!(
                "volume '{name}': the name of a replicated volume can be made of .Service.Name, .Service.Labels and .Task.Slot alone: {error}"
            ))
        })
    }
}

pub(crate) fn volume_mounts(task: &Value) -> impl Iterator<Item = &Value> {
    let mounts = at(task, &["ContainerSpec", "Mounts"]).and_then(Value::as_array);
    mounts.into_iter().flatten().filter(|mount| mount["Type"] == "volume")
}

/// Whether a task template mounts the volume `source` with write access.
pub(crate) fn is_writable(task: &Value, source: &str) -> bool {
    volume_mounts(task).any(|mount| mount["Source"] == source && mount["ReadOnly"] != true)
}

/// The volumes that the spec labels as replicated, if any.
pub(crate) fn following(
    spec: &Value,
    task: &Value,
    mode: Mode,
) -> Result<Option<Following>, SpecError> {
    let (mut names, mut most) = (BTreeSet::new(), 0);
    for mount in volume_mounts(task) {
        let name = mount["Source"].as_str().unwrap_or_default();
        let of_service = spec["Labels"].get(format!("{COPIES}.{name}"));
        let labels = [mount["VolumeOptions"]["Labels"].get(COPIES), of_service];
        let Some(asked) = labels.into_iter().flatten().find(|it| !it.is_null()) else { continue };
        let copies = asked.as_str().and_then(|text| text.trim().parse::<u32>().ok());
        let Some(copies) = copies.filter(|copies| *copies <= MOST_COPIES) else {
            return Err(wrong(format!(
                "label {COPIES} of volume '{name}': expected a number from 0 to {MOST_COPIES}, got {asked}"
            )));
        };
        if name.is_empty() {
            return Err(wrong(format!("label {COPIES}: an anonymous volume cannot be replicated")));
        }
        if copies == 0 {
            continue;
        }
        if mode.is_global() {
            return Err(wrong(format!(
                "label {COPIES} of volume '{name}': a global service runs on every host, and a replicated volume is on one host at a time. Use mode replicated or replicated-job"
            )));
        }
        if !left_behind(task).iter().any(|local| local == name) {
            return Err(wrong(format!(
                "label {COPIES} of volume '{name}': only plain volumes of the local driver can be replicated, and this volume uses another driver, a network file system or tmpfs. Remove the label"
            )));
        }
        names.insert(name.to_owned());
        most = most.max(copies);
    }
    Ok((!names.is_empty()).then(|| Following::new(spec, names.into_iter().collect(), most)))
}

/// The named volumes of a task's template that exist on each host anew.
pub(crate) fn left_behind(task: &Value) -> Vec<String> {
    let mounts = volume_mounts(task);
    let stays = |mount: &&Value| {
        let driver = &mount["VolumeOptions"]["DriverConfig"];
        let local = matches!(driver["Name"].as_str().unwrap_or_default(), "" | "local");
        let option = |name: &str| driver["Options"][name].as_str().unwrap_or_default();
        let kind = option("type");
        let shared = SHARED.contains(&kind) || option("o").contains("addr=");
        local && !shared && kind != "tmpfs"
    };
    let names = mounts.filter(stays).filter_map(|mount| mount["Source"].as_str());
    let mut names: Vec<String> = names.filter(|name| !name.is_empty()).map(str::to_owned).collect();
    names.sort();
    names.dedup();
    names
}

/// The engine's plugins that a task needs, as placement names them. What every engine has is none.
pub(crate) fn plugins(task: &Value) -> BTreeSet<String> {
    let mounts = volume_mounts(task);
    let drivers =
        mounts.filter_map(|mount| mount["VolumeOptions"]["DriverConfig"]["Name"].as_str());
    let foreign = drivers.filter(|driver| !matches!(*driver, "" | "local"));
    foreign.map(|driver| format!("Volume/{driver}")).collect()
}

impl ServiceSpec {
    fn is_replicated(&self, name: &String) -> bool {
        self.follows.as_ref().is_some_and(|follows| follows.names.contains(name))
    }

    /// Whether rebalancing may move a replica: it must find the data of all its named volumes on the new host.
    pub fn moves_for_evenness(&self) -> bool {
        let has_copies = self.follows.as_ref().is_some_and(|follows| follows.copies > 0);
        let goes_along = |name: &String| has_copies && self.is_replicated(name);
        !self.runs_once() && self.left_behind.iter().all(goes_along)
    }

    /// The named volumes that stay on their host when a replica moves.
    pub(crate) fn plain_volumes(&self) -> Vec<&str> {
        let plain = self.left_behind.iter().filter(|name| !self.is_replicated(name));
        plain.map(String::as_str).collect()
    }

    /// Checks that no two replicas write one volume that the spec labels as replicated.
    ///
    /// # Errors
    /// Names the volume and the remedy.
    pub(crate) fn check_following(&self, task: &Value) -> Result<(), SpecError> {
        let Some(follows) = &self.follows else { return Ok(()) };
        let most = self.scale.map_or(self.replicas, |range| range.most.max(self.replicas));
        for name in &follows.names {
            let is_common = follows.expand(name, 1)? == follows.expand(name, 2)?;
            if most > 1 && is_common && self.mode == Mode::Replicated && is_writable(task, name) {
                return Err(wrong(format!(
                    "{most} replicas cannot write one replicated volume '{name}': give each its own with source={name}-{{{{.Task.Slot}}}}"
                )));
            }
        }
        Ok(())
    }

    /// Checks that no replicated volume has mount options. The engine mounts such a volume only while a container uses it, so
    /// replication would copy an empty directory. Parsing does not check this, because stored specs may have such volumes.
    ///
    /// # Errors
    /// Names the volume and the remedy.
    pub(crate) fn check_mount_options(&self, task: &Value) -> Result<(), SpecError> {
        let has_options = |mount: &&Value| {
            let options = mount["VolumeOptions"]["DriverConfig"]["Options"].as_object();
            options.is_some_and(|options| options.keys().any(|key| key != "size"))
        };
        let mut sources = volume_mounts(task).filter(has_options).map(|mount| &mount["Source"]);
        let replicated = |source: &Value| {
            source.as_str().map(str::to_owned).filter(|name| self.is_replicated(name))
        };
        sources.find_map(replicated).map_or(Ok(()), |name| {
            Err(wrong(format!(
                "label {COPIES} of volume '{name}': a volume with mount options cannot be replicated, because the engine mounts it only while a container uses it. Remove the options (driver_opts) or the label"
            )))
        })
    }

    /// A warning about named volumes that are not replicated; none if the service is pinned to one host.
    pub fn volume_warning(&self) -> Option<String> {
        let stays = self.mode != Mode::Replicated
            || self.constraints.iter().any(Constraint::names_one_host);
        let names = self.plain_volumes().join(", ");
        (!stays && !names.is_empty()).then(|| {
            format!(
                "the data of volume {names} stays on the host where it is written: a replica that starts on another host finds an empty volume. volume-label={COPIES}=1 makes it follow, --constraint node.hostname==NAME keeps the replica there"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_lies_on_one_host_alone_is_left_behind() {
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
        assert_eq!(left_behind(&task), ["app", "db"]);
        assert!(left_behind(&json!({})).is_empty());
        assert_eq!(plugins(&task), ["Volume/rexray/ebs".to_owned()].into());
    }

    #[test]
    fn one_volume_of_each_replica_can_follow() {
        let parsed = |replicas: u32, source: &str, more: Value| {
            let mount = json!({ "Type": "volume", "Source": source, "Target": "/d", "VolumeOptions": { "Labels": { COPIES: "2" } } });
            let spec = json!({
                "Name": "db", "Mode": { "Replicated": { "Replicas": replicas } }, "UpdateConfig": more,
                "TaskTemplate": { "ContainerSpec": { "Mounts": [mount] } },
            });
            let parsed = ServiceSpec::parse(&spec)?;
            parsed.check_following(&spec["TaskTemplate"]).map(|()| parsed)
        };
        let spec = parsed(1, "data", Value::Null).unwrap();
        assert_eq!(spec.volume_warning(), None);
        assert!(spec.moves_for_evenness());
        let own = parsed(3, "{{.Service.Name}}-{{.Task.Slot}}", Value::Null).unwrap().follows;
        assert_eq!(own.unwrap().of_slot(3), Ok("db-3".to_owned()));
        let why = |result: Result<ServiceSpec, SpecError>| result.unwrap_err().to_string();
        let shared = why(parsed(2, "data", Value::Null));
        assert!(shared.ends_with("with source=data-{{.Task.Slot}}"), "{shared}");
        assert!(why(parsed(1, "{{.Node.Hostname}}", Value::Null)).contains(".Task.Slot alone"));
        assert!(parsed(1, "data", json!({ "Order": "start-first" })).is_ok());
    }

    fn with_mounts(mounts: Value) -> (ServiceSpec, Value) {
        let task = json!({ "ContainerSpec": { "Mounts": mounts } });
        (ServiceSpec::parse(&json!({ "Name": "db", "TaskTemplate": task })).unwrap(), task)
    }

    fn labelled(source: &str, copies: &str) -> Value {
        json!({ "Type": "volume", "Source": source, "VolumeOptions": { "Labels": { COPIES: copies } } })
    }

    #[test]
    fn several_volumes_form_one_group_with_the_largest_number_of_copies() {
        let mounts = [("wal", "1"), ("data-{{.Task.Slot}}", "2"), ("cache", "0")];
        let (spec, _) = with_mounts(mounts.map(|(name, copies)| labelled(name, copies)).into());
        assert_eq!(spec.plain_volumes(), ["cache"]);
        let follows = spec.follows.unwrap();
        assert_eq!(follows.volumes(1).unwrap(), ["data-1", "wal"]);
        assert_eq!(follows.copies, 2);
    }

    #[test]
    fn a_replicated_volume_with_mount_options_parses_but_fails_the_check() {
        let mut mount = labelled("data", "1");
        let options = json!({ "type": "none", "o": "bind", "device": "/srv" });
        mount["VolumeOptions"]["DriverConfig"] = json!({ "Options": options });
        let (spec, task) = with_mounts(json!([mount]));
        let refusal = spec.check_mount_options(&task).unwrap_err().to_string();
        assert!(refusal.contains("'data': a volume with mount options"), "{refusal}");
        let (spec, task) = with_mounts(json!([labelled("data", "1")]));
        assert_eq!(spec.check_mount_options(&task), Ok(()));
    }

    #[test]
    fn who_may_lose_sight_of_data_is_told_when_the_service_is_made() {
        let spec = |mode: Value, constraints: Value| {
            let mount = json!({ "Type": "volume", "Source": "db", "Target": "/d" });
            let task = json!({ "ContainerSpec": { "Mounts": [mount] }, "Placement": { "Constraints": constraints } });
            ServiceSpec::parse(&json!({ "Name": "a", "Mode": mode, "TaskTemplate": task })).unwrap()
        };
        let free = spec(Value::Null, json!(["node.labels.disk==ssd", "node.hostname!=h1"]));
        let said = free.volume_warning().unwrap();
        assert!(said.starts_with("the data of volume db stays on the host"), "{said}");
        assert!(!free.moves_for_evenness());
        assert_eq!(spec(Value::Null, json!(["node.hostname == h1"])).volume_warning(), None);
        assert_eq!(spec(json!({ "Global": {} }), json!([])).volume_warning(), None);
    }
}
