//! The stored form of a service: the bodies of its spec and scale records.

use std::fmt;

use membership::clock::Stamp;
use membership::record::AUTOMATIC;
use membership::time::Wall;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use shoal_model::slot::SlotGaps;
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::json::JsonText;
use shoal_model::spec::networks::EndpointAllocation;
use shoal_model::spec::registry_auth::RegistryAuth;

/// The body of a `Kind::Service` record. JSON, so that older nodes preserve unknown fields.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ServiceBody {
    pub v: u16,
    /// Creation time, which decides name conflicts. Preserved across edits.
    pub created_ms: u64,
    pub created_counter: u16,
    pub spec: JsonText,
    /// The spec that a rollback returns to.
    #[serde(default)]
    pub previous: Option<JsonText>,
    /// Never shown to clients, not even in a conflict.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub registry_auth: Option<RegistryAuth>,
    /// The credentials that belong to `previous`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_registry_auth: Option<RegistryAuth>,
    /// The virtual IPs and ports allocated to the service.
    #[serde(default, skip_serializing_if = "EndpointAllocation::is_empty")]
    pub chosen: EndpointAllocation,
    /// For a job: the iteration that this spec belongs to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<JobBody>,
    /// The partition policy, if it was chosen automatically rather than by a label.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partition: Option<String>,
    /// The last spec that was fully rolled out, if that is not `previous`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stable: Option<StableSpec>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stable_registry_auth: Option<RegistryAuth>,
    /// Set if updates wait for a predeploy job or a canary. An earlier release may have stored their labels without it,
    /// and they then have no effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gates: Option<Gates>,
    /// The object from which another API translated the spec. Only that API may change the spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub document: Option<JsonText>,
    /// Set by a restore. No slot is claimed and no tick is executed until an operator resumes the service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hold: Option<Hold>,
}

/// The reason why a restored service waits for an operator.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Hold {
    /// Admission refuses its spec, with this message.
    Refused(String),
    /// These volumes may lack their data.
    EmptyVolumes(Vec<String>),
    /// Its schedule could run before the data that it works on is back.
    Schedule,
    /// The job was unfinished at the time of the backup, and may have run since.
    UnfinishedJob,
    /// A restore is importing the volumes as of `until`. When it resumes the service, `next` takes the place of this hold.
    Restore { until: Wall, next: Option<Box<Hold>> },
    /// The operator asked for all services to stay held.
    Requested,
    /// These volumes of a group's members are restored, and those of the other members are not.
    RestoredMembers(Vec<String>),
}

impl Hold {
    pub(crate) fn is_restore(&self) -> bool {
        matches!(self, Self::Restore { .. })
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused(reason) => write!(f, "{reason}. Correct its spec and import its volumes"),
            Self::EmptyVolumes(names) => {
                write!(
                    f,
                    "volume {} may be empty, or from a doubtful backup. Import or check its data",
                    names.join(", ")
                )
            }
            Self::Restore { .. } => f.write_str(
                "the volumes are being restored. If `shoal restore` was interrupted, run it again",
            ),
            Self::Requested => f.write_str(
                "the restore was run with --hold. Check that the service is safe to start",
            ),
            Self::RestoredMembers(volumes) => {
                let names = volumes.join(" or ");
                write!(f, "only the member with volume {names} has the restored data")
            }
            Self::Schedule => {
                f.write_str("its schedule is suspended. Restore the data that it works on")
            }
            Self::UnfinishedJob => {
                f.write_str("the job may have run since the backup. Check that it can be repeated")
            }
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StableSpec {
    /// `None` if there is no version to return to.
    pub spec: Option<JsonText>,
}

/// The steps that an update must pass before it replaces replicas. A canary needs no stored state here.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Gates {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predeploy: Option<PredeployJob>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PredeployJob {
    pub spec: JsonText,
    pub execution: JobBody,
    /// After a rollback, nothing waits for the job. It is kept for its logs.
    pub is_required: bool,
}

impl ServiceBody {
    /// A body without history, credentials or allocations.
    pub(crate) fn new(created: Stamp, spec: JsonText) -> Self {
        Self {
            v: BODY_VERSION,
            created_ms: created.ms,
            created_counter: created.counter,
            spec,
            ..Self::default()
        }
    }

    /// The last spec that was fully rolled out before this one, with its credentials.
    pub(crate) fn stable_spec(&self) -> Option<(&JsonText, &Option<RegistryAuth>)> {
        match &self.stable {
            Some(stable) => Some((stable.spec.as_ref()?, &self.stable_registry_auth)),
            None => Some((self.previous.as_ref()?, &self.previous_registry_auth)),
        }
    }

