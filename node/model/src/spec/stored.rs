//! Upgrades the typed fields of specs that earlier releases stored, so that no other module knows their forms.
//!
//! The JSON stays as it is, because template ids and digests are computed from it. Such a spec also comes back in commands: in a
//! rollback, in a restore, and whenever a client edits a service.

use serde_json::Value;

use super::controller::Controller;
use super::objects::NetworkSpec;
use super::schema::SubmittedSpec;
use super::{scale, schedule};

/// The earlier name of [`scale::DELAY_LABEL`].
const CALM_LABEL: &str = "shoal.scale.calm";
/// 31 February. Up to 0.7.0, this took the place of a suspended CronJob's schedule.
const NEVER: &str = "0 0 31 2 *";

pub(super) fn upgrade_service(spec: &mut SubmittedSpec) {
    if let Some(delay) = spec.labels.remove(CALM_LABEL)
        && spec.label(scale::DELAY_LABEL).is_none_or(|current| current.trim().is_empty())
    {
        spec.labels.insert(scale::DELAY_LABEL.to_owned(), delay);
    }
    // Without the controller's rules, which say that it is suspended, the date is all that keeps the CronJob from running.
    if spec.label(schedule::LABEL) == Some(NEVER)
        && let Ok(Some(Controller { cron: Some(cron), .. })) = Controller::parse(spec)
    {
        spec.labels.insert(schedule::LABEL.to_owned(), cron.schedule);
    }
}

/// Today's name of a label in a spec's JSON.
pub(super) fn upgrade_label_name(name: &str) -> &str {
    if name == CALM_LABEL { scale::DELAY_LABEL } else { name }
}

/// Options were stored with values of any type. A network with `"encrypted": true` must stay encrypted.
pub(super) fn upgrade_network(spec: &mut NetworkSpec, json: &Value) {
    for (name, _) in json["Options"].as_object().into_iter().flatten() {
        spec.options.entry(name.clone()).or_default();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::spec::controller;
    use crate::spec::identity::unscaled_spec_id;

    #[test]
    fn the_earlier_delay_label_applies_unless_todays_is_set() {
        for (current, expected) in [(None, "9m"), (Some(" "), "9m"), (Some("2m"), "2m")] {
            let mut json = json!({ "Labels": { CALM_LABEL: "9m" } });
            if let Some(current) = current {
                json["Labels"][scale::DELAY_LABEL] = current.into();
            }
            let spec = SubmittedSpec::of(&json);
            assert_eq!(spec.label(scale::DELAY_LABEL), Some(expected));
            assert_eq!(spec.label(CALM_LABEL), None);
            assert_eq!(unscaled_spec_id(&json), unscaled_spec_id(&json!({})));
        }
    }

    #[test]
    fn a_suspended_cron_job_gets_its_schedule_back_only_if_its_rules_suspend_it() {
        let mut json =
            json!({ "Mode": { "ReplicatedJob": {} }, "Labels": { schedule::LABEL: NEVER } });
        assert_eq!(SubmittedSpec::of(&json).label(schedule::LABEL), Some(NEVER));
        json["Labels"][controller::LABEL] =
            r#"{"cron":{"schedule":"@daily","is_suspended":true}}"#.into();
        assert_eq!(SubmittedSpec::of(&json).label(schedule::LABEL), Some("@daily"));
    }
}
