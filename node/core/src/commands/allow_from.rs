//! Admission of the label that limits a service's clients.

use shoal_model::io::command::{CommandError, invalid};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::network_policy::allow_from::{LABEL, parse};
use shoal_model::spec::networks::IngressPort;

use crate::view::View;

/// Returns a warning if the service publishes ports, which the label leaves open.
pub(super) fn check_allow_from(
    view: &View,
    spec: &ServiceSpec,
) -> Result<Option<String>, CommandError> {
    let Some(text) = spec.submitted.label(LABEL) else { return Ok(None) };
    parse(text)?;
    let overlays = spec.networks.iter().filter_map(|on| view.networks().get(on.network)).count();
    let attached = spec.networks.len().max(spec.submitted.task_template.networks.len());
    if overlays == 0 || overlays < attached {
        return Err(invalid(format!(
            "label {LABEL}: only overlay networks are filtered. Attach the service to at least one, and to no other kind of network"
        )));
    }
    if spec.ingress_ports.iter().all(IngressPort::is_loopback_only) && spec.host_ports.is_empty() {
        return Ok(None);
    }
    Ok(Some(format!("{LABEL} does not limit the clients of the ports that the service publishes")))
}
