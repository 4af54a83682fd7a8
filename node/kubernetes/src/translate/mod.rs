//! Translates an admitted object into the core's terms: a service spec for a workload, and a definition for a Service, an
//! Ingress, a NetworkPolicy, a PodDisruptionBudget or a HorizontalPodAutoscaler.

mod account;
mod autoscaler;
mod budget;
mod claim_sizes;
mod container;
mod controller;
mod downward;
mod failover;
mod ingress;
mod ingress_annotations;
mod ingress_middlewares;
mod ingress_paths;
mod placement;
mod pod;
mod policy;
mod probes;
mod registry;
mod service;
#[cfg(test)]
mod tests;
mod volumes;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NetworkId;
use membership::time::Wall;
use serde_json::Value;
use shoal_model::spec::document::Definition;

pub(crate) use container::key as container_key;
pub(crate) use ingress_annotations::check as check_ingress_annotations;
pub(crate) use placement::misreads_empty_label;
pub(crate) use pod::hostname_stem;
pub use registry::registry_credentials;
pub use volumes::{claims_in_use, template_claims};
pub use workload::{images_to_resolve, pull_secrets};

use crate::admit::{Admitted, convert};
use crate::failure::{ApiFailure, Findings};
use crate::json::Json;
use crate::resources::{Resource, Storage};
use crate::stored::template_path;

/// The facts about the cluster that are fixed when an object is written.
#[derive(Clone, Debug, Default)]
pub struct Context {
    /// The network of the object's namespace.
    pub network: NetworkId,
    pub shared_volumes: BTreeSet<String>,
    /// The value of each PriorityClass.
    pub priorities: BTreeMap<String, i64>,
    /// The current digests of the [`images_to_resolve`].
    pub digests: BTreeMap<String, String>,
    /// The spec of the workload's service, if it exists.
    pub current_spec: Option<Value>,
    pub now: Wall,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Translation {
    Document(Option<Definition>),
    /// Docker's `ServiceSpec`.
    Service(Value),
}

/// Whether the objects of a resource need the network of their namespace.
pub fn needs_network(resource: &Resource) -> bool {
    resource.storage == Storage::Workload || resource.kind == "Service"
}

/// Translates the object, and adds to its warnings and its revisions.
///
/// # Errors
/// shoal cannot run the object.
pub fn translate(
    resource: &Resource,
    admitted: &mut Admitted,
    context: &Context,
) -> Result<Translation, ApiFailure> {
    let mut findings = Findings::default();
    let object = &admitted.stored.object;
    let definition = |definition| Translation::Document(Some(definition));
    let translation = match resource.kind {
        "RoleBinding" | "ClusterRoleBinding" => definition(Definition::Binding),
        "Service" => {
            definition(Definition::Endpoint(service::endpoint(object, context, &mut findings)))
        }
        "Ingress" => definition(Definition::Routes(ingress::routes(object, &mut findings))),
        "NetworkPolicy" => {
            definition(Definition::NetworkPolicy(policy::policy(object, &mut findings)))
        }
        "HorizontalPodAutoscaler" => {
            let object = convert(object.clone(), "autoscaling/v2");
            definition(Definition::Autoscaler(autoscaler::autoscaler(&object, &mut findings)))
        }
        "PodDisruptionBudget" => {
            definition(Definition::Budget(budget::budget(object, &mut findings)))
        }
        "PersistentVolumeClaim" => {
            failover::check_claim(object, &mut findings);
            Translation::Document(None)
        }
        _ if resource.storage == Storage::Workload => {
            let Admitted { stored, manifest: Some(manifest), replicas, .. } = admitted else {
                return Err(ApiFailure::new(
                    500,
                    "the workload does not match the table of fields",
                ));
            };
            let replicas = replicas.unwrap_or(1);
            Translation::Service(workload::service(
                stored,
                manifest,
                replicas,
                context,
                &mut findings,
            ))
        }
        _ => Translation::Document(None),
    };
    let warnings = findings.finish(resource, admitted.stored.object.name())?;
    if admitted.has_new_spec {
        admitted.warnings.extend(warnings);
    }
    Ok(translation)
}

/// The beginning of the paths of a workload's pod template, such as `spec.template.`.
pub(crate) fn template_field(kind: &str) -> String {
    template_path(kind).split('/').skip(1).map(|name| format!("{name}.")).collect()
}

/// Reports a value that is not a port, and returns 0 for it.
fn port_number(path: &str, value: i64, findings: &mut Findings) -> u16 {
    let port = u16::try_from(value).unwrap_or(0);
    if port == 0 {
        findings.invalid(path, value, "must be between 1 and 65535, inclusive");
    }
    port
}

/// The items of a list, each with its path.
pub(crate) fn each<'a, T>(path: &str, field: &str, items: &'a [T]) -> Vec<(String, &'a T)> {
    let with_path = |(index, item)| (format!("{path}.{field}[{index}]"), item);
    items.iter().enumerate().map(with_path).collect()
}
