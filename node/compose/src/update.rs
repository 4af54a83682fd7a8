//! Completes a translated spec with the state of the cluster: ids, image digests, and the values that a deploy must not reset.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::scale::{KEEP_LABEL, SCALE_LABEL};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{is_equivalent, with_replicas};

use crate::assets::reference_fields;
use crate::json::{entries, items, text};
use crate::{Service, defaults};

/// The lists whose order has no meaning, and differs between Compose and the versions of the Docker CLI.
const UNORDERED: [&str; 8] = [
    "/TaskTemplate/ContainerSpec/Env",
    "/TaskTemplate/ContainerSpec/Hosts",
    "/TaskTemplate/ContainerSpec/Mounts",
    "/TaskTemplate/ContainerSpec/Secrets",
    "/TaskTemplate/ContainerSpec/Configs",
    "/TaskTemplate/ContainerSpec/Ulimits",
    "/TaskTemplate/Networks",
    "/EndpointSpec/Ports",
];

/// Sets the image of a spec, and its platforms unless the spec has some.
pub fn set_image(spec: &mut Value, image: &str, platforms: &Value) {
    let task = &mut spec["TaskTemplate"];
    task["ContainerSpec"]["Image"] = json!(image);
    if task["Placement"]["Platforms"].is_null() && items(platforms).next().is_some() {
        task["Placement"]["Platforms"] = platforms.clone();
    }
}

