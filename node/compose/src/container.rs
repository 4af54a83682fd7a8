//! Translates the settings of a container whose form differs between Compose and a service spec.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::spec::template;

use crate::hardware;
use crate::json::{entries, items, push, scalar, text};

/// Returns the refusals.
pub(crate) fn translate(source: &Value, container: &mut Value) -> Vec<String> {
    let mut refusals = Vec::new();
    let variables = entries(&source["environment"]).map(|(name, value)| match value {
        Value::Null => name.clone(),
        value => format!("{name}={}", escape_template(&scalar(value))),
    });
    BTreeSet::from_iter(variables)
        .into_iter()
        .for_each(|variable| push(&mut container["Env"], json!(variable)));
    for (name, limit) in entries(&source["ulimits"]) {
        let bound = |key: &str| limit.as_i64().or(limit[key].as_i64()).unwrap_or(0);
        push(
            &mut container["Ulimits"],
            json!({"Name": name, "Soft": bound("soft"), "Hard": bound("hard")}),
        );
    }
    if source["healthcheck"]["disable"] == true {
        container["Healthcheck"] = json!({"Test": ["NONE"]});
    }
    // In a spec, an empty entrypoint means the image's.
    if source["entrypoint"] == json!([]) || source["entrypoint"] == json!([""]) {
        if items(&source["command"]).next().is_none() {
            refusals.push("entrypoint: an empty entrypoint needs a command".to_owned());
        }
        container["Command"] = container["Args"].take();
    }
    set_capabilities(source, container);
    refusals.extend(set_hosts(&source["extra_hosts"], container).err());
    refusals.extend(hardware::translate(source, &mut container["Labels"]));
    for option in items(&source["security_opt"]) {
        refusals.extend(set_security_option(text(option), &mut container["Privileges"]).err());
    }
    refusals
}

/// Variables are Go templates in a spec. Braces that use none of a task's placeholders are meant for the application.
fn escape_template(value: &str) -> String {
    let escape = |text: &str| text.replace("{{", r#"{{"{{"}}"#);
    if ![".Service.", ".Node.", ".Task."].iter().any(|placeholder| value.contains(placeholder)) {
        return escape(value);
    }
    let mut escaped = String::new();
    for piece in value.split_inclusive("}}") {
        let action = piece.find("{{").map_or("", |start| &piece[start..]);
        let has_placeholder =
            [".Service", ".Node", ".Task"].iter().any(|root| action.contains(root));
        if has_placeholder && template::check_content(action.as_bytes()).is_err() {
            // It opens a block, to which the following actions belong.
            return value.to_owned();
        }
        let is_constant =
            action.starts_with("{{\"") || template::expand(action, &json!({})).is_ok();
        escaped.push_str(&if has_placeholder || is_constant {
            piece.to_owned()
        } else {
            escape(piece)
        });
    }
    escaped
}

fn set_capabilities(source: &Value, container: &mut Value) {
    let [added, dropped] = ["cap_add", "cap_drop"].map(|key| {
        let names =
            BTreeSet::from_iter(items(&source[key]).map(|name| text(name).to_ascii_uppercase()));
        if names.contains("ALL") {
            return BTreeSet::from(["ALL".to_owned()]);
        }
        names.iter().map(|name| format!("CAP_{}", name.trim_start_matches("CAP_"))).collect()
    });
    added.iter().for_each(|name| push(&mut container["CapabilityAdd"], json!(name)));
    dropped.difference(&added).for_each(|name| push(&mut container["CapabilityDrop"], json!(name)));
}

fn set_hosts(hosts: &Value, container: &mut Value) -> Result<(), String> {
    let from_map = entries(hosts).map(|(name, address)| format!("{name}={}", scalar(address)));
    for host in items(hosts).map(scalar).chain(from_map) {
        let (name, address) = host
            .split_once(['=', ':'])
            .ok_or_else(|| format!("extra_hosts: expected NAME=ADDRESS, not {host}"))?;
        push(&mut container["Hosts"], json!(format!("{address} {name}")));
    }
    Ok(())
}

fn set_security_option(option: &str, privileges: &mut Value) -> Result<(), String> {
    match option.split_once([':', '=']).unwrap_or((option, "true")) {
        ("no-new-privileges", value @ ("true" | "false")) => {
            privileges["NoNewPrivileges"] = json!(value == "true")
        }
        ("seccomp", "unconfined") => privileges["Seccomp"] = json!({"Mode": "unconfined"}),
        ("apparmor", "unconfined") => privileges["AppArmor"] = json!({"Mode": "disabled"}),
        ("label", "disable") => privileges["SELinuxContext"] = json!({"Disable": true}),
        _ => {
            return Err(format!(
                "security_opt: {option} is not supported. The options are no-new-privileges, seccomp:unconfined, apparmor:unconfined and label:disable"
            ));
        }
    }
    Ok(())
}
