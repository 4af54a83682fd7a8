//! Finds the published ports that shoal's own ingress holds on every host, so that no connection would reach their service.

use std::collections::BTreeSet;

use shoal_model::spec::routes::{self, PORTS_LABEL};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_wire::v1::Member;

use super::plan::Plan;
use super::refuse_any;
use crate::client::Client;
use crate::exit::Outcome;
use crate::output::note;

const SWITCH_OFF: &str =
    "remove http, https and acme from the settings of the hosts, and restart shoal there";

/// The TCP ports that the service publishes, each with the container's port.
fn published(spec: &SubmittedSpec) -> BTreeSet<(i64, i64)> {
    let mut ports = spec.all_ports();
    ports.retain(|port| port.published_port != 0 && matches!(port.protocol.as_str(), "" | "tcp"));
    ports.iter().map(|port| (port.published_port, port.target_port)).collect()
}

/// Refuses such a port, unless it is already deployed or the ingress serves the stack's routes in place of its own proxy.
pub(super) async fn check(client: &Client, plan: &Plan) -> Outcome {
    let specs = Vec::from_iter(plan.stack.services.iter().map(|service| service.fields()));
    if specs.iter().all(|spec| published(spec).is_empty()) {
        return Ok(());
    }
    let mut members: Vec<Member> = client.get_as("/shoal/v1/members").await?;
    members.retain(|member| member.state != "left");
    let is_held = |port: i64| {
        let holds = |member: &Member| {
            let ports = member.host_labels.as_ref().and_then(|labels| labels.get(PORTS_LABEL));
            ports.is_some_and(|ports| ports.split(',').any(|held| held.parse() == Ok(port)))
        };
        !members.is_empty() && members.iter().all(holds)
    };
    let has_routes = specs.iter().any(|spec| !routes::of_spec(spec).0.is_empty());
    let mut reasons = Vec::new();
    for (service, spec) in plan.stack.services.iter().zip(&specs) {
        let stored = published(&SubmittedSpec::of(plan.cluster.spec_of(&service.name)));
        let key = &service.key;
        for (port, target) in published(spec).into_iter().filter(|(port, _)| is_held(*port)) {
            if has_routes {
                note(format!(
                    "warning: {key} gets no connections on port {port}, because shoal's ingress holds it on every host and serves the stack's routes itself. You can remove that entry from its `ports`"
                ));
            } else if stored.iter().any(|(deployed, _)| *deployed == port) {
                note(format!(
                    "warning: {key} gets no connections on port {port}, because shoal's ingress holds it on every host. Give it `x-shoal: {{domain: NAME:PORT}}` instead, or {SWITCH_OFF}"
                ));
            } else {
                // The ingress ends TLS, and speaks plain HTTP to a replica.
                let target = if port == 443 { "HTTP_PORT".to_owned() } else { target.to_string() };
                reasons.push(format!(
                    "{key}: remove port {port} from `ports`, and add `x-shoal: {{domain: \"NAME:{target}\"}}`"
                ));
            }
        }
    }
    refuse_any(
        &format!(
            "shoal's ingress holds these ports on every host. Let it route your domain as shown below, or publish another port. To keep your own proxy instead, {SWITCH_OFF}"
        ),
        &reasons,
    )
}
