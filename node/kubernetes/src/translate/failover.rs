//! Whether the claims of a workload fail over to a standby copy, or wait for their host.
//!
//! The replicas of a StatefulSet usually replicate among themselves, and a member that forgets writes which it has
//! acknowledged breaks that. Their claims therefore wait unless the workload says otherwise.

use std::collections::BTreeMap;

use serde_json::Value;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::volume_policy::FAILOVER;
use shoal_model::spec::volume_size::SIZE;

use super::pod::Pod;
use crate::failure::Findings;

const WAIT: &str = "wait";

/// Completes the labels of a workload that has replicated claims, and says what these can lose.
pub(super) fn decide(
    pod: &Pod,
    replicas: u64,
    labels: &mut BTreeMap<String, String>,
    findings: &mut Findings,
) {
    let templates = &pod.workload.spec.volume_claim_templates;
    let current = pod.context.current_spec.as_ref().map(SubmittedSpec::of).unwrap_or_default();
    let mut requests = Vec::from_iter(labels.remove(FAILOVER));
    let annotations = templates.iter().map(|claim| &claim.metadata.annotations[FAILOVER]);
    requests.extend(annotations.filter_map(Value::as_str).map(str::to_owned));
    // An invalid value comes first, so that admission refuses it.
    let requested = requests.into_iter().min_by_key(|value| (value == "auto", value == WAIT));
    let stored = current.label(FAILOVER);
    let had_several =
        current.mode.replicated.as_ref().is_some_and(|counts| counts.replicas.as_u64() > Some(1));
    let waits_by_default =
        !templates.is_empty() && (stored == Some(WAIT) || replicas > 1 && !had_several);
    if let Some(requested) = requested {
        labels.insert(FAILOVER.to_owned(), requested);
    } else if waits_by_default {
        labels.insert(FAILOVER.to_owned(), WAIT.to_owned());
        findings.note("claims", &format!(
            "a pod whose host is lost waits for it, and loses no write. With the annotation {FAILOVER}: auto it starts on a standby copy, which lacks the latest writes"
        ));
    } else {
        findings.note("claims", &format!(
            "a pod whose host is lost starts on a standby copy, which lacks the latest writes, even synced ones. Set the annotation {FAILOVER} to wait (for the host) or auto (to accept this)"
        ));
    }
}

/// A workload is translated without reading its claims, so a setting on a claim would be ignored.
pub(super) fn check_claim(claim: &Value, findings: &mut Findings) {
    if claim["metadata"]["annotations"][SIZE].is_string() {
        findings.refuse(
            &format!("metadata.annotations[{SIZE}]"),
            "set it on the workload that mounts the claim",
        );
    }
    if claim["metadata"]["annotations"][FAILOVER].is_string() {
        findings.refuse(
            &format!("metadata.annotations[{FAILOVER}]"),
            "set it on the workload that mounts the claim, or in volumeClaimTemplates",
        );
    }
}
