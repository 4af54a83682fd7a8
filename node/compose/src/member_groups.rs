//! Translates `x-shoal.group`, and gives each member of a group its own volumes.

use serde_json::{Value, json};
use shoal_model::spec::member_group::{self, LABEL};
use shoal_model::spec::volumes::{COPIES, is_writable};

use crate::Service;
use crate::data::copies;
use crate::json::{entries, scalar, text};
use crate::storage::mounts;
use crate::translator::Translator;

const PRIMARY_PROBE: &str = "shoal.probe.primary";

impl Service {
    pub(crate) fn is_member_group(&self) -> bool {
        member_group::is_declared(&self.fields())
    }
}

/// Sets the labels that the setting stands for, and explains them in the plan.
pub(crate) fn declare(source: &Value, service: &mut Service) -> Result<(), String> {
    let setting = &source["x-shoal"]["group"];
    let is_valid_map = setting.is_object()
        && entries(setting).all(|(key, probe)| key == "primary" && !text(probe).is_empty());
    if is_valid_map || scalar(setting) == "true" {
        service.set_label(LABEL, "true");
    } else if !setting.is_null() && scalar(setting) != "false" {
        return Err(
            r#"x-shoal.group: expected true, or a map such as {primary: "http://:8008/primary"}"#
                .to_owned(),
        );
    }
    if let Some(probe) = setting["primary"].as_str() {
        if !source["labels"][PRIMARY_PROBE].is_null() {
            return Err(format!(
                "x-shoal.group.primary: it sets the label {PRIMARY_PROBE}. Keep only one of them"
            ));
        }
        service.container()["Labels"][PRIMARY_PROBE] = json!(probe);
    }
    if service.is_member_group() {
        service.notes.extend([
            format!(
                "is a group: each member has a name such as 1.{}, its own host, and its own volumes without a standby copy, which wait for that host",
                service.key
            ),
            "stops one member at a time for updates, drains and reboots, and only while the others are ready".to_owned(),
        ]);
    }
    Ok(())
}

impl Translator<'_> {
    /// Decides about a local volume that a group mounts. Returns false if none does.
    pub(crate) fn assign_to_members(&mut self, key: &str, name: &str, definition: &Value) -> bool {
        let mut users =
            Vec::from_iter(self.stack.services.iter_mut().filter(|service| mounts(service, name)));
        let has_other_users = users.len() > 1;
        let Some(group) = users.iter_mut().find(|service| service.is_member_group()) else {
            return false;
        };
        if name.contains(".Task.") || entries(&definition["driver_opts"]).next().is_some() {
            return true;
        }
        let fields = group.fields();
        let remedy = if !is_writable(&fields.task_template, name) {
            if copies(&fields, name).is_some() {
                return true;
            }
            format!(
                "Use a config or shared storage, or accept a separate volume on each host with the volume label {COPIES}: \"0\""
            )
        } else if has_other_users {
            "Give the other services another volume, or use shared storage".to_owned()
        } else if definition["external"] == true {
            format!(
                "Give it `name: \"{name}-{{{{.Task.Slot}}}}\"` for a volume per member, or use shared storage"
            )
        } else {
            rename_per_member(group, name);
            return true;
        };
        self.refusals.push(format!(
            "volumes.{key}: the members of the group {} are on different hosts, and cannot share it. {remedy}",
            group.key
        ));
        true
    }
}

fn rename_per_member(group: &mut Service, volume: &str) {
    let per_member = format!("{volume}-{{{{.Task.Slot}}}}");
    let count = group.fields().label(&format!("{COPIES}.{volume}")).map(str::to_owned);
    group.rename_volume(volume, &per_member);
    if let Some(count) = count {
        group.remove_volume_labels(volume);
        group.set_label(&format!("{COPIES}.{per_member}"), &count);
    }
}
