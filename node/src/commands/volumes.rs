//! Commands about shared volumes: defined for the whole cluster, and removed.

use membership::time::Now;
use serde_json::Value;

use crate::desired::tenures::Tenure;
use crate::desired::volumes::{self, Body};
use crate::io::answers::VolumeInfo;
use crate::io::command::{Outcome, Refused, done, refused};
use crate::node::Node;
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

    pub(crate) fn remove_volume(&mut self, name: &str, now: Now) -> Outcome {
        let key = volumes::key(name);
        let tenure = Tenure::read(self.view.registers(), name);
        if volumes::read(self.view.registers(), name).is_none() && tenure.is_none() {
            return Err(refused(Refused::NotFound, format!("get {name}: no such volume")));
        }
        let mounts = |service: &&crate::desired::services::Service| {
            volumes::mounted(&service.task_template).any(|mounted| mounted == name)
                || service.groups.contains_key(name)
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