    pub(crate) fn predeploy(&self) -> Option<&PredeployJob> {
        self.gates.as_ref()?.predeploy.as_ref()
    }
}

/// Identifies an iteration of a job.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobBody {
    /// Docker's `JobIteration`: starts at 0 and increases with every spec change.
    pub iteration: u64,
    /// When the iteration was requested, by the clock of the node that received the command.
    pub executed_ms: u64,
    /// For a scheduled job: when its schedule was set. Earlier ticks do not count.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduled_since_ms: Option<u64>,
    /// This iteration runs nothing, because the job is waiting for a tick, or is a cancelled predeploy job.
    #[serde(rename = "idle", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_idle: bool,
    /// When the latest successful iteration before this one ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeded_ms: Option<u64>,
    /// For a job that was resumed, or began after its tick: the time from which its deadline counts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started_ms: Option<u64>,
}

/// Removes the registry credentials from a stored body, so that it can be shown.
pub(crate) fn without_secrets(mut body: Value) -> Value {
    if let Some(fields) = body.as_object_mut() {
        fields.remove("registry_auth");
        fields.remove("previous_registry_auth");
        fields.remove("stable_registry_auth");
    }
    body
}

/// The body version that this node writes. It reads all versions up to this one, and preserves newer bodies while
/// ignoring their unknown fields.
pub(crate) const BODY_VERSION: u16 = 1;

/// The body of a `Kind::Scale` record.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ScaleBody {
    pub v: u16,
    pub replicas: u32,
    /// The autoscaler's reason for this count. `None` if an operator set it.
    #[serde(rename = "why", default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The slot numbers that are skipped, because the autoscaler removed those replicas.
    #[serde(default, skip_serializing_if = "SlotGaps::is_empty")]
    pub gaps: SlotGaps,
}

impl ScaleBody {
    /// Returns the body for a count set by an operator. `old` is the service's current spec, if it has one.
    pub(crate) fn manual(replicas: u32, old: Option<&ServiceSpec>) -> Self {
        let gaps = old.map(|old| old.gaps.resized(old.replicas, replicas)).unwrap_or_default();
        Self { v: BODY_VERSION, replicas, reason: None, gaps }
    }

    /// Encodes a count chosen by the autoscaler. If it loses against a concurrent write, no conflict is recorded.
    pub(crate) fn automatic(replicas: u32, gaps: SlotGaps, reason: String) -> Vec<u8> {
        let body = Self { v: BODY_VERSION, replicas, reason: Some(reason), gaps };
        let mut bytes = serde_json::to_vec(&body).unwrap_or_default();
        bytes.push(AUTOMATIC);
        bytes
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn body(auth: Option<&str>) -> ServiceBody {
        ServiceBody {
            v: BODY_VERSION,
            created_ms: 1,
            created_counter: 2,
            spec: JsonText::from(&json!({ "Name": "web" })),
            registry_auth: auth.and_then(|json| RegistryAuth::new(json.to_owned())),
            ..ServiceBody::default()
        }
    }

    #[test]
    fn credentials_are_stored_and_neither_shown_nor_formatted() {
        let without =
            r#"{"v":1,"created_ms":1,"created_counter":2,"spec":{"Name":"web"},"previous":null}"#;
        assert_eq!(serde_json::to_string(&body(None)).unwrap(), without);
        let secret = body(Some(r#"{"password":"p"}"#));
        let stored = serde_json::to_value(&secret).unwrap();
        assert_eq!(stored["registry_auth"], r#"{"password":"p"}"#);
        let read: ServiceBody = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(read.registry_auth, secret.registry_auth);
        assert_eq!(without_secrets(stored).to_string(), without);
        assert!(!format!("{secret:?}").contains("password"), "{secret:?}");
    }

    #[test]
    fn the_layout_of_a_replica_count_is_fixed() {
        let stored = |body: &ScaleBody| serde_json::to_string(body).unwrap();
        let mut body = ScaleBody::manual(2, None);
        assert_eq!(stored(&body), r#"{"v":1,"replicas":2}"#);
        body.gaps = SlotGaps::between(&[1, 4].into());
        assert_eq!(stored(&body), r#"{"v":1,"replicas":2,"gaps":[2,3]}"#);
    }

    #[test]
    fn the_layout_of_a_hold_is_fixed() {
        let holds = [
            Hold::Refused("r".into()),
            Hold::EmptyVolumes(vec!["v".into()]),
            Hold::Schedule,
            Hold::UnfinishedJob,
            Hold::Restore { until: Wall(1), next: Some(Hold::Requested.into()) },
        ];
        let stored = r#"[{"refused":"r"},{"empty_volumes":["v"]},"schedule","unfinished_job",{"restore":{"until":1,"next":"requested"}}]"#;
        assert_eq!(serde_json::to_string(&holds).unwrap(), stored);
    }

    #[test]
    fn credentials_have_a_size_limit() {
        assert!(
            RegistryAuth::new(
                "x".repeat(shoal_model::spec::registry_auth::MAX_REGISTRY_AUTH_BYTES)
            )
            .is_some()
        );
        assert!(
            RegistryAuth::new(
                "x".repeat(shoal_model::spec::registry_auth::MAX_REGISTRY_AUTH_BYTES + 1)
            )
            .is_none()
        );
    }
}
