//! The versions from which a list or a watch can continue. Each names a state that this process keeps for a while: that of
//! a list, of a bookmark, or the one just after a write. A state serves only the user who got its version.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use shoal_kubernetes::ApiFailure;
use shoal_kubernetes::json::Json;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::view::{self, Selection, State};

use super::{Call, store};

/// A write keeps the state of its whole collection only up to these sizes, because it must read that state.
const MAX_WORKLOADS: usize = 32;
const MAX_DOCUMENT_BYTES: usize = 128 * 1024;
/// A list that follows a get any later comes from another command.
const MAX_GET_AGE: Duration = Duration::from_secs(10);

fn list_query(call: &Call) -> String {
    let selectors = [call.param("labelSelector"), call.param("fieldSelector")];
    format!("{:?}", (call.api.caller.name(), call.head.uri.path(), selectors))
}

fn object_query(Call { api, target, .. }: &Call, name: &str) -> String {
    format!("{:?}", (api.caller.name(), target.resource.kind, &target.namespace, name))
}

/// Returns a version that no record and no other process has.
pub(super) fn remember(call: &Call, state: &Arc<State>) -> String {
    let version = rand::random_range(1_u64 << 62..1 << 63).to_string();
    let user = call.api.caller.limited_user().unwrap_or(call.api.caller.name());
    call.api.recent_lists.add(user, list_query(call), &version, Arc::clone(state));
    version
}

pub(super) fn recall(call: &Call, selection: &Selection, version: &str) -> Option<Arc<State>> {
    let written = |name| call.api.recent_writes.find(&object_query(call, name), version);
    let listed = call.api.recent_lists.find(&list_query(call), version);
    listed.or_else(|| written("")).or_else(|| written(selection.name()))
}

/// Keeps the state in which the caller has read a pod, for [`recall_replaced`].
pub(super) fn remember_get(call: &Call, state: &Arc<State>) {
    let Call { api, target, .. } = call;
    if target.resource.kind == "Pod" {
        let query = object_query(call, &target.name);
        api.recent_gets.take(&query);
        api.recent_gets.add(api.caller.name(), query, "", Arc::clone(state));
    }
}

/// Returns the state in which the caller has just read the selected pod, if another pod has taken its name since.
///
/// To wait for a deletion, kubectl gets the pod, lists it and then watches it. kubectl 1.32 compares the uid only after the
/// get, so it waits forever if the list has the successor. It lists with version 0, which permits an older state.
pub(super) fn recall_replaced(
    call: &Call,
    selection: &Selection,
    current: &State,
) -> Option<Arc<State>> {
    if call.param("resourceVersion") != "0" {
        return None;
    }
    let (read, age) = call.api.recent_gets.take(&object_query(call, selection.name()))?;
    let old = view::find(call.target.resource, &read, selection.name())?;
    let new = view::find(call.target.resource, current, selection.name())?;
    if age > MAX_GET_AGE || old["metadata"]["uid"] == new["metadata"]["uid"] {
        return None;
    }
    Some(read)
}

/// Reads the object that a request has written, and keeps the state for a watch from its version.
pub(super) async fn read_written(call: &Call) -> Result<Option<Value>, ApiFailure> {
    let Call { api, target, .. } = call;
    let (needs, prefix) = (view::needs(target.resource), store::prefix(&target.namespace));
    let documents = format!("{}_{}/", target.namespace, target.resource.plural);
    let (workloads, bytes) = api.node.measure_documents(prefix, documents).await;
    let reads_workloads = !needs.workloads.is_empty() || target.resource.kind == "Namespace";
    let is_large = bytes > MAX_DOCUMENT_BYTES || reads_workloads && workloads > MAX_WORKLOADS;
    let name = if is_large { target.name.as_str() } else { "" };
    let state = store::load(api, &Target::new(target.resource, &target.namespace, name)).await?;
    let object = view::find(target.resource, &state, &target.name);
    if let Some(object) = &object {
        let version = object["metadata"]["resourceVersion"].text();
        api.recent_writes.add(
            api.caller.name(),
            object_query(call, name),
            version,
            Arc::new(state),
        );
    }
    Ok(object)
}
