//! Translates `depends_on` into the start order of tasks, and sorts the services for their updates.

use serde_json::{Value, json};
use shoal_model::spec::start_order;

use crate::Service;
use crate::json::{entries, text};
use crate::service::replicas;
use crate::shared_network::find_provider;
use crate::translator::Translator;

impl Translator<'_> {
    /// Whether another service waits for this one to exit successfully, which makes it a job.
    pub(crate) fn must_complete(&self, key: &str) -> bool {
        entries(&self.project["services"]).any(|(_, other)| {
            other["depends_on"][key]["condition"] == "service_completed_successfully"
        })
    }

    pub(crate) fn add_dependencies(&self, source: &Value, service: &mut Service) {
        let services = &self.project["services"];
        let label = text(&source["deploy"]["labels"][start_order::LABEL]);
        let mut names =
            Vec::from_iter(label.split([',', ' ']).map(str::trim).filter(|name| !name.is_empty()));
        for (key, dependency) in entries(&source["depends_on"]) {
            // A task waits without limit, so it must not wait for a service that may never run.
            if dependency["required"] != false
                && services.get(key).is_some_and(|other| replicas(other) > 0)
                && !names.contains(&key.as_str())
            {
                names.push(key);
                let check = &services[key]["healthcheck"];
                if dependency["condition"] == "service_started"
                    && check.is_object()
                    && check["disable"] != true
                {
                    service.notes.push(format!("waits until {key} is healthy, not only started"));
                }
                service.spec["Labels"][start_order::LABEL] =
                    json!(names.join(",").replace('.', "-"));
            }
        }
        // Compose implies this one, but does not always print it.
        if let Some(provider) = find_provider(self.project, source)
            && replicas(&services[provider]) > 0
            && !names.contains(&provider.as_str())
        {
            names.push(provider);
            service.spec["Labels"][start_order::LABEL] = json!(names.join(",").replace('.', "-"));
        }
        names.retain(|name| services.get(*name).is_some());
        service.dependencies = names.into_iter().map(str::to_owned).collect();
    }

    /// A topological sort that keeps the order of independent services.
    pub(crate) fn sort_services(&mut self) {
        let mut remaining = std::mem::take(&mut self.stack.services);
        while let Some(ready) = remaining.iter().position(|service| {
            !remaining.iter().any(|other| service.dependencies.contains(&other.key))
        }) {
            let mut service = remaining.remove(ready);
            for earlier in self.stack.services.iter().rev() {
                if service.dependencies.contains(&earlier.key) {
                    service.dependencies.extend(earlier.dependencies.iter().cloned());
                }
            }
            self.stack.services.push(service);
        }
        if !remaining.is_empty() {
            let keys = Vec::from_iter(remaining.into_iter().map(|service| service.key)).join(", ");
            self.refusals
                .push(format!("services: the dependencies of {keys} form a cycle. Remove one"));
        }
    }
}
