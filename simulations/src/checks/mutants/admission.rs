//! Mutations that let a rollback or a restored service bypass its checks, or skip a rollback.

use membership::record::{Kind, Record};
use serde_json::{Map, Value};
use shoal_core::Node;
use shoal_model::io::command::Command;
use shoal_model::spec::registry_auth::AuthChange;

/// Turns a rollback into an update whose labels admission does not see.
pub(super) fn skip_rollback_checks(node: &Node, command: &mut Command) {
    let Command::RollbackService { id, version } = *command else { return };
    let Some(previous) = node.service(id).and_then(|service| service.previous_spec) else { return };
    let mut spec = Value::clone(&previous);
    spec["Labels"].take();
    *command = Command::UpdateService { id, version, spec, auth: AuthChange::FromPrevious };
}

/// Turns the rollback after a failed release into an update that changes nothing.
pub(super) fn skip_rollback(node: &Node, command: &mut Command) {
    let (Command::RollbackService { id, version } | Command::RevertService { id, version, .. }) =
        *command
    else {
        return;
    };
    let Some(service) = node.service(id) else { return };
    let releases = node.releases(service.spec.fields().stack().unwrap_or_default());
    if releases.last().is_none_or(|release| release.reason.is_empty()) {
        return;
    }
    let spec = Value::clone(&service.spec);
    *command = Command::UpdateService { id, version, spec, auth: AuthChange::Keep };
}

pub(super) fn drop_holds(records: &mut [Record]) {
    let services = records.iter_mut().filter(|record| record.key.kind == Kind::Service);
    for body in services.filter_map(|record| record.body.as_mut()) {
        let mut fields: Map<String, Value> = serde_json::from_slice(body).unwrap_or_default();
        if fields.remove("hold").is_some() {
            *body = Value::Object(fields).to_string().into_bytes();
        }
    }
}

pub(super) fn drop_fencing(records: &mut [Record]) {
    let services = records.iter_mut().filter(|record| record.key.kind == Kind::Service);
    for body in services.filter_map(|record| record.body.as_mut()) {
        *body = String::from_utf8_lossy(body).replace("fenced", "majority").into_bytes();
    }
}
