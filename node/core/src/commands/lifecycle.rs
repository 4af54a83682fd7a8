//! Validates the probes, hooks, additional containers and variables of a submitted spec.

use shoal_model::io::command::{CommandError, invalid};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::files::KeyFormat;
use shoal_model::spec::lifecycle::{AssetRef, Lifecycle, Source, TaskField, Variable};
use shoal_model::spec::pod::PodLayout;

use crate::view::View;

/// # Errors
/// A label is invalid, or a variable has no source.
pub(super) fn check_lifecycle(view: &View, spec: &ServiceSpec) -> Result<(), CommandError> {
    if let Some(composition) = spec.submitted.task_template.composition()? {
        PodLayout::of(&spec.submitted.task_template, spec.restart.condition)?;
        if spec.submitted.pool().is_some() && composition.documents().next().is_some() {
            let text =
                "the restricted hosts of a pool receive no documents, which this service needs";
            return Err(invalid(text));
        }
    }
    let Some(lifecycle) = Lifecycle::parse(&spec.submitted.container().labels)? else {
        return Ok(());
    };
    let invalid_label = |label: &str, reason| invalid(format!("label shoal.{label}: {reason}"));
    for asset in &lifecycle.env_from {
        check_asset(view, spec, asset, true).map_err(|reason| invalid_label("env-from", reason))?;
    }
    for variable in &lifecycle.variables {
        let Variable::One { name, source } = variable else { continue };
        let checked = match source {
            Source::Asset { asset, key } => check_asset(view, spec, asset, key.is_some()),
            Source::Task(TaskField::Address) if spec.networks.is_empty() && !spec.uses_routing_mesh() => {
                Err("a task's address is known before its start only on an overlay network: attach the service to one".to_owned())
            }
            _ => Ok(()),
        };
        checked.map_err(|reason| invalid_label(&format!("env.{name}"), reason))?;
    }
    Ok(())
}

/// Checks that the service has the secret or config from which a variable is read. With `needs_keys`, its content must
/// be declared as key-value pairs.
fn check_asset(
    view: &View,
    spec: &ServiceSpec,
    asset: &AssetRef,
    needs_keys: bool,
) -> Result<(), String> {
    let (kind, name) = (asset.kind.name(), asset.name.escape_debug());
    let files = spec.submitted.task_template.files().unwrap_or_default();
    let file = files.iter().find(|file| asset.matches(file.kind, &file.name, &file.target));
    let stored = file.and_then(|file| view.assets().get(file.kind, file.id));
    let stored =
        stored.ok_or_else(|| format!("the service has no {kind} {name}: add it to its {kind}s"))?;
    if needs_keys && KeyFormat::of(stored.spec.fields()).unwrap_or_default().is_none() {
        return Err(format!(
            "the {kind} {name} has no keys: create it with the label shoal.keys=env or shoal.keys=json"
        ));
    }
    Ok(())
}
