//! Releases up to 0.7.0 stored each part of a stack's record in a label of a config.
//!
//! Such a config overrides the record, and is removed with the next change of its part.

use serde_json::{Value, json};

use super::{VOLUMES, unique_name};
use crate::client::docker::Asset;
use crate::deploy::attempts;

pub(super) fn config_name(stack: &str, part: &str) -> Option<String> {
    match part {
        "origins" => Some(format!("{stack:.50}_deployed-from")),
        "adoption" => Some(format!("{stack:.50}_before-adopt")),
        "directories" => Some(unique_name(stack, "directory-volumes")),
        VOLUMES => Some(unique_name(stack, "kept-volumes")),
        _ => None,
    }
}

/// Returns a record that has only this part, if the config has it in a label.
pub(super) fn read_label(config: &Asset, part: &str) -> Option<serde_json::Result<Value>> {
    let value = serde_json::from_str::<Value>(&attempts::read_label(config)?);
    Some(value.map(|value| json!({part: value})))
}

#[cfg(test)]
mod tests {
    use shoal_model::stack_record::{Decided, PortUse};

    use super::*;
    use crate::client::docker;

    #[test]
    fn the_configs_of_a_stack_that_protocol_22_has_adopted_are_read_as_a_record() {
        let json = include_str!("../../../../store/tests/released-22/stack-configs.json");
        let configs: [Value; 2] = serde_json::from_str(json).unwrap();
        let configs: [Asset; 2] = configs.map(|config| docker::parse(&config));
        let record = super::super::parse("blog", &configs).unwrap();
        assert_eq!(record.origins, ["h1:/srv/blog"]);
        assert_eq!(record.directories["./data"].volume, "blog_dir-data");
    }

    #[test]
    fn the_labels_of_earlier_releases_are_read_as_a_record() {
        let configs = [
            ("shop_deployed-from", r#"["pc:/shop"]"#),
            (
                "shop_before-adopt",
                r#"{"containers":{"c":{"name":"web","is_running":true,"restart_policy":{"Name":"always","MaximumRetryCount":0}}},"created":[]}"#,
            ),
            ("shop_directory-volumes", r#"{"./a":{"volume":"a","files":{"filled":"1"}}}"#),
            (
                "shop_kept-volumes",
                r#"{"own":["b"],"external":[],"returning":{"host":"h1","directory":"/shop","volumes":[],"has_moved":true}}"#,
            ),
        ];
        let configs: [Asset; 4] = configs.map(|(name, value)| {
            docker::parse(&json!({"Spec": {"Name": name, "Labels": {attempts::LABEL: value}}}))
        });
        let record = super::super::parse("shop", &configs).unwrap();
        assert_eq!(record.origins, ["pc:/shop"]);
        assert_eq!(record.directories["./a"].files, Some(Decided::Filled("1".to_owned())));
        assert!(record.returning().unwrap().has_moved);
        let web = &record.adoption.unwrap().containers["c"];
        assert!(web.is_running && web.port_use == PortUse::Likely);
    }
}
