//! The labels that limit what a replicated volume may lose in a failover, and how long replication may freeze its writers.

use membership::time::Millis;

use super::schema::SubmittedSpec;
use super::volume_size::SIZE;
use super::{SpecError, invalid, member_group};
use crate::units::parse_duration;

/// Volume label: `auto` (the default), or `wait` to
/// [wait for a lost host](docs/reference/replication.md#waiting-for-the-host).
pub const FAILOVER: &str = "shoal.copies.failover";
/// Volume label: How far a copy may be behind and still [take over](docs/reference/replication.md#failover): `30s` to
/// `168h`, by default `5m`.
pub const MAX_LAG: &str = "shoal.copies.max-lag";
/// Volume label: The [longest freeze](docs/reference/replication.md#effect-on-the-service) for a round: `10ms` to `1m`,
/// by default `2s`.
pub const MAX_FREEZE: &str = "shoal.copies.max-freeze";
/// Each may be set on a volume or on its service.
pub const LABELS: [&str; 4] = [FAILOVER, MAX_LAG, MAX_FREEZE, SIZE];

const DEFAULT_MAX_LAG: Millis = Millis(300_000);
const DEFAULT_MAX_FREEZE: Millis = Millis(2_000);

/// The settings of a replication group. Where its volumes and services differ, the strictest setting applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumePolicy {
    /// A task waits for a lost writer instead of starting from a standby copy.
    pub waits_for_host: bool,
    /// The volumes belong to a member of a group. No task starts from a copy that may lack a write, even if the writer's host was
    /// removed or has lost its data.
    pub never_fails_over: bool,
    max_lag: Option<Millis>,
    max_freeze: Option<Millis>,
}

impl VolumePolicy {
    /// A copy that is further behind is used only at an operator's request.
    pub fn max_lag(self) -> Millis {
        self.max_lag.unwrap_or(DEFAULT_MAX_LAG)
    }

    pub fn max_freeze(self) -> Millis {
        self.max_freeze.unwrap_or(DEFAULT_MAX_FREEZE)
    }

    /// # Errors
    /// Names the label and its valid values.
    pub fn parse(spec: &SubmittedSpec) -> Result<Self, SpecError> {
        let task = &spec.task_template;
        // On a service, `shoal.copies.NAME` is the number of copies if the service mounts a volume of that name.
        let is_count = |label: &str| {
            task.volume_names().any(|name| label.strip_prefix("shoal.copies.") == Some(name))
        };
        let of_service = spec.labels.iter().filter(|(label, _)| !is_count(label));
        let of_volumes = task.volume_mounts().flat_map(|mount| &mount.volume_options.labels);
        let is_member = member_group::is_declared(spec);
        let default =
            Self { waits_for_host: is_member, never_fails_over: is_member, ..Self::default() };
        of_service.chain(of_volumes).try_fold(default, |policy, (label, value)| {
            Ok(policy.strictest(Self::from_label(label, value)?))
        })
    }

    fn from_label(label: &str, value: &str) -> Result<Self, SpecError> {
        let expected =
            |what: &str| invalid(format!("label {label}: expected {what}, got {value:?}"));
        let between = |min: &str, max: &str| {
            let span = parse_duration(value).ok();
            if (parse_duration(min).ok()..=parse_duration(max).ok()).contains(&span) {
                return Ok(span);
            }
            Err(expected(&format!("a duration from {min} to {max}")))
        };
        let mut policy = Self::default();
        match (label, value.trim()) {
            (FAILOVER, "auto") => {}
            (FAILOVER, "wait") => policy.waits_for_host = true,
            (FAILOVER, _) => return Err(expected("auto or wait")),
            (MAX_LAG, _) => policy.max_lag = between("30s", "168h")?,
            (MAX_FREEZE, _) => policy.max_freeze = between("10ms", "1m")?,
            _ => {}
        }
        Ok(policy)
    }

    pub fn strictest(self, other: Self) -> Self {
        Self {
            waits_for_host: self.waits_for_host || other.waits_for_host,
            never_fails_over: self.never_fails_over || other.never_fails_over,
            max_lag: self.max_lag.into_iter().chain(other.max_lag).min(),
            max_freeze: self.max_freeze.into_iter().chain(other.max_freeze).min(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::spec::ServiceSpec;

    fn parse(volume: &str, of_volume: Value, of_service: Value) -> Result<VolumePolicy, SpecError> {
        let mount =
            json!({ "Type": "volume", "Source": volume, "VolumeOptions": { "Labels": of_volume } });
        let task = json!({ "ContainerSpec": { "Mounts": [mount] } });
        let spec = json!({ "Name": "db", "Labels": of_service, "TaskTemplate": task });
        VolumePolicy::parse(&ServiceSpec::parse(&spec).unwrap().submitted)
    }

    #[test]
    fn the_strictest_setting_applies_and_a_default_overrides_none() {
        let of_volume = json!({ MAX_LAG: "1m30s", FAILOVER: "wait", MAX_FREEZE: "7.5s" });
        let policy = parse("db", of_volume, json!({ MAX_LAG: "1h", FAILOVER: "auto" })).unwrap();
        assert!(policy.waits_for_host);
        assert_eq!((policy.max_lag(), policy.max_freeze()), (Millis(90_000), Millis(7_500)));
    }

    #[test]
    fn an_invalid_value_is_refused_unless_the_label_names_a_volume() {
        for (label, value) in
            [(FAILOVER, "wiat"), (MAX_LAG, "2"), (MAX_LAG, "5s"), (MAX_FREEZE, "2m")]
        {
            let refusal = parse("db", json!({}), json!({ label: value })).unwrap_err().to_string();
            assert!(refusal.contains(label) && refusal.contains(value), "{refusal}");
        }
        assert_eq!(
            parse("max-lag", json!({}), json!({ MAX_LAG: "2" })),
            Ok(VolumePolicy::default())
        );
    }
}
