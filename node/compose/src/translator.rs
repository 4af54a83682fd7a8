//! The steps of a translation, and the state that they share.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::spec::process_limits;
use shoal_model::spec::schema::STACK_LABEL;

use crate::json::{entries, items, remove_nulls, scalar, text};
use crate::{Environment, Stack, defaults, directories, keys, workers};

/// The specs of a stack are planned in one request, which has this limit.
const MAX_STACK_BYTES: usize = 4 * 1024 * 1024;

pub(crate) struct Translator<'a> {
    pub(crate) project: &'a Value,
    pub(crate) environment: &'a dyn Environment,
    pub(crate) stack: Stack,
    pub(crate) refusals: Vec<String>,
    /// The sources of bind mounts that the user has to create.
    pub(crate) missing_paths: BTreeSet<String>,
}

/// # Errors
/// One message for each refused key, with its path and a remedy.
pub fn translate(project: &Value, environment: &dyn Environment) -> Result<Stack, Vec<String>> {
    let (stack, refusals) = translate_partially(project, environment);
    if refusals.is_empty() { Ok(stack) } else { Err(refusals) }
}

/// Returns the refusals together with what could be translated. If there are any, the stack serves only to find further obstacles.
pub fn translate_partially(project: &Value, environment: &dyn Environment) -> (Stack, Vec<String>) {
    let (refusals, directories) = (keys::check(project), directories::find(project, environment));
    let project = &directories::replace(project, environment.project_directory(), &directories);
    let stack = Stack { name: text(&project["name"]).to_owned(), directories, ..Stack::default() };
    let mut translator =
        Translator { project, environment, stack, refusals, missing_paths: BTreeSet::new() };
    translator.check_variables();
    translator.check_settings();
    for (key, source) in entries(&project["services"]) {
        translator.add_service(key, source);
    }
    translator.report_missing_paths();
    translator.check_ports();
    translator.check_domains();
    translator.check_shared_networks();
    let ties = translator.protect_volumes();
    translator.sort_services();
    translator.keep_together(ties);
    let Translator { mut stack, mut refusals, .. } = translator;
    if entries(&project["services"]).next().is_none() {
        refusals.push(
            "services: there are none. If they all have profiles, select one with --profile"
                .to_owned(),
        );
    }
    for service in &mut stack.services {
        remove_nulls(&mut service.spec);
        defaults::apply(&project["services"][&service.key], service);
    }
    workers::mark(project, &mut stack);
    refusals.extend(check_sizes(&stack));
    (stack, refusals)
}

/// Returns a refusal for each service that is too large, or else for a stack that is.
fn check_sizes(stack: &Stack) -> Vec<String> {
    let (mut refusals, mut sizes) = (Vec::new(), Vec::new());
    for service in &stack.services {
        if let Err(reason) = process_limits::check(service.fields().container()) {
            refusals.push(format!("services.{}: {reason}", service.key));
        }
        sizes.push((service.spec.to_string().len(), &service.key));
    }
    let total: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
    if let Some((bytes, key)) = sizes.iter().max()
        && refusals.is_empty()
        && total > MAX_STACK_BYTES
    {
        refusals.push(format!(
            "services: with their variables they have {total} bytes, and a stack may have {MAX_STACK_BYTES}. The largest is {key}, with {bytes}. Move large values into secrets or configs"
        ));
    }
    refusals
}

impl Translator<'_> {
    /// In a cluster, an empty password or path would be rolled out with nobody there to read a warning.
    fn check_variables(&mut self) {
        let unset = self.environment.unset_variables();
        if !unset.is_empty() {
            self.refusals.push(format!(
                "the project uses variables that are not set: {}. Set them in .env, write ${{NAME:-}} if one may be empty, or write $$ for a dollar sign",
                unset.join(", ")
            ));
        }
    }

    fn check_settings(&mut self) {
        let settings = &self.project["x-shoal"];
        let pin = &settings["pin"];
        let is_path_list = |paths: &Value| {
            (paths.is_null() || paths.is_array())
                && items(paths).all(|path| text(path).starts_with('/'))
        };
        let is_valid = (settings.is_null() || settings.is_object())
            && (pin.is_null() || !text(pin).is_empty())
            && is_path_list(&settings["host_paths"])
            && is_path_list(&settings["per_host"]);
        let anonymous = &settings["anonymous_volumes"];
        let is_per_service =
            anonymous.is_object() && entries(anonymous).all(|(_, choice)| choice == "discard");
        if !(anonymous.is_null() || anonymous == "discard" || is_per_service) {
            self.refusals.push(
                "x-shoal.anonymous_volumes: expected discard, or {SERVICE: discard}".to_owned(),
            );
        }
        if !(settings["build_on"].is_null() || settings["build_on"].is_string()) {
            self.refusals.push("x-shoal.build_on: expected a host's name, or local".to_owned());
        }
        if !is_path_list(&settings["volumes_from_paths"]) {
            self.refusals
                .push("x-shoal.volumes_from_paths: expected [/ABSOLUTE/DIRECTORY]".to_owned());
        }
        self.stack.bundle = scalar(&settings["bundle"]).parse().ok();
        if self.stack.bundle.is_none() && !settings["bundle"].is_null() {
            self.refusals.push("x-shoal.bundle: expected true or false".to_owned());
        }
        if !is_valid {
            self.refusals.push(
                "x-shoal: expected {pin: HOST, host_paths: [/NETWORK/SHARE], per_host: [/ABSOLUTE/PATH]}, or a part of that"
                    .to_owned(),
            );
        }
    }

    /// Records refusals, each of which begins with the path of a key below the service.
    pub(crate) fn report(&mut self, service: &str, refusals: impl IntoIterator<Item = String>) {
        self.refusals
            .extend(refusals.into_iter().map(|refusal| format!("services.{service}.{refusal}")));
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
