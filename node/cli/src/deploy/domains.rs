//! Checks that the cluster can serve the domains that a deploy adds with `x-shoal.domain`.

use shoal_model::io::certificates;
use shoal_model::spec::routes::domains::is_wildcard;
use shoal_model::spec::routes::{self, PORTS_LABEL};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_wire::v1::Member;

use super::plan::Plan;
use super::refuse;
use crate::client::Client;
use crate::exit::Outcome;
use crate::output::note;

const REMEDY: &str = "Run `shoal node add --letsencrypt EMAIL HOST...` with all hosts, or add http, https and acme to their settings";

/// Refuses new domains if no host accepts HTTPS, and warns if no host can order their certificates.
pub(super) async fn check(client: &Client, plan: &Plan) -> Outcome {
    let mut added = Vec::new();
    for (service, _) in plan.changed() {
        let stored = routes::of_spec(&SubmittedSpec::of(plan.cluster.spec_of(&service.name))).0;
        let is_new = |name: &&String| {
            !stored.iter().any(|route| {
                route.https && (route.rule.lists_host(name) || route.domains.contains(*name))
            })
        };
        added.extend(service.domains.iter().filter(is_new).map(|name| (&service.key, name)));
    }
    if added.is_empty() {
        return Ok(());
    }
    let mut members: Vec<Member> = client.get_as("/shoal/v1/members").await?;
    members.retain(|member| member.state != "left");
    let values = |label: &'static str| {
        members.iter().filter_map(move |member| member.host_labels.as_ref()?.get(label))
    };
    // The label lists a host's ports without their protocols.
    if values(PORTS_LABEL).all(|ports| ports == "80") {
        let reasons = Vec::from_iter(added.iter().map(|(key, name)| format!("{key}: {name}")));
        return Err(refuse(&format!("no host accepts HTTPS. {REMEDY}"), &reasons));
    }
    for (_, name) in added {
        let setting = if values(certificates::LABEL).next().is_none() {
            "acme"
        } else if is_wildcard(name) && values(certificates::DNS_LABEL).next().is_none() {
            "acme_dns_hook"
        } else {
            continue;
        };
        note(format!(
            "warning: no host has the setting {setting}, so no certificate is ordered for {name}. Add that setting, unless the hosts have a certificate file for it"
        ));
    }
    Ok(())
}
