//! The parts of a spec that neither the file states nor earlier releases and `docker stack deploy` add.
//!
//! A service that is stored without them gets them only with the next change of its tasks, so that an upgrade of shoal causes
//! neither a restart nor a difference in `shoal diff`.

use serde_json::{Value, json};
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::template_id;

use crate::Service;
use crate::json::{field, items, push, text};
use crate::networks::is_predefined;

#[derive(Clone, Debug)]
pub struct Addition {
    /// The dotted path of an object or a list in the spec.
    parent: &'static str,
    part: Part,
    note: Option<String>,
}

#[derive(Clone, Debug)]
enum Part {
    Field(String),
    /// The mount with this target.
    Mount(String),
    /// The owner and the mode of a secret or config. It has the `File` of the reference without them.
    Permissions(Value),
}

impl Addition {
    fn pointer(&self) -> String {
        self.parent.split_terminator('.').flat_map(|key| ["/", key]).collect()
    }

    fn field_of(&self, parent: &str) -> Option<&str> {
        match &self.part {
            Part::Field(name) if self.parent == parent => Some(name),
            _ => None,
        }
    }

    fn is_in(&self, spec: &Value) -> bool {
        spec.pointer(&self.pointer()).is_some_and(|parent| match &self.part {
            Part::Field(name) => !parent[name].is_null(),
            Part::Mount(target) => items(parent).any(|mount| mount["Target"] == *target),
            Part::Permissions(earlier) => !items(parent).any(|reference| {
                is_same_file(&reference["File"], earlier)
                    && ["UID", "GID", "Mode"]
                        .iter()
                        .all(|key| reference["File"][key] == earlier[key])
            }),
        })
    }

    fn remove_from(&self, spec: &mut Value) {
        match (spec.pointer_mut(&self.pointer()), &self.part) {
            (Some(Value::Object(fields)), Part::Field(name)) => fields.retain(|key, _| key != name),
            (Some(Value::Array(mounts)), Part::Mount(target)) => {
                mounts.retain(|mount| mount["Target"] != *target)
            }
            (Some(Value::Array(references)), Part::Permissions(earlier)) => {
                let files = references.iter_mut().map(|reference| &mut reference["File"]);
                for file in files.filter(|file| file["Name"] == earlier["Name"]) {
                    file.clone_from(earlier);
                }
            }
            _ => {}
        }
    }
}

/// `docker stack deploy` may spell out the default directory of a target.
fn is_same_file(one: &Value, other: &Value) -> bool {
    let [one, other] = [one, other].map(|file| {
        text(&file["Name"]).trim_start_matches("/run/secrets/").trim_start_matches('/')
    });
    one == other
}

impl Service {
    /// Sets a field of the object at `parent`, which is empty for the spec itself.
    pub(crate) fn add_field(
        &mut self,
        parent: &'static str,
        name: &str,
        value: Value,
        note: Option<String>,
    ) {
        let object = if parent.is_empty() { &mut self.spec } else { field(&mut self.spec, parent) };
        object[name] = value;
        self.notes.extend(note.clone());
        self.additions.push(Addition { parent, part: Part::Field(name.to_owned()), note });
    }

    /// Hides the image's files in a directory, and makes it read-only. The engine still mounts files below it.
    pub(crate) fn add_empty_directory(&mut self, target: &str) {
        let parent = "TaskTemplate.ContainerSpec.Mounts";
        let mount = json!({"Type": "tmpfs", "Target": target, "ReadOnly": true, "TmpfsOptions": {"Mode": 0o755}});
        push(field(&mut self.spec, parent), mount);
        self.additions.push(Addition { parent, part: Part::Mount(target.to_owned()), note: None });
    }

    /// Records the `File` that a reference has if it lacks the owner and the mode of the project's file.
    pub(crate) fn note_earlier_file(&mut self, kind: AssetKind, earlier: Value) {
        let parent = match kind {
            AssetKind::Secret => "TaskTemplate.ContainerSpec.Secrets",
            AssetKind::Config => "TaskTemplate.ContainerSpec.Configs",
        };
        self.additions.push(Addition { parent, part: Part::Permissions(earlier), note: None });
    }

    pub(crate) fn has_added(&self, parent: &str, name: &str) -> bool {
        self.additions.iter().any(|addition| addition.field_of(parent) == Some(name))
    }

    /// Takes back the selected fields that were added to the object at `parent`.
    pub(crate) fn remove_added(&mut self, parent: &str, is_selected: impl Fn(&str) -> bool) {
        self.remove_additions(|addition| addition.field_of(parent).is_some_and(&is_selected));
    }

    fn remove_additions(&mut self, is_selected: impl Fn(&Addition) -> bool) {
        for addition in self.additions.extract_if(.., |addition| is_selected(addition)) {
            addition.remove_from(&mut self.spec);
            self.notes.retain(|note| addition.note.as_ref() != Some(note));
        }
    }

    /// The service without the additions that `stored` lacks.
    pub(crate) fn without_new_additions(&self, stored: &Value) -> Self {
        let mut earlier = self.clone();
        earlier.remove_additions(|addition| !addition.is_in(stored));
        // The earlier form has no empty list.
        if let Some(Value::Object(container)) =
            earlier.spec.pointer_mut("/TaskTemplate/ContainerSpec")
        {
            container.retain(|name, value| name != "Mounts" || items(value).next().is_some());
        }
        earlier
    }

    /// Whether storing the spec would replace no task of `stored`. It ignores what the API fills in, because a wrong `true` only
    /// postpones the additions.
    pub(crate) fn keeps_tasks_of(&self, stored: &Value) -> bool {
        let has_predefined_network = items(&self.spec["TaskTemplate"]["Networks"])
            .any(|network| is_predefined(text(&network["Target"])));
        let [own, theirs] = [&self.spec, stored].map(|spec| {
            let mut spec = spec.clone();
            *field(&mut spec, "TaskTemplate.Runtime") = Value::Null;
            *field(&mut spec, "TaskTemplate.ContainerSpec.Isolation") = Value::Null;
            if has_predefined_network {
                // The API replaces its name with an id.
                spec["TaskTemplate"]["Networks"] = Value::Null;
            }
            template_id(&spec)
        });
        !stored.is_null() && own == theirs
    }
}
