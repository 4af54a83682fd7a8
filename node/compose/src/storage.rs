//! Keeps each named volume with its services. Under Compose a volume is always there, but in a cluster a service that fails
//! over would find an empty one. Unless the file decides otherwise, the volume is therefore replicated.

use serde_json::{Value, json};
use shoal_model::spec::backup::BackupPolicy;
use shoal_model::spec::scale::SCALE_LABEL;
use shoal_model::spec::schedule;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::volume_policy::VolumePolicy;
use shoal_model::spec::volumes::{COPIES, is_writable};
use shoal_model::spec::written_data::{self, PROJECT_DIRECTORIES, Storage};

use crate::data::{copies, is_below, is_remote_device, pin_constraint, pinned_host};
use crate::json::{entries, text};
use crate::together::Tie;
use crate::translator::Translator;
use crate::{Service, VolumeScope};

impl Translator<'_> {
    /// Returns what services share on their host without replication.
    pub(crate) fn protect_volumes(&mut self) -> Vec<Tie> {
        let mut undecided = Vec::new();
        for (key, definition) in entries(&self.project["volumes"]) {
            let name = self.name_of(key, definition);
            let device = text(&definition["driver_opts"]["device"]);
            if !matches!(text(&definition["driver"]), "" | "local")
                || is_remote_device(device)
                || self.environment.find_volume(&name) == Some(VolumeScope::Shared)
            {
                self.stack.shared_sources.insert(name);
            } else if !self.assign_to_members(key, &name, definition)
                && self.needs_decision(key, &name, definition)
            {
                undecided.push((key, name));
            }
        }
        let ties = self.find_ties(&undecided.iter().map(|(_, name)| name.as_str()).collect());
        let by_volumes = Vec::from_iter(undecided.iter().map(|(_, name)| self.tie_by_volume(name)));
        // A pin spreads through everything that is shared, until no further service gets one.
        while by_volumes.iter().chain(&ties).any(|tie| self.share_pin(tie)) {}
        for (key, name) in undecided {
            for service in self.stack.services.iter_mut().filter(|service| mounts(service, &name)) {
                if let Err(reason) = replicate(service, &name) {
                    self.refusals.push(format!(
                        "volumes.{key}: {reason}. Pin the service with the constraint node.hostname==HOST, put the volume on shared storage with driver_opts, or accept a separate volume on each host with the volume label {COPIES}: \"0\""
                    ));
                }
            }
        }
        self.label_project_directories();
        ties
    }

    /// Tells the cluster which bind mounts of a pinned service belong to the project, so that it backs them up.
    fn label_project_directories(&mut self) {
        let root = self.environment.project_directory().trim_end_matches('/');
        for service in &mut self.stack.services {
            let fields = service.fields();
            if root.is_empty() || pin_constraint(&fields).is_none() {
                continue;
            }
            let mut written = written_data::list(&fields);
            written.retain(|data| {
                data.storage == Storage::HostPath
                    && is_below(&data.source, root)
                    && self.environment.is_directory(&data.source)
            });
            if written.is_empty() {
                continue;
            }
            let targets = Vec::from_iter(written.into_iter().map(|data| data.target)).join(",");
            if fields.mode.kind().is_job() && fields.label(schedule::LABEL).is_none() {
                // A new label would run the stored job again.
                service.add_field("Labels", PROJECT_DIRECTORIES, json!(targets), None);
            } else {
                service.spec["Labels"][PROJECT_DIRECTORIES] = json!(targets);
            }
        }
    }

    fn needs_decision(&mut self, key: &str, name: &str, definition: &Value) -> bool {
        let users = self.stack.services.iter().filter(|service| mounts(service, name));
        let users = Vec::from_iter(users.map(Service::fields));
        if users.iter().all(|user| user.mode.kind().is_global())
            || users.iter().any(|user| copies(user, name).is_some())
        {
            return false;
        }
        let scope = self.environment.find_volume(name);
        if definition["external"] == true && scope.is_none() {
            self.refusals.push(format!(
                "volumes.{key}: this node does not know the external volume {name}. Create it, or if it is on another host, set {COPIES}.{name} to 1 or 0 in deploy.labels"
            ));
        }
        if let (true, Some(VolumeScope::Local(host))) = (definition["external"] == true, scope)
            && let Some(pin) = users.iter().filter_map(pinned_host).find(|pin| *pin != host)
        {
            self.refusals.push(format!(
                "volumes.{key}: the external volume {name} is on {host}, but a service that mounts it is pinned to {pin}. Change the pin, or if that host has the volume too, set {COPIES}.{name} to 0 in deploy.labels"
            ));
        }
        entries(&definition["driver_opts"]).next().is_none()
    }
}

pub(crate) fn mounts(service: &Service, volume: &str) -> bool {
    service.fields().task_template.volume_names().any(|name| name == volume)
}

pub(crate) fn has_several_replicas(spec: &SubmittedSpec) -> bool {
    spec.mode.count().is_some_and(|count| count > 1)
        || spec.label(SCALE_LABEL).is_some_and(|range| !range.ends_with("..1"))
}

/// Uses the service's label instead of the volume's, which would change the task template.
fn replicate(service: &mut Service, volume: &str) -> Result<(), String> {
    let fields = service.fields();
    let policy = BackupPolicy::parse(&fields).unwrap_or_default();
    if pin_constraint(&fields).is_some() {
        if policy.pinned_sources().any(|source| source == volume) {
            // The label states that the volume is meant to have no standby copy.
            service.spec["Labels"][format!("{COPIES}.{volume}")] = "0".into();
        }
        service
            .notes
            .push(format!("volume {volume} is not replicated, because the service is pinned"));
        return Ok(());
    }
    let has_several = has_several_replicas(&fields);
    if fields.mode.kind().is_global()
        || has_several && !volume.contains(".Task.") && is_writable(&fields.task_template, volume)
    {
        return Err(format!("the replicas of {} cannot share it between hosts", service.key));
    }
    service.spec["Labels"][format!("{COPIES}.{volume}")] = json!("1");
    let consequence = if VolumePolicy::parse(&fields).is_ok_and(|policy| policy.waits_for_host) {
        "after a crash it waits for its host"
    } else {
        "a crash loses its latest writes"
    };
    let note = format!("volume {volume} is replicated if there is a second host; {consequence}");
    service.replication_notes.push((volume.to_string(), note.clone()));
    service.notes.push(note);
    Ok(())
}
