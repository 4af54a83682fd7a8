//! Gets and lists objects, as JSON or as a table. A list is streamed, and has pages if the client sets `limit`.

use std::sync::Arc;

use axum::http::header;
use axum::response::Response;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use shoal_kubernetes::json::Json;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::view::{Position, Selection, State};
use shoal_kubernetes::{ApiFailure, table};
use shoal_system::clock::wall_now;

use super::{Call, access, audit, json, store, versions};
use crate::json_stream::{self, ListWriter};

/// The content of a `continue` token.
#[derive(Serialize, Deserialize)]
struct Cursor {
    version: String,
    next: Option<Position>,
}

impl Cursor {
    fn decode(token: &str) -> Option<Self> {
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token).ok()?).ok()
    }
}

pub(super) async fn serve(call: Call) -> Result<Response, ApiFailure> {
    let Target { resource, name, .. } = &call.target;
    let selection = selection(&call)?;
    if name.is_empty() {
        return list(call, selection).await;
    }
    let state = load(&call, &selection).await?;
    versions::remember_get(&call, &state);
    let object =
        selection.objects(&state, None).find_map(|(_, object)| access::restrict(&call, object?));
    Ok(json(200, &present(&call, object.ok_or_else(|| ApiFailure::not_found(resource, name))?)))
}

async fn list(call: Call, selection: Selection) -> Result<Response, ApiFailure> {
    let limit = match call.param("limit") {
        "" | "0" => usize::MAX,
        text => text
            .parse::<std::num::NonZeroUsize>()
            .map_err(|_| ApiFailure::bad_request("limit must be a number of 0 or more"))?
            .get(),
    };
    let (cursor, state) = open(&call, &selection).await?;
    audit::record_reads(&call, || {
        let objects = selection.objects(&state, cursor.next.clone());
        objects.filter_map(|(_, object)| access::restrict(&call, object?)).take(limit)
    });
    let resource = call.target.resource;
    let (head, field) = if wants_table(&call) {
        (table::head(resource.kind), "rows")
    } else {
        (
            json!({ "apiVersion": resource.api_version(), "kind": format!("{}List", resource.kind) }),
            "items",
        )
    };
    let fields = Vec::from_iter(head.entries().map(|(name, value)| format!("\"{name}\":{value}")));
    let opening = format!("{{{},\"{field}\":[", fields.join(","));
    let write =
        |writer| async move { write_page(&call, &selection, &state, cursor, limit, writer).await };
    Ok(json_stream::respond(&opening, write).await)
}

/// All pages show the state of the first. If this process does not have that, the list goes on in the current state, and a
/// watch from its version gets a 410.
async fn open(call: &Call, selection: &Selection) -> Result<(Cursor, Arc<State>), ApiFailure> {
    if call.param("continue").is_empty() {
        let current = load(call, selection).await?;
        let state = versions::recall_replaced(call, selection, &current).unwrap_or(current);
        return Ok((Cursor { version: versions::remember(call, &state), next: None }, state));
    }
    let cursor = Cursor::decode(call.param("continue")).ok_or_else(|| {
        ApiFailure::bad_request("continue key is not valid: list again without it")
    })?;
    match versions::recall(call, selection, &cursor.version) {
        Some(state) => Ok((cursor, state)),
        None => Ok((cursor, load(call, selection).await?)),
    }
}

async fn write_page(
    call: &Call,
    selection: &Selection,
    state: &State,
    Cursor { version, next }: Cursor,
    limit: usize,
    mut writer: ListWriter,
) -> Option<()> {
    let mut metadata = json!({ "resourceVersion": version });
    let is_table = wants_table(call);
    let mut count = 0;
    for (position, object) in selection.objects(state, next) {
        let object = object.and_then(|object| access::restrict(call, object));
        count += usize::from(object.is_some());
        if count > limit {
            let cursor = json!(Cursor { version, next: Some(position) });
            metadata["continue"] = URL_SAFE_NO_PAD.encode(cursor.to_string()).into();
            break;
        }
        writer.push(if is_table { object.map(|object| row(call, object)) } else { object }).await?;
    }
    writer.finish(&format!("],\"metadata\":{metadata}}}")).await
}

pub(super) fn selection(call: &Call) -> Result<Selection, ApiFailure> {
    Selection::parse(&call.target, call.param("labelSelector"), call.param("fieldSelector"))
}

/// The state for the selected objects, without those that the caller may not read.
pub(super) async fn load(call: &Call, selection: &Selection) -> Result<Arc<State>, ApiFailure> {
    let target = Target { name: selection.name().to_owned(), ..call.target.clone() };
    let mut state = store::load(&call.api, &target).await?;
    state.workloads.retain(|workload| access::may_read(call, workload.stored.object.namespace()));
    state.documents.retain(|document| access::may_read(call, document.stored.object.namespace()));
    Ok(Arc::new(state))
}

/// One object, in the form that the client asks for.
pub(super) fn present(call: &Call, object: Value) -> Value {
    if !wants_table(call) {
        return object;
    }
    let mut table = table::head(call.target.resource.kind);
    table["metadata"] = json!({ "resourceVersion": object["metadata"]["resourceVersion"] });
    table["rows"] = vec![row(call, object)].into();
    table
}

fn wants_table(call: &Call) -> bool {
    call.header(header::ACCEPT).contains("as=Table")
}

fn row(call: &Call, object: Value) -> Value {
    table::row(call.target.resource.kind, object, call.param("includeObject"), wall_now())
}
