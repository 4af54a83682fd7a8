//! The labels that limit what a replicated volume may lose in a failover, and what replication may cost its writers.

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
/// Volume label: The shortest [time between rounds](docs/reference/replication.md#the-interval-of-rounds): `1s` to `1h`, and
/// at most a third of the allowed lag.
pub const INTERVAL: &str = "shoal.copies.interval";
/// Each may be set on a volume or on its service.
pub const LABELS: [&str; 5] = [FAILOVER, MAX_LAG, MAX_FREEZE, INTERVAL, SIZE];
/// Service label: Services with the same value keep their replicated volumes in
/// [one bundle](docs/reference/replication.md#joining-and-leaving-a-bundle). An empty value opts out, and an update without the
/// label keeps the old value.
pub const WITH: &str = "shoal.copies.with";

const DEFAULT_MAX_LAG: Millis = Millis(300_000);
const DEFAULT_MAX_FREEZE: Millis = Millis(2_000);
/// The allowed lag covers this many intervals. A backup may pause the rounds for half of it, and a round takes time too.
const INTERVALS_PER_LAG: u64 = 3;

/// The settings of a bundle. Where its volumes and services differ, the strictest setting applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct VolumePolicy {
    /// A task waits for a lost writer instead of starting from a standby copy.
    pub waits_for_host: bool,
    /// The reason for that is that nothing stops a writer that is cut off, and nobody has chosen to let both sides write.
    pub is_unfenced: bool,
    /// The volumes belong to a member of a group. No task starts from a copy that may lack a write, even if the writer's host was
    /// removed or has lost its data.
    pub never_fails_over: bool,
    max_lag: Option<Millis>,
    max_freeze: Option<Millis>,
    interval: Option<Millis>,
}

impl VolumePolicy {
    /// A copy that is further behind is used only at an operator's request.
    pub fn max_lag(self) -> Millis {
        self.max_lag.unwrap_or(DEFAULT_MAX_LAG)
    }

    pub fn max_freeze(self) -> Millis {
        self.max_freeze.unwrap_or(DEFAULT_MAX_FREEZE)
    }

    /// The shortest time between two regular rounds, which is zero without the label. Another service of the bundle may allow less lag
    /// than the one that has set it, and then shortens it.
    pub fn interval(self) -> Millis {
        self.interval.unwrap_or_default().min(self.max_interval())
    }

    fn max_interval(self) -> Millis {
        Millis(self.max_lag().0 / INTERVALS_PER_LAG)
    }

    /// An invalid interval is ignored here, and refused by [`Self::check_interval`]. A release that does not know the label may have
    /// stored one, and all members must still agree on the other settings.
    ///
    /// # Errors
    /// Names the label and its valid values.
    pub fn parse(spec: &SubmittedSpec) -> Result<Self, SpecError> {
        let is_member = member_group::is_declared(spec);
        let default =
            Self { waits_for_host: is_member, never_fails_over: is_member, ..Self::default() };
        labels_of(spec).try_fold(default, |policy, (label, value)| {
            Ok(policy.strictest(Self::from_label(label, value)?))
        })
    }

    /// Returns the interval that the spec asks for, if any.
    ///
    /// # Errors
    /// The label is invalid, or would let a healthy copy fall so far behind that it could not take over.
    pub fn check_interval(spec: &SubmittedSpec) -> Result<Option<Millis>, SpecError> {
        for (_, value) in labels_of(spec).filter(|(label, _)| *label == INTERVAL) {
            parse_interval(value)?;
        }
        let policy = Self::parse(spec).unwrap_or_default();
        match policy.interval {
            Some(interval) if interval > policy.max_interval() => Err(invalid(format!(
                "label {INTERVAL}: with this interval, a standby copy could be too old to take over. Shorten it to {}s, or set {MAX_LAG} to at least {}s",
                policy.max_interval().0 / 1_000,
                (interval.0 * INTERVALS_PER_LAG).div_ceil(1_000)
            ))),
            interval => Ok(interval),
        }
    }

    fn from_label(label: &str, value: &str) -> Result<Self, SpecError> {
        let between = |min, max| parse_between(label, value, min, max).map(Some);
        let mut policy = Self::default();
        match (label, value.trim()) {
            (FAILOVER, "auto") => {}
            (FAILOVER, "wait") => policy.waits_for_host = true,
            (FAILOVER, _) => return Err(refuse(label, value, "auto or wait")),
            (MAX_LAG, _) => policy.max_lag = between("30s", "168h")?,
            (MAX_FREEZE, _) => policy.max_freeze = between("10ms", "1m")?,
            (INTERVAL, _) => policy.interval = parse_interval(value).ok(),
            _ => {}
        }
        Ok(policy)
    }

