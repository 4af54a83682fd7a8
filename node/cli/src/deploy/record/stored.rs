//! Releases up to 0.7.0 stored each part of a stack's record in a label of a config of its own.
//!
//! Such a config overrides the record, and is removed with the next change of its part.

use serde_json::{Value, json};

use super::{Parts, check_parts, unique_name};
use crate::client::docker::Asset;
use crate::deploy::attempts;
use crate::exit::Failure;

/// The only part whose label is not JSON.
const LAST_COMMIT: &str = "last_commit";
const VOLUMES: &str = "volumes";

/// Each field of the record that had a config, with the name of that config.
pub(super) fn list_names(stack: &str) -> [(&'static str, String); 5] {
    [
        ("origins", format!("{stack:.50}_deployed-from")),
        (LAST_COMMIT, format!("{stack:.50}_last-commit")),
        ("adoption", format!("{stack:.50}_before-adopt")),
        ("directories", unique_name(stack, "directory-volumes")),
        (VOLUMES, unique_name(stack, "kept-volumes")),
    ]
}

pub(super) fn read_parts(stack: &str, configs: &[Asset]) -> Result<Parts, Failure> {
    let mut parts = Parts::new();
    for (field, name) in list_names(stack) {
        let Some(config) = configs.iter().find(|config| config.name() == name) else { continue };
        let Some(label) = attempts::read_label(config) else { continue };
        let value = if field == LAST_COMMIT {
            Ok(Value::from(label))
        } else {
            serde_json::from_str(&label)
        };
        parts.extend(check_parts(config, value.map(|value| json!({field: value})))?);
    }
    Ok(parts)
}

pub(super) fn locate_volumes(stack: &str, configs: &[Asset]) -> Option<String> {
    let (_, name) = list_names(stack).into_iter().find(|(field, _)| *field == VOLUMES)?;
    configs.iter().any(|config| config.name() == name).then_some(name)
}

/// The configs that have earlier values of these parts.
pub(super) fn list_outdated<'a>(
    stack: &str,
    configs: &'a [Asset],
    changes: &Parts,
) -> Vec<&'a Asset> {
    let mut outdated = Vec::new();
    for (field, name) in list_names(stack) {
        if changes.contains_key(field) {
            outdated.extend(configs.iter().filter(|config| config.name() == name));
        }
    }
    outdated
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
            ("shop_last-commit", "1234"),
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
        let configs: [Asset; 5] = configs.map(|(name, value)| {
            docker::parse(&json!({"Spec": {"Name": name, "Labels": {attempts::LABEL: value}}}))
        });
        let record = super::super::parse("shop", &configs).unwrap();
        assert_eq!(record.origins, ["pc:/shop"]);
        assert_eq!(record.last_commit.as_deref(), Some("1234"));
        assert_eq!(record.directories["./a"].files, Some(Decided::Filled("1".to_owned())));
        assert!(record.returning().unwrap().has_moved);
        let web = &record.adoption.unwrap().containers["c"];
        assert!(web.is_running && web.port_use == PortUse::Likely);
    }
}
