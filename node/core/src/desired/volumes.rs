//! Shared volumes: defined once for the cluster, and the same on every host.
//!
//! The definition gives the data's location: a server that the hosts mount, or a volume plugin. It is copied into each
//! task's mount, so every engine creates the volume on first use.

use membership::record::{Key, Kind};
use membership::registers::Registers;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_model::io::answers::VolumeInfo;
use shoal_model::record_keys;
use shoal_model::spec::json::name_of;

/// Volume label: With `docker volume create --label`, `true`
/// [defines the volume](docs/guides/database.md#shared-storage) on all hosts.
pub const SHARED: &str = "shoal.shared";

/// The body of a `Kind::Volume` record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SharedVolumeBody {
    pub v: u16,
    /// As Docker's clients send it to `volumes/create`.
    pub spec: Value,
}

/// Returns the register of a volume name. It is the same on every node.
pub(crate) fn key(name: &str) -> Key {
    record_keys::shared_volume(name)
}

pub(crate) fn read(registers: &Registers, name: &str) -> Option<Value> {
    let body = registers.get(&key(name))?.body.as_deref()?;
    serde_json::from_slice::<SharedVolumeBody>(body).ok().map(|body| body.spec)
}

pub(crate) fn all(registers: &Registers) -> Vec<VolumeInfo> {
    let records = registers.live(Kind::Volume).filter_map(|(_, record)| record.body.as_deref());
    let specs = records.filter_map(|body| serde_json::from_slice::<SharedVolumeBody>(body).ok());
    let view = |spec: Value| {
        let name = name_of(&spec).unwrap_or_default().to_owned();
        VolumeInfo { name, spec: spec.into() }
    };
    specs.map(|body| view(body.spec)).collect()
}

#[cfg(test)]
mod tests {
    use membership::clock::Clock;
    use membership::id::{CellId, NodeId};
    use membership::time::Wall;
    use serde_json::json;

    use super::*;
    use crate::desired::edits::apply_definitions;

    #[test]
    fn mount_receives_the_shared_volume_definition() {
        let mut registers = Registers::new(CellId(0));
        let spec = json!({ "Name": "data", "DriverOpts": { "type": "nfs" }, "Labels": { SHARED: "true" } });
        let body = serde_json::to_vec(&json!({ "v": 1, "spec": spec })).unwrap();
        let record =
            registers.draft(key("data"), Some(body), NodeId(1), &mut Clock::default(), Wall(1));
        registers.merge(record.unwrap().unwrap());
        let mount = |name: &str| json!({ "Type": "volume", "Source": name, "Target": "/d" });
        let mut task = json!({ "ContainerSpec": { "Mounts": [mount("data"), mount("own")] } });
        assert_eq!(apply_definitions(&mut task, &registers), ["data".to_owned()].into());
        let mounts = &task["ContainerSpec"]["Mounts"];
        let driver = json!({ "Name": "local", "Options": { "type": "nfs" } });
        assert_eq!(mounts[0]["VolumeOptions"]["DriverConfig"], driver);
        assert_eq!(mounts[1], mount("own"));
        assert_eq!(all(&registers).len(), 1);
        assert_eq!(apply_definitions(&mut json!({}), &registers).len(), 0);
    }
}
