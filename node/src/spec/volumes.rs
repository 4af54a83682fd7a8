//! Named volumes: whose data stays on the host where it was written, and which one's follows its replica.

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

/// The volume of a service whose data is where its replica is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Following {
    /// As in the mount: it may name the service and the slot.
    pub name: String,
    pub copies: u32,
    /// What the name may speak of.
    service: Value,
}

impl Following {
    /// What the volume of a slot is called.
    ///
    /// # Errors
    /// Its name speaks of something else than the service and the slot.
    pub fn of_slot(&self, slot: u32) -> Result<String, SpecError> {
        let words = json!({ "Service": self.service, "Task": { "Slot": slot.to_string() } });
        template::expand(&self.name, &words).map_err(|error| {
            wrong(format!(
                "volume '{}': the name of a volume that follows can be made of .Service.Name, .Service.Labels and .Task.Slot alone: {error}",
                self.name
            ))
        })
    }
}

/// The volume that is to follow the replicas, if there is one.
pub(crate) fn following(
    spec: &Value,
    task: &Value,
    mode: Mode,
) -> Result<Option<Following>, SpecError> {
    let mounts = at(task, &["ContainerSpec", "Mounts"]).and_then(Value::as_array);
    let mut found: Option<Following> = None;
    for mount in mounts.into_iter().flatten().filter(|mount| mount["Type"] == "volume") {
        let name = mount["Source"].as_str().unwrap_or_default();
        let of_service = spec["Labels"].get(format!("{COPIES}.{name}"));
        let asked = mount["VolumeOptions"]["Labels"].get(COPIES).or(of_service);
        let Some(asked) = asked.filter(|asked| !asked.is_null()) else { continue };
        let copies = asked.as_str().and_then(|text| text.trim().parse::<u32>().ok());
        let Some(copies) = copies.filter(|copies| *copies <= MOST_COPIES) else {
            return Err(wrong(format!(
                "label {COPIES} of volume '{name}': expected a number from 0 to {MOST_COPIES}, got {asked}"
            )));
        };
        if name.is_empty() {
            return Err(wrong(format!("label {COPIES}: a volume without a name cannot follow")));
        }
        if copies == 0 {
            continue;
        }
        if mode != Mode::Replicated {
            return Err(wrong(format!(
                "label {COPIES} of volume '{name}': only the volumes of replicated services follow; what a global service or a job writes stays on its host"
            )));
        }
        if !left_behind(task).iter().any(|local| local == name) {
            return Err(wrong(format!(
                "label {COPIES} of volume '{name}': it is on storage that all hosts reach already; take the label away"
            )));
        }
        if found.as_ref().is_some_and(|other| other.name != name) {
            return Err(wrong(format!(
                "label {COPIES}: one volume of a service can follow, for the copies of two would be of different moments. Put both folders into '{name}'"
            )));
        }
        let service = json!({ "Name": spec["Name"], "Labels": spec["Labels"] });
        found = Some(Following { name: name.to_owned(), copies, service });
    }
    Ok(found)
}

/// The named volumes of a task's template that exist on each host anew.
pub(crate) fn left_behind(task: &Value) -> Vec<String> {
    let mounts = at(task, &["ContainerSpec", "Mounts"]).and_then(Value::as_array);
    let mounts = mounts.into_iter().flatten().filter(|mount| mount["Type"] == "volume");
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
    let mounts = at(task, &["ContainerSpec", "Mounts"]).and_then(Value::as_array);
    let mounts = mounts.into_iter().flatten().filter(|mount| mount["Type"] == "volume");
    let drivers =
        mounts.filter_map(|mount| mount["VolumeOptions"]["DriverConfig"]["Name"].as_str());
    let foreign = drivers.filter(|driver| !matches!(*driver, "" | "local"));
    foreign.map(|driver| format!("Volume/{driver}")).collect()
}

impl ServiceSpec {
    /// A replica may be moved for evenness alone. One that has written to a volume would find another one empty, where that does
    /// not follow it.
    pub fn moves_for_evenness(&self) -> bool {
        let follows = self.follows.as_ref().filter(|follows| follows.copies > 0);
        let goes_along = |name: &String| follows.is_some_and(|follows| follows.name == *name);
        !self.runs_once() && self.left_behind.iter().all(goes_along)
    }

    /// Volumes that nothing is said about, as if each had followed without copies: one of them may have been told to once.
    pub(crate) fn followed(&self, spec: &Value) -> impl Iterator<Item = Following> {
        let service = json!({ "Name": spec["Name"], "Labels": spec["Labels"] });
        let alone = |follows: &Following| {
            self.replicas <= 1 || follows.of_slot(1).ok() != follows.of_slot(2).ok()
        };
        let names = self.left_behind.iter().cloned();
        names.map(move |name| Following { name, copies: 0, service: service.clone() }).filter(alone)
    }

    /// Each replica has a following volume of its own, and is alone with it.
    ///
    /// # Errors
    /// In words, where that is not so.
    pub(crate) fn check_following(&self) -> Result<(), SpecError> {
        let Some(follows) = &self.follows else { return Ok(()) };
        let (name, first) = (&follows.name, follows.of_slot(1)?);
        let most = self.scale.map_or(self.replicas, |range| range.most.max(self.replicas));
        if most > 1 && follows.of_slot(2)? == first {
            return Err(wrong(format!(
                "{most} replicas cannot write one volume '{name}' whose data follows: give each its own with source={name}-{{{{.Task.Slot}}}}"
            )));
        }
        if self.update.start_first || self.rollback.start_first {
            return Err(wrong(format!(
                "the order start-first would have two tasks write volume '{name}' at a time: take stop-first"
            )));
        }
        Ok(())
    }

    /// What somebody who keeps data in volumes should know when the service is made; none where it stays on one host.
    pub fn volume_warning(&self) -> Option<String> {
        let stays = self.mode != Mode::Replicated
            || self.constraints.iter().any(Constraint::names_one_host);
        let follows = |name: &&String| self.follows.as_ref().is_some_and(|it| it.name == **name);
        let names: Vec<&str> =
            self.left_behind.iter().filter(|name| !follows(name)).map(String::as_str).collect();
        let names = names.join(", ");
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
            ServiceSpec::parse(&spec).and_then(|spec| spec.check_following().map(|()| spec))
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
        assert!(why(parsed(1, "data", json!({ "Order": "start-first" }))).contains("stop-first"));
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
