//! Workloads in the dashboard. Its actions are the patches of `kubectl scale`, `rollout restart` and `rollout undo`.

use axum::body::Body;
use axum::extract::Request;
use axum::http::{Method, StatusCode, header};
use serde_json::{Value, json};
use shoal_core::query::preview::ServiceAction;
use shoal_kubernetes::json::Json;
use shoal_kubernetes::view::Workload;
use shoal_kubernetes::{ApiFailure, Resource, names};
use shoal_model::io::answers::ServiceInfo;
use shoal_model::rfc3339;
use shoal_model::spec::document::Definition;
use shoal_system::clock::wall_now;

use super::routes::Route;
use super::store;
use crate::error::ApiError;
use crate::state::Api;

fn to_api_error(failure: ApiFailure) -> ApiError {
    let status = StatusCode::from_u16(failure.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    ApiError::new(status, failure.message)
}

/// Returns the workload of a service that the caller has found, or `None` for a service of Docker's API.
pub(crate) async fn find(api: &Api, service: &ServiceInfo) -> Result<Option<Workload>, ApiError> {
    let name = service.name.clone();
    let found = store::workloads(api, "", move |other| other == name, false).await;
    Ok(found
        .map_err(to_api_error)?
        .into_iter()
        .find(|workload| workload.service.info.id == service.id))
}

/// The Services, Ingresses and autoscalers of a workload, as `kind/name`.
pub(crate) async fn related_objects(api: &Api, workload: &Workload) -> Vec<String> {
    let service = &workload.service.info;
    let prefix = format!("{}_", workload.stored.object.namespace());
    let all = api.node.documents(prefix, Box::new(|_| true)).await.unwrap_or_default();
    let documents = || all.iter().map(|info| &info.document);
    let selecting = documents().filter(|document| {
        document.endpoint().is_some_and(|endpoint| endpoint.selects(&service.spec.fields().labels))
    });
    let endpoints = Vec::from_iter(selecting.map(|document| &document.name));
    let related = documents().filter(|document| match &document.definition {
        Some(Definition::Routes(routes)) => {
            routes.targets.values().any(|target| endpoints.contains(&&target.endpoint))
        }
        Some(Definition::Autoscaler(autoscaler)) => autoscaler.service == service.name,
        _ => endpoints.contains(&&document.name),
    });
    let named = related.filter_map(|document| {
        let (_, plural, name) = names::split_document(&document.name)?;
        Some(format!("{}/{name}", Resource::of_plural(plural)?.kind.to_lowercase()))
    });
    named.collect()
}

/// Whether a workload of this kind, in lower case, has the action.
pub(crate) fn supports(kind: &str, action: ServiceAction) -> bool {
    match action {
        ServiceAction::Scale(_) => matches!(kind, "deployment" | "statefulset"),
        ServiceAction::Restart | ServiceAction::Rollback => {
            matches!(kind, "deployment" | "statefulset" | "daemonset")
        }
        ServiceAction::Promote => false,
    }
}

/// The replacement of one field of a workload.
pub(crate) struct Patch {
    subresource: &'static str,
    path: &'static str,
    value: Value,
    /// For a rollback: a sentence that names the revision and its images.
    pub(crate) description: Option<String>,
}

impl Patch {
    pub(crate) fn new(workload: &Workload, action: ServiceAction) -> Result<Self, ApiError> {
        let (kind, object) = (workload.stored.kind().to_lowercase(), &workload.stored.object);
        let refuse = |reason| ApiError::conflict(format!("{kind}/{} {reason}", workload.name()));
        if !supports(&kind, action) {
            return Err(refuse("does not have this action: use kubectl"));
        }
        if let ServiceAction::Scale(replicas) = action {
            return Ok(Self {
                subresource: "scale",
                path: "/spec/replicas",
                value: replicas.into(),
                description: None,
            });
        }
        if object["spec"]["paused"] == true {
            return Err(refuse("is paused: run `kubectl rollout resume` first"));
        }
        let (value, description) = if action == ServiceAction::Rollback {
            let (number, template) = workload
                .stored
                .previous_revision()
                .ok_or_else(|| refuse("has no earlier revision"))?;
            let containers = template["spec"]["containers"].items().iter();
            let images =
                Vec::from_iter(containers.map(|container| container["image"].text())).join(", ");
            (template.clone(), Some(format!("the pods return to revision {number}, with {images}")))
        } else {
            let mut template = object["spec"]["template"].clone();
            template.object_at(&["metadata", "annotations"]).insert(
                "kubectl.kubernetes.io/restartedAt".to_owned(),
                rfc3339::from_wall(wall_now()).into(),
            );
            (template, None)
        };
        Ok(Self { subresource: "", path: "/spec/template", value, description })
    }

    /// Sends the patch as the caller, under the audit entry of the caller's request. It fails if the version has changed.
    pub(crate) async fn send(
        self,
        mut api: Api,
        workload: &Workload,
        version: u64,
    ) -> Result<(), ApiError> {
        let mut target = store::target_of(&workload.stored).ok_or_else(ApiError::no_such_page)?;
        self.subresource.clone_into(&mut target.subresource);
        let operations = json!([
            { "op": "add", "path": "/metadata/resourceVersion", "value": version.to_string() },
            { "op": "add", "path": self.path, "value": self.value },
        ]);
        let request = Request::patch("/?fieldManager=shoal-dashboard")
            .header(header::CONTENT_TYPE, "application/json-patch+json")
            .body(Body::from(operations.to_string()))
            .expect("the path and the header are constants");
        let route = Route::find(&Method::PATCH, &target);
        Box::pin(super::respond(&mut api, route, &[], Some(target), request))
            .await
            .map(drop)
            .map_err(to_api_error)
    }
}
