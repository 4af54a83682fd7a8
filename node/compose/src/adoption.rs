//! The first stage of an adoption, in which the stack has to prove itself on the host of Compose's containers.

use serde_json::json;
use shoal_model::spec::volumes::COPIES;
use shoal_model::spec::{backup, volume_policy};

use crate::Service;
use crate::data::pinned_host;

impl Service {
    /// Whether the service has volumes, and could take them to another host.
    pub fn can_move_data(&self) -> bool {
        let fields = self.fields();
        fields.task_template.volume_names().next().is_some()
            && pinned_host(&fields).is_none()
            && !fields.mode.kind().is_global()
    }

    /// Keeps the service on `host`, and its volumes unreplicated, so that removing it leaves the volumes as Compose needs them.
    /// Labels on a volume stay, because they are part of the task template, and changing them later would restart the task.
    pub fn hold_on(&mut self, host: &str) {
        if self.can_move_data() {
            self.add_constraint(&format!("node.hostname=={host}"));
        }
        // A pinned service cannot be in a bundle.
        self.remove_bundle_label();
        let fields = self.fields();
        let mounts = fields.container().mounts.iter();
        let mut volume_labels = mounts.flat_map(|mount| &mount.volume_options.labels);
        if volume_labels.any(|(name, value)| name.starts_with(COPIES) && value != "0") {
            return;
        }
        let Some(labels) = self.spec["Labels"].as_object_mut() else { return };
        labels.retain(|name, value| {
            let leaves_data_out =
                name == backup::EXCLUDE || name == backup::TARGETS && value == "none";
            (leaves_data_out || !backup::LABELS.contains(&name.as_str()))
                && !volume_policy::LABELS.contains(&name.as_str())
        });
        for volume in fields.task_template.volume_names() {
            if let Some(copies) = labels.get_mut(&format!("{COPIES}.{volume}")) {
                *copies = json!("0");
            }
        }
    }
}