    pub fn strictest(self, other: Self) -> Self {
        Self {
            waits_for_host: self.waits_for_host || other.waits_for_host,
            is_unfenced: self.is_unfenced || other.is_unfenced,
            never_fails_over: self.never_fails_over || other.never_fails_over,
            max_lag: self.max_lag.into_iter().chain(other.max_lag).min(),
            max_freeze: self.max_freeze.into_iter().chain(other.max_freeze).min(),
            interval: self.interval.into_iter().chain(other.interval).min(),
        }
    }
}

/// The labels of a service and of its volumes.
fn labels_of(spec: &SubmittedSpec) -> impl Iterator<Item = (&String, &String)> {
    let task = &spec.task_template;
    // On a service, `shoal.copies.NAME` is the number of copies if the service mounts a volume of that name.
    let is_count = move |label: &str| {
        task.volume_names().any(|name| label.strip_prefix("shoal.copies.") == Some(name))
    };
    let of_service = spec.labels.iter().filter(move |(label, _)| !is_count(label));
    of_service.chain(task.volume_mounts().flat_map(|mount| &mount.volume_options.labels))
}

fn parse_interval(value: &str) -> Result<Millis, SpecError> {
    parse_between(INTERVAL, value, "1s", "1h")
}

fn parse_between(label: &str, value: &str, min: &str, max: &str) -> Result<Millis, SpecError> {
    let valid = parse_duration(min).ok()..=parse_duration(max).ok();
    let span = parse_duration(value).ok().filter(|span| valid.contains(&Some(*span)));
    span.ok_or_else(|| refuse(label, value, &format!("a duration from {min} to {max}")))
}

fn refuse(label: &str, value: &str, expected: &str) -> SpecError {
    invalid(format!("label {label}: expected {expected}, got {value:?}"))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(volume: &str, of_volume: Value, of_service: Value) -> Result<VolumePolicy, SpecError> {
        VolumePolicy::parse(&spec(volume, of_volume, of_service))
    }

    fn spec(volume: &str, of_volume: Value, of_service: Value) -> SubmittedSpec {
        let mount =
            json!({ "Type": "volume", "Source": volume, "VolumeOptions": { "Labels": of_volume } });
        let task = json!({ "ContainerSpec": { "Mounts": [mount] } });
        let spec = json!({ "Name": "db", "Labels": of_service, "TaskTemplate": task });
        SubmittedSpec::of(&spec)
    }

    #[test]
    fn the_strictest_setting_applies_and_a_default_overrides_none() {
        let of_volume = json!({ MAX_LAG: "1m30s", FAILOVER: "wait", MAX_FREEZE: "7.5s" });
        let policy = parse("db", of_volume, json!({ MAX_LAG: "1h", FAILOVER: "auto" })).unwrap();
        assert!(policy.waits_for_host);
        assert_eq!((policy.max_lag(), policy.max_freeze()), (Millis(90_000), Millis(7_500)));
    }

    #[test]
    fn the_shortest_interval_applies_and_stays_within_the_lag_of_the_bundle() {
        let policy = parse("db", json!({ INTERVAL: "1m" }), json!({ INTERVAL: "90s" })).unwrap();
        assert_eq!(policy.strictest(VolumePolicy::default()).interval(), Millis(60_000));
        let companion = parse("db", json!({}), json!({ MAX_LAG: "30s" })).unwrap();
        assert_eq!(companion.interval(), Millis::ZERO);
        assert_eq!(policy.strictest(companion).interval(), Millis(10_000));
    }

    #[test]
    fn a_bad_interval_is_refused_and_does_not_void_the_other_settings_if_it_is_stored() {
        let check = |labels| VolumePolicy::check_interval(&spec("db", json!({}), labels));
        for value in ["", "30", "500ms", "2h", "soon"] {
            let labels = json!({ INTERVAL: value, FAILOVER: "wait" });
            let refusal = check(labels.clone()).unwrap_err().to_string();
            assert!(refusal.contains(INTERVAL) && refusal.contains("1s to 1h"), "{refusal}");
            let stored = parse("db", json!({}), labels).unwrap();
            assert_eq!((stored.waits_for_host, stored.interval()), (true, Millis::ZERO));
        }
        let refusal = check(json!({ INTERVAL: "2m" })).unwrap_err().to_string();
        assert!(refusal.contains("to 100s") && refusal.contains("at least 360s"), "{refusal}");
        assert_eq!(check(json!({ INTERVAL: "2m", MAX_LAG: "360s" })), Ok(Some(Millis(120_000))));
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
