//! Commands about shared volumes: defined for the whole cluster, and removed.

use membership::time::Now;
use serde_json::Value;

use crate::desired::tenures::Tenure;
use crate::desired::volumes::{self, Body};
use crate::io::answers::VolumeInfo;
use crate::io::command::{CommandError, Outcome, Refused, done, refused};
use crate::node::Node;
use crate::spec::{PARTITION_LABEL, ServiceSpec};
use crate::volumes::SINCE_PROTOCOL;

impl Node {
    pub(crate) fn create_volume(&mut self, spec: Value, now: Now) -> Outcome {
        let name = spec["Name"].as_str().unwrap_or_default().to_owned();
        if name.is_empty() {
            let text = "a shared volume needs a name: that is what every host knows it by";
            return Err(refused(Refused::Invalid, text));
        }
        let old = self.view.members().older_than(SINCE_PROTOCOL);
        if !old.is_empty() {
            let text = format!(
                "no volume can be shared while members run an older shoal, which would start tasks with an empty one: upgrade {}. Nothing was created",
                old.join(", ")
            );
            return Err(refused(Refused::Conflict, text));
        }
        match volumes::read(self.view.registers(), &name) {
            Some(there) if there == spec => return Ok((Vec::new(), done())),
            Some(_) => {
                let text = format!(
                    "volume {name} is there already, with another definition: remove it first. The data on the share stays"
                );
                return Err(refused(Refused::Conflict, text));
            }
            None => {}
        }
        let key = volumes::key(&name);
        let record = self.draft(key.kind, key.id, Self::body(&Body { v: 1, spec })?, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// What may happen to a service whose data follows it while the cluster is cut in parts. It is decided when the first such
    /// volume is asked for, and written down, for what is decided later would change under data that is written.
    pub(crate) fn decide_partition(
        &self,
        parsed: &ServiceSpec,
        spec: &Value,
        before: Option<&String>,
    ) -> Result<(Option<String>, Option<String>), CommandError> {
        let Some(follows) = &parsed.follows else { return Ok((before.cloned(), None)) };
        let old = self.view.members().older_than(SINCE_PROTOCOL);
        if !old.is_empty() {
            let text = format!(
                "the data of volume {} cannot follow while members run an older shoal, which would start its task with an empty one: upgrade {}. Nothing was changed",
                follows.names.join(", "),
                old.join(", ")
            );
            return Err(refused(Refused::Conflict, text));
        }
        if before.is_some() || spec["Labels"].get(PARTITION_LABEL).is_some() {
            return Ok((before.cloned(), None));
        }
        if self.view.members().quorum().1 >= 3 {
            return Ok((Some("fenced".to_owned()), None));
        }
        let text = format!(
            "with fewer than three hosts, each part of a cut cluster goes on writing volume {}: both states are kept, and you choose. With three, label {PARTITION_LABEL}=fenced has one part write alone",
            follows.names.join(", ")
        );
        Ok((Some("available".to_owned()), Some(text)))
    }

    pub(crate) fn is_shared(&self, volume: &str) -> bool {
        volumes::read(self.view.registers(), volume).is_some()
    }

    pub(crate) fn remove_volume(&mut self, name: &str, now: Now) -> Outcome {
        let key = volumes::key(name);
        let tenure = Tenure::read(self.view.registers(), name);
        if volumes::read(self.view.registers(), name).is_none() && tenure.is_none() {
            return Err(refused(Refused::NotFound, format!("get {name}: no such volume")));
        }
        let mounts = |service: &&crate::desired::services::Service| {
            volumes::mounted(&service.task_template).any(|mounted| mounted == name)
                || service.tenures.values().any(|tenure| tenure.volume == name)
        };
        let users: Vec<&str> =
            self.view.services().iter().filter(mounts).map(|service| service.name()).collect();
        if !users.is_empty() {
            let text = format!("remove {name}: volume is in use by services: {}", users.join(", "));
            return Err(refused(Refused::Conflict, text));
        }
        let (key, body) = match tenure {
            Some(tenure) => {
                let removed = Tenure { removed: true, ..tenure };
                (Tenure::key(name), Some(removed.stored()))
            }
            None => (key, None),
        };
        let record = self.draft(key.kind, key.id, body, now)?;
        Ok((record.into_iter().collect(), done()))
    }

    /// Volumes that are the same on every host.
    pub fn volumes(&self) -> Vec<VolumeInfo> {
        volumes::all(self.view.registers())
    }
}
