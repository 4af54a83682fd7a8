//! The replica count of an autoscaled service when an operator creates, updates or rolls it back.

use serde_json::Value;
use shoal_model::io::command::{CommandError, invalid};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::scale::{KEEP_LABEL, LABELS, SCALE_LABEL};

use crate::desired::edits;
use crate::desired::services::Service;

/// Carries the autoscaling labels over to a spec that does not autoscale, if the current spec marks them to be kept. A
/// deploy drops the mark along with the range. `--label-rm` drops only the range, and so ends autoscaling.
pub(crate) fn keep_range(spec: &mut Value, old: &ServiceSpec) {
    let is_marked = old.submitted.label(KEEP_LABEL) == Some("true");
    if !is_marked || ServiceSpec::parse(spec).is_ok_and(|new| new.scale.is_some()) {
        return;
    }
    let Some(labels) = edits::labels_mut(spec) else { return };
    if labels.remove(KEEP_LABEL).is_some() {
        return;
    }
    for (name, value) in LABELS.iter().filter_map(|name| Some((name, old.submitted.label(name)?))) {
        labels.entry(*name).or_insert_with(|| value.into());
    }
}

/// # Errors
/// A service in a pool asks to scale to zero.
pub(super) fn check_autoscaling(parsed: &ServiceSpec) -> Result<(), CommandError> {
    if parsed.scale.is_some_and(|range| range.scales_to_zero) && parsed.submitted.pool().is_some() {
        return Err(invalid(format!(
            "label {SCALE_LABEL}: a service in a pool cannot scale to zero, because its hosts cannot wake it"
        )));
    }
    Ok(())
}

/// Sets the replica count to store, and returns a warning if there is one. An update can raise the autoscaler's
/// count or stop the service with 0. It cannot otherwise lower the count, or every deploy would undo the
/// autoscaler's work.
pub(super) fn accept_count(parsed: &mut ServiceSpec, service: Option<&Service>) -> Option<String> {
    let old = service.and_then(|service| service.spec.as_ref().ok());
    // A service is asleep while it is scaled to zero and waits for a request to wake it.
    let is_asleep = service.is_some_and(Service::is_asleep);
    if is_asleep && !parsed.scale.is_some_and(|range| range.scales_to_zero) {
        // The client has sent back the count that it read, and no request would wake the service any more.
        parsed.replicas = parsed.replicas.max(1);
    }
    let requested = parsed.replicas;
    let current = old.map_or(0, |old| old.replicas);
    let Some(range) = parsed.scale else {
        // A Kubernetes autoscaler can scale a service that came from a manifest (its document). That needs no label and
        // continues, so only the loss of the label draws a warning.
        let had_label = |old: &&ServiceSpec| {
            service.is_some_and(|service| service.body.document.is_none())
                || old.submitted.label(SCALE_LABEL).is_some()
        };
        return old.filter(had_label).and_then(|old| old.scale).map(|range| {
            format!(
                "service '{}' is no longer autoscaled and has {requested} replicas: the new spec lacks the label {SCALE_LABEL}={}..{}", parsed.name, range.range().0, range.max
            )
        });
    };
    if requested == 0 && range.scales_to_zero {
        // A stack file with no replicas must not stop the service whenever it is deployed.
        parsed.replicas = current.min(range.max);
        return (current > 0).then(|| format!("service '{}' keeps its replicas until it is unused. To stop it now, raise its minimum to 1 and scale it to 0", parsed.name));
    }
    if requested == 0 {
        return None;
    }
    parsed.replicas = range.clamp_replicas(requested.max(current));
    let is_explicit = parsed.submitted.mode.count().is_some();
    (is_explicit && old.is_some() && requested < parsed.replicas && requested != current).then(|| {
        format!(
            "service '{}' is autoscaled, and keeps {} replicas until its load allows fewer. To have fewer now, lower the maximum ({}){}", parsed.name, parsed.replicas, range.max,
if range.scales_to_zero { "" } else { "; to stop it, scale it to 0" }
        )
    })
}

/// A rollback does not stop an autoscaled service, although its previous spec may date from a time when it was stopped.
/// Abandoning a gated update changes no count.
pub(super) fn keep_count(previous: &mut ServiceSpec, current: &Service, is_abandoned: bool) {
    let running =
        current.spec.as_ref().map_or(0, |spec| spec.replicas).max(current.is_asleep().into());
    if is_abandoned || previous.replicas == 0 && current.is_asleep() {
        previous.replicas = running;
    }
    let count = previous.replicas.max(running);
    if let Some(range) = previous.scale
        && count > 0
    {
        previous.replicas = range.clamp_replicas(count);
    }
}
