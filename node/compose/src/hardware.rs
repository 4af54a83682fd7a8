//! Translates privileges, devices, GPUs, the runtime and the process namespace into the labels that request them.

use serde_json::{Value, json};
use shoal_model::spec::hardware::{DEVICES_LABEL, Hardware, PRIVILEGED_LABEL, is_cdi_name};

use crate::json::{entries, items, scalar, text};

/// Sets the container's labels, and returns the refusals.
pub(crate) fn translate(source: &Value, labels: &mut Value) -> Vec<String> {
    if source["privileged"] == true {
        labels[PRIVILEGED_LABEL] = json!("true");
    }
    let mut requested =
        Vec::from_iter(items(&source["devices"]).map(|device| ("devices", device_entry(device))));
    // The file may set the label itself. Only `devices` replaces its value.
    let own_value = if requested.is_empty() { labels[DEVICES_LABEL].as_str() } else { None };
    let mut listed = Vec::from_iter(own_value.map(str::to_owned));
    for request in items(&source["gpus"]) {
        requested.push(("gpus", request_entry(request, Some("gpu"))));
    }
    for request in items(&source["deploy"]["resources"]["reservations"]["devices"]) {
        requested.push(("deploy.resources.reservations.devices", request_entry(request, None)));
    }
    for key in ["runtime", "pid"] {
        if !text(&source[key]).is_empty() {
            requested.push((key, field(key, &source[key])));
        }
    }
    let (mut hardware, mut refusals) = (Hardware::default(), Vec::new());
    for (key, entry) in requested {
        let checked = entry.and_then(|entry| match hardware.add(&entry) {
            Ok(()) => Ok(entry),
            Err(reason) => Err(format!("'{}' {reason}", entry.escape_debug())),
        });
        match checked {
            Ok(entry) => listed.push(entry),
            Err(reason) => refusals.push(format!("{key}: {reason}")),
        }
    }
    if !listed.is_empty() {
        labels[DEVICES_LABEL] = json!(listed.join(","));
    }
    refusals
}

fn device_entry(device: &Value) -> Result<String, String> {
    let entry = if let Value::String(short) = device {
        short.clone()
    } else {
        let source = text(&device["source"]);
        let target = device["target"].as_str().unwrap_or(source);
        if is_cdi_name(source) && target == source {
            source.to_owned()
        } else {
            format!("{source}:{target}:{}", device["permissions"].as_str().unwrap_or("rwm"))
        }
    };
    // A CDI name may have colons, so one with a target would pass for another name.
    let is_cdi = is_cdi_name(&entry) && (device.is_string() || device["source"] == entry);
    if is_cdi || entry.starts_with('/') && !entry.contains(',') {
        return Ok(entry);
    }
    Err("name each device by a path without commas, such as /dev/dri, or by a CDI name without a target, such as nvidia.com/gpu=0".to_owned())
}

/// `implied` is a capability that the request has without naming it.
fn request_entry(request: &Value, implied: Option<&str>) -> Result<String, String> {
    let mut fields = Vec::new();
    if !text(&request["driver"]).is_empty() {
        fields.push(field("driver", &request["driver"])?);
    }
    // Compose writes `all` as -1, and leaves out a count of 0.
    match scalar(&request["count"]).as_str() {
        "" => {}
        "-1" => fields.push("count=all".to_owned()),
        _ => fields.push(field("count", &request["count"])?),
    }
    for id in items(&request["device_ids"]) {
        fields.push(field("id", id)?);
    }
    for capability in items(&request["capabilities"]).filter(|name| name.as_str() != implied) {
        fields.push(field("capability", capability)?);
    }
    fields.extend(implied.map(|capability| format!("capability={capability}")));
    for (name, value) in entries(&request["options"]) {
        fields.push(field(&format!("option.{name}"), value)?);
    }
    if fields.is_empty() {
        return Err("a request needs capabilities, and a count or device_ids".to_owned());
    }
    Ok(fields.join(" "))
}

/// Commas and spaces would begin another entry or field.
fn field(key: &str, value: &Value) -> Result<String, String> {
    let field = format!("{key}={}", scalar(value));
    if field.contains(|character: char| character == ',' || character.is_whitespace()) {
        return Err(format!(
            "'{}' must not contain commas or spaces. Write several values as a list",
            field.escape_debug()
        ));
    }
    Ok(field)
}