impl Service {
    fn list_mut(&mut self, pointer: &str) -> impl Iterator<Item = &mut Value> + use<'_> {
        self.spec.pointer_mut(pointer).and_then(Value::as_array_mut).into_iter().flatten()
    }

    pub fn bind_network(&mut self, name: &str, target: &str) {
        for attachment in self.list_mut("/TaskTemplate/Networks") {
            if attachment["Target"] == name {
                attachment["Target"] = json!(target);
            }
        }
    }

    /// Mounts the volume `new_name` wherever the service mounts `name`.
    pub fn rename_volume(&mut self, name: &str, new_name: &str) {
        for mount in self.list_mut("/TaskTemplate/ContainerSpec/Mounts") {
            if mount["Source"] == name {
                mount["Source"] = json!(new_name);
            }
        }
    }

    /// Points the unbound references to `name` at one version of the secret or config. It has no id until it is created.
    pub fn bind_asset(&mut self, kind: AssetKind, name: &str, version: &str, id: Option<&str>) {
        let [list, name_field, id_field] = reference_fields(kind);
        for reference in self.list_mut(&format!("/TaskTemplate/ContainerSpec/{list}")) {
            if reference[name_field] == name && reference[id_field].is_null() {
                reference[name_field] = json!(version);
                reference[id_field] = json!(id);
            }
        }
    }

    /// Keeps the digest of the stored spec if the file names the same tag. Returns whether it does.
    pub fn keep_image(&mut self, stored: &Value) -> bool {
        let task = &stored["TaskTemplate"];
        let running = text(&task["ContainerSpec"]["Image"]);
        let tag = running.split('@').next().unwrap_or_default();
        let wanted = self.fields().container().image.clone();
        let is_same = wanted == running || wanted == tag;
        if is_same {
            set_image(&mut self.spec, running, &task["Placement"]["Platforms"]);
        }
        is_same
    }

    /// Like [`Self::keep_image`], for init containers and sidecars.
    pub fn keep_auxiliary_images(&mut self, stored: &Value) {
        let labels = &mut self.container()["Labels"];
        for (name, pinned) in entries(&stored["TaskTemplate"]["ContainerSpec"]["Labels"]) {
            let is_image = name.starts_with("shoal.") && name.ends_with(".image");
            if is_image && text(pinned).split_once('@').is_some_and(|(tag, _)| labels[name] == tag)
            {
                labels[name] = pinned.clone();
            }
        }
    }

    /// Returns a refusal for each variable that has a value in the stored spec, and that the file now passes on from an environment
    /// that lacks it. Compose does not warn of that, so a deploy from another machine would silently remove a password.
    pub fn check_passed_variables(&self, stored: &Value) -> Vec<String> {
        let (old, new) = (SubmittedSpec::of(stored), self.fields());
        let assignments = old.container().env.iter().filter_map(|entry| entry.split_once('='));
        assignments
            .filter(|(name, value)| !value.is_empty() && new.container().env.iter().any(|entry| entry == name))
            .map(|(name, _)| format!(
                "services.{}.environment: {name} is not set here, so the service would lose its value. Set it, or remove it from the file",
                self.key
            ))
            .collect()
    }

    /// Takes over the parts of the stored spec that the file does not decide, so that they cause no restart and no drift. The
    /// additions that it lacks are left out unless its tasks are replaced anyway.
    pub fn align_with(&mut self, stored: &Value, must_rerun: bool) {
        if let Some(mut adopted) = self.with_adopted_slow_start(stored) {
            adopted.align_with(stored, must_rerun);
            if adopted.keeps_tasks_of(stored) {
                *self = adopted;
                return;
            }
        }
        self.keep_unused_ports(stored);
        defaults::keep_order(self, stored);
        self.keep_adopted_hostname(stored);
        let mut earlier = self.without_new_additions(stored);
        earlier.align_fields(stored, must_rerun);
        if earlier.keeps_tasks_of(stored) {
            earlier.exposed_files =
                Vec::from_iter(&self.private_files() - &earlier.private_files());
            *self = earlier;
        } else {
            self.align_fields(stored, must_rerun);
        }
    }

    /// The targets of the secrets and configs that not everyone can read.
    fn private_files(&self) -> BTreeSet<String> {
        let container = &self.spec["TaskTemplate"]["ContainerSpec"];
        let references = items(&container["Secrets"]).chain(items(&container["Configs"]));
        let files = references.map(|reference| &reference["File"]);
        let private =
            files.filter(|file| file["Mode"].as_u64().is_some_and(|mode| mode & 0o004 == 0));
        private.map(|file| text(&file["Name"]).to_owned()).collect()
    }

    fn align_fields(&mut self, stored: &Value, must_rerun: bool) {
        let (old, new) = (SubmittedSpec::of(stored), self.fields());
        self.spec["TaskTemplate"]["ForceUpdate"] =
            json!(old.task_template.force_update.saturating_add(must_rerun.into()));
        let stays_autoscaled =
            new.label(SCALE_LABEL).is_some() || old.label(KEEP_LABEL) == Some("true");
        if let (Some(range), Some(count)) = (old.label(SCALE_LABEL), old.mode.count())
            && stays_autoscaled
            && new.mode.count() != Some(0)
            && (count > 0 || range.starts_with("0."))
        {
            self.spec = with_replicas(&self.spec, count);
        }
        for pointer in UNORDERED {
            let (Some(own), Some(theirs)) =
                (self.spec.pointer_mut(pointer), stored.pointer(pointer))
            else {
                continue;
            };
            let [one, other] = [&*own, theirs].map(|list| {
                Vec::from_iter(
                    items(list).map(|item| comparable(item, pointer, &new.container().hostname)),
                )
            });
            let includes = |all: &[Value], some: &[Value]| {
                some.iter().all(|item| all.iter().any(|candidate| is_equivalent(item, candidate)))
            };
            if includes(&one, &other) && includes(&other, &one) {
                own.clone_from(theirs);
            }
        }
    }
}

/// Removes the differences in spelling between Compose and `docker stack deploy` from an item of a list.
fn comparable(item: &Value, list: &str, hostname: &str) -> Value {
    let mut item = item.clone();
    if let Some(name) = item.pointer_mut("/File/Name") {
        let directory = if list.ends_with("Secrets") { "/run/secrets/" } else { "/" };
        *name = json!(text(name).trim_start_matches(directory));
    }
    if let Some(target) = item.get_mut("Target") {
        *target = json!(text(target).trim_end_matches('/'));
    }
    for (key, default) in [("Protocol", "tcp"), ("PublishMode", "ingress")] {
        if item[key] == default {
            item[key] = Value::Null;
        }
    }
    if let Some(Value::Array(aliases)) = item.get_mut("Aliases") {
        aliases.retain(|alias| alias != hostname);
    }
    item
}
