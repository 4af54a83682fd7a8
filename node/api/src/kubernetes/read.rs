//! Gets and lists objects, as JSON or as a table.

use axum::http::header;
use axum::response::Response;
use serde_json::{Value, json};
use shoal_kubernetes::json::Json;
use shoal_kubernetes::resources::Target;
use shoal_kubernetes::selector::Selector;
use shoal_kubernetes::{Failure, table, view};
use shoal_system::clock::wall_now;

use super::{Call, access, json, store, watch};
use crate::state::Api;

pub(super) async fn serve(call: &Call) -> Result<Response, Failure> {
    let Target { resource, name, .. } = &call.target;
    let objects = select(call).await?;
    if !name.is_empty() {
        let object =
            objects.into_iter().next().ok_or_else(|| Failure::not_found(resource, name))?;
        return Ok(json(200, &present(call, object)));
    }
    super::audit::record_reads(call, &objects);
    let version = watch::remember(call, &objects);
    let list = as_table(call, &objects, &version).unwrap_or_else(|| {
        let kind = format!("{}List", resource.kind);
        let mut list = json!({ "apiVersion": resource.api_version(), "kind": kind, "metadata": { "resourceVersion": version } });
        list["items"] = objects.into();
        list
    });
    Ok(json(200, &list))
}

/// The objects that a request names or selects, as far as the caller may read them.
pub(super) async fn select(call: &Call) -> Result<Vec<Value>, Failure> {
    let labels = Selector::parse(call.param("labelSelector"))?;
    let fields = Selector::parse_fields(call.param("fieldSelector"))?;
    let mut target = call.target.clone();
    if let Some(name) = fields.required_value("metadata.name")
        && target.name.is_empty()
    {
        name.clone_into(&mut target.name);
    }
    let mut objects = objects(&call.api, &target).await?;
    access::restrict(&call.api.caller, target.resource, &mut objects);
    objects.retain(|object| {
        labels.matches_labels(&object["metadata"]["labels"]) && fields.matches_fields(object)
    });
    Ok(objects)
}

pub(super) async fn objects(api: &Api, target: &Target) -> Result<Vec<Value>, Failure> {
    let mut objects = view::list(target.resource, &store::load(api, target).await?);
    objects.retain(|object| target.name.is_empty() || object.name() == target.name);
    Ok(objects)
}

/// One object, in the form that the client asks for.
pub(super) fn present(call: &Call, object: Value) -> Value {
    as_table(call, std::slice::from_ref(&object), object["metadata"]["resourceVersion"].text())
        .unwrap_or(object)
}

fn as_table(call: &Call, objects: &[Value], version: &str) -> Option<Value> {
    let kind = call.target.resource.kind;
    let is_wanted = call.header(header::ACCEPT).contains("as=Table");
    is_wanted.then(|| table::table(kind, objects, version, call.param("includeObject"), wall_now()))
}
