//! Admits the labels of HTTP routes. Only what a change adds is judged, so that a stored service can still be updated.

use shoal_model::io::command::{CommandError, invalid, refused};
use shoal_model::spec::document::Routes;
use shoal_model::spec::routes::admission::objections;
use shoal_model::spec::schema::StringMap;

use crate::network::routed::has_http_ingress;
use crate::view::View;

/// Accepts everything if no node has an ingress, because the labels are then meant for Traefik.
///
/// # Errors
/// Names the label and its remedy.
pub(super) fn check_routes(
    view: &View,
    old: Option<&StringMap>,
    labels: &StringMap,
) -> Result<(), CommandError> {
    let found = objections(labels);
    if found.is_empty() || !has_http_ingress(view) {
        return Ok(());
    }
    if let Some(objection) = found.difference(&old.map(objections).unwrap_or_default()).next() {
        return Err(invalid(objection.clone()));
    }
    Ok(())
}

/// Like [`check_routes`] for an Ingress, whose author wrote annotations and has never seen the labels.
pub(super) fn check_document_routes(
    view: &View,
    old: Option<&Routes>,
    routes: &Routes,
) -> Result<(), CommandError> {
    check_routes(view, old.map(|old| &old.labels), &routes.labels).map_err(|error| {
        let origin = [
            (".buffering.", "proxy-body-size"),
            (".authrequest.", "auth-url"),
            (".passwordfile.", "auth-secret"),
            (".rewrite.", "rewrite-target"),
            (".canary.", "canary"),
            (".sticky.", "affinity"),
            (".server.scheme", "backend-protocol"),
        ]
        .into_iter()
        .find(|(label, _)| error.message.contains(label));
        match origin {
            Some((_, annotation)) => {
                refused(error.kind, format!("annotation {annotation}: {error}"))
            }
            None => error,
        }
    })
}
