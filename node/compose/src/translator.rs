//! The steps of a translation, and the state that they share.

use serde_json::{Value, json};
use shoal_model::spec::schema::STACK_LABEL;

use crate::json::{entries, items, remove_nulls, text};
use crate::{Environment, Stack, keys};

pub(crate) struct Translator<'a> {
    pub(crate) project: &'a Value,
    pub(crate) environment: &'a dyn Environment,
    pub(crate) stack: Stack,
    pub(crate) refusals: Vec<String>,
}

/// # Errors
/// One message for each refused key, with its path and a remedy.
pub fn translate(project: &Value, environment: &dyn Environment) -> Result<Stack, Vec<String>> {
    let stack = Stack { name: text(&project["name"]).to_owned(), ..Stack::default() };
    let mut translator = Translator { project, environment, stack, refusals: keys::check(project) };
    translator.check_settings();
    for (key, source) in entries(&project["services"]) {
        translator.add_service(key, source);
    }
    translator.check_ports();
    translator.protect_volumes();
    translator.sort_services();
    let Translator { mut stack, mut refusals, .. } = translator;
    if entries(&project["services"]).next().is_none() {
        refusals.push(
            "services: there are none. If they all have profiles, select one with --profile"
                .to_owned(),
        );
    }
    stack.services.iter_mut().for_each(|service| remove_nulls(&mut service.spec));
    if refusals.is_empty() { Ok(stack) } else { Err(refusals) }
}

impl Translator<'_> {
    fn check_settings(&mut self) {
        let settings = &self.project["x-shoal"];
        let (pin, paths) = (&settings["pin"], &settings["host_paths"]);
        let is_valid = (settings.is_null() || settings.is_object())
            && (pin.is_null() || !text(pin).is_empty())
            && (paths.is_null() || paths.is_array())
            && items(paths).all(|path| text(path).starts_with('/'));
        let anonymous = &settings["anonymous_volumes"];
        let is_per_service =
            anonymous.is_object() && entries(anonymous).all(|(_, choice)| choice == "discard");
        if !(anonymous.is_null() || anonymous == "discard" || is_per_service) {
            self.refusals.push(
                "x-shoal.anonymous_volumes: expected discard, or {SERVICE: discard}".to_owned(),
            );
        }
        if !is_valid {
            self.refusals.push(
                "x-shoal: expected {pin: HOST, host_paths: [/ABSOLUTE/PATH]}, or a part of that"
                    .to_owned(),
            );
        }
    }

    /// Records a refusal, which begins with the path of a key below the service.
    pub(crate) fn report(&mut self, service: &str, result: Result<(), String>) {
        if let Err(refusal) = result {
            self.refusals.push(format!("services.{service}.{refusal}"));
        }
    }

    /// Returns these labels and the stack's.
    pub(crate) fn labels(&self, own: &Value) -> Value {
        let mut labels = if own.is_object() { own.clone() } else { json!({}) };
        labels[STACK_LABEL] = json!(self.stack.name);
        labels
    }

    /// The name in the cluster of a top-level network, volume, secret or config.
    pub(crate) fn name_of(&self, key: &str, definition: &Value) -> String {
        definition["name"]
            .as_str()
            .map_or_else(|| format!("{}_{key}", self.stack.name), str::to_owned)
    }
}
