//! Translates `network_mode: service:NAME`, with which a service uses the network namespace of another, its *provider*.
//!
//! The service gets the network `none`, and a label by which its host puts it into the namespace of the provider's task.
//! [Placement](crate::together) keeps both on one host.

use serde_json::{Value, json};
use shoal_model::spec::networks::PROVIDER_LABEL;
use shoal_model::spec::routes;

use crate::json::{entries, items, text};
use crate::storage::has_several_replicas;
use crate::translator::Translator;
use crate::{Service, service_name};

impl Service {
    /// The name of the service whose network it uses.
    pub(crate) fn network_provider(&self) -> Option<&String> {
        match &self.spec["TaskTemplate"]["ContainerSpec"]["Labels"][PROVIDER_LABEL] {
            Value::String(name) => Some(name),
            _ => None,
        }
    }

    fn has_other_containers(&self) -> bool {
        let is_container = |label: &String| {
            label.starts_with("shoal.sidecar.") || label.starts_with("shoal.init.")
        };
        self.fields().container().labels.keys().any(is_container)
    }
}

/// Returns the key of the service that a `network_mode` names, by its key or by its `container_name`.
fn find_named<'p>(project: &'p Value, source: &Value) -> Option<&'p String> {
    let (kind, name) = text(&source["network_mode"]).split_once(':')?;
    let is_named = |(key, other): &(&String, &Value)| match kind {
        "service" => *key == name,
        "container" => other["container_name"] == name,
        _ => false,
    };
    entries(&project["services"]).find(is_named).map(|(key, _)| key)
}

/// Returns the key of the service that owns the namespace. The named service may itself use that of another.
pub(crate) fn find_provider<'p>(project: &'p Value, source: &Value) -> Option<&'p String> {
    let services = &project["services"];
    let chain = std::iter::successors(find_named(project, source), |key| {
        find_named(project, &services[key.as_str()])
    });
    let has_own = |key: &&String| !text(&services[key.as_str()]["network_mode"]).contains(':');
    chain.take(entries(services).count()).find(has_own)
}

impl Translator<'_> {
    pub(crate) fn join_network(&self, source: &Value, service: &mut Service) -> Result<(), String> {
        let Some(provider) = find_provider(self.project, source) else {
            return Err(format!(
                "network_mode: {} does not lead to a service of this project that has a network. Add that service to the project, and enable its profile",
                text(&source["network_mode"])
            ));
        };
        service.spec["TaskTemplate"]["Networks"] = json!([{"Target": "none"}]);
        service.container()["Labels"][PROVIDER_LABEL] =
            json!(service_name(&self.stack.name, provider));
        service.notes.push(format!(
            "has only the network of {provider}: it starts when {provider} is healthy, and restarts with it"
        ));
        Ok(())
    }

    /// Marks the providers, and refuses what cannot work with a shared namespace.
    pub(crate) fn check_shared_networks(&mut self) {
        let services = &self.stack.services;
        let mut providers = Vec::new();
        for user in services {
            let is_provider = |other: &Service| user.network_provider() == Some(&other.name);
            let Some(index) = services.iter().position(is_provider) else { continue };
            providers.push(index);
            let source = &self.project["services"][&user.key];
            if let Some(reason) = find_obstacle(source, user, &services[index]) {
                self.refusals.push(format!("services.{}.network_mode: {reason}", user.key));
            }
        }
        for index in providers {
            self.stack.services[index].provides_network = true;
        }
    }
}

fn find_obstacle(source: &Value, user: &Service, provider: &Service) -> Option<String> {
    let (own, theirs, key) = (user.fields(), provider.fields(), &provider.key);
    let (routes, errors) = routes::of_spec(&own);
    if items(&source["ports"]).next().is_some() {
        Some(format!("the service has no address of its own. Move its ports to {key}"))
    } else if !routes.is_empty() || !errors.is_empty() {
        Some(format!(
            "the service has no address of its own. Move its domain or its Traefik labels to {key}"
        ))
    } else if theirs.mode.kind().is_job() || has_several_replicas(&theirs) {
        Some(format!("{key} must keep running, and have one replica"))
    } else if own.mode.kind().is_global() && !theirs.mode.kind().is_global() {
        Some(format!("the service is global, so {key} must be global too"))
    } else if user.has_other_containers() || provider.has_other_containers() {
        Some(format!("neither this service nor {key} may have init containers or sidecars"))
    } else {
        None
    }
}
