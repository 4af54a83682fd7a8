//! The audit entries of a request. Besides its own, it gets one for each other object that it changes, and for the Secrets
//! that a list or a watch returns.
//!
//! An entry names up to 16 Secrets of one namespace. A change without effect has the `fields` `(unchanged)`, and the
//! action of a dry run ends in `(dry run)`.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use serde_json::Value;
use shoal_kubernetes::json::Json;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::{ApiFailure, names};
use shoal_model::io::command::{Command, DocumentChange};
use shoal_model::spec::json::name_of;

use super::Call;
use super::routes::{Route, is_private};
use crate::error::ApiError;
use crate::request_log::{Audit, RequestLog};
use crate::state::Api;

/// The action and the object of an entry.
pub(super) struct Effect(String, String);

impl Effect {
    pub(super) fn new(verb: &str, target: &Target) -> Self {
        let action = format!("kubernetes {} {verb}", target.resource.kind.to_lowercase());
        Self(action, target.core_name())
    }

    pub(super) fn of_command(command: &Command, target: &Target) -> Self {
        let other = |action: &str, object: &str| Self(action.to_owned(), object.to_owned());
        match command {
            Command::CreateNetwork { spec } => {
                other("network create", name_of(spec).unwrap_or_default())
            }
            Command::RemoveVolume { name, .. } => other("volume remove", name),
            Command::UpdateNode { id, .. } if target.resource.is_namespaced => {
                other("node update", &id.to_string())
            }
            Command::RemoveService { .. } => Self::new("remove", target),
            Command::Document { change, .. } => match **change {
                DocumentChange::Remove { .. } => Self::new("remove", target),
                DocumentChange::Put { version: None, .. } => Self::new("create", target),
                _ => Self::new("update", target),
            },
            _ => Self::new("update", target),
        }
    }

    fn open_log(&self, api: &Api, audit: Audit) -> Option<Arc<RequestLog>> {
        let log = RequestLog::new(api.node.audit()?, &api.caller, audit, &self.0);
        log.set_object(&self.1);
        Some(Arc::new(log))
    }

    /// Runs `change` once the request's entry is written, and another if the request does not name the object.
    pub(super) async fn apply<T>(
        self,
        api: &Api,
        change: impl Future<Output = Result<T, ApiFailure>>,
    ) -> Result<T, ApiFailure> {
        api.begin_change().await?;
        let is_named = api.log.as_ref().is_none_or(|log| log.is_about(&self.1));
        let log = if is_named { None } else { self.open_log(api, Audit::Change) };
        let Some(log) = log else { return change.await };
        let result = match log.begin().await {
            Ok(()) => change.await,
            Err(error) => Err(error.into()),
        };
        finish(&log, result.as_ref().map(|_| StatusCode::OK)).await;
        result
    }
}

/// The entry of a request. A request without a target reads the API's description.
pub(super) fn open(api: &Api, route: Route, target: Option<&Target>) -> Option<Arc<RequestLog>> {
    match target {
        Some(target) => Effect::new(route.verb, target).open_log(api, route.audit),
        None => Effect("kubernetes read".to_owned(), String::new()).open_log(api, Audit::Never),
    }
}

/// A dry run changes nothing, but its response may show a Secret. The mark is a part of the action.
pub(super) fn open_dry_run(call: &Call, route: Route) -> Option<Arc<RequestLog>> {
    Effect::new(&format!("{} (dry run)", route.verb), &call.target).open_log(&call.api, Audit::Read)
}

pub(super) async fn finish(log: &RequestLog, result: Result<StatusCode, &ApiFailure>) {
    let failure = match result {
        Ok(status) => return log.finish(status, None).await,
        Err(failure) => failure,
    };
    let status = StatusCode::from_u16(failure.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    // This API refuses foreign objects with 403, so a 404 is never a refusal.
    let error = (status != StatusCode::NOT_FOUND).then(|| ApiError::new(status, &*failure.message));
    log.finish(status, error.as_ref()).await;
}

/// Call this with the objects of a list or a watch before they are sent. It builds them only if they are private.
pub(super) fn record_reads<I: Iterator<Item = Value>>(call: &Call, objects: impl FnOnce() -> I) {
    let resource = call.target.resource;
    let (Some(log), true) = (&call.api.log, is_private(resource)) else { return };
    let mut by_namespace = BTreeMap::<String, Vec<String>>::new();
    for object in objects() {
        by_namespace
            .entry(object.namespace().to_owned())
            .or_default()
            .push(object.name().to_owned());
    }
    for (namespace, members) in by_namespace {
        log.add_reads(&names::document(resource, &namespace, ""), &members);
    }
}
