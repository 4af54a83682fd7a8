//! The probes and hooks of a container, as container labels.

use std::fmt::Write;

use serde_json::Value;
use shoal_model::spec::schema::StringMap;

use super::container::{Container, Role};
use super::port_number;
use crate::failure::Findings;
use crate::json::{Json, plain};

/// The core's limit on each duration.
const MAX_SECONDS: u64 = 3_600;
const MAX_THRESHOLD: u64 = 100_000;

pub(super) fn add_labels(container: &Container, labels: &mut StringMap, findings: &mut Findings) {
    let (spec, hooks) = (container.spec, &container.spec["lifecycle"]);
    for (field, label, check) in [
        ("startupProbe", "probe.start", &spec["startupProbe"]),
        ("readinessProbe", "probe.ready", &spec["readinessProbe"]),
        ("livenessProbe", "probe.live", &spec["livenessProbe"]),
        ("lifecycle.postStart", "hook.started", &hooks["postStart"]),
        ("lifecycle.preStop", "hook.stop", &hooks["preStop"]),
    ] {
        if check.is_null() {
            continue;
        }
        let (path, label) =
            (format!("{}.{field}", container.path), format!("{}{label}", container.label_prefix()));
        if container.role == Role::Init {
            findings
                .refuse(&path, "may not be set for init containers without restartPolicy=Always");
        }
        labels.insert(label.clone(), action(&path, check, spec, findings));
        for header in check["httpGet"]["httpHeaders"].items() {
            labels.insert(
                format!("{label}.header.{}", header["name"].text()),
                plain(&header["value"]),
            );
        }
        for (field, suffix, max, unit) in [
            ("initialDelaySeconds", "delay", MAX_SECONDS, "s"),
            ("periodSeconds", "period", MAX_SECONDS, "s"),
            ("timeoutSeconds", "timeout", MAX_SECONDS, "s"),
            ("failureThreshold", "failures", MAX_THRESHOLD, ""),
            ("successThreshold", "successes", MAX_THRESHOLD, ""),
        ] {
            match check[field].as_u64().filter(|it| *it <= max) {
                Some(number) => {
                    drop(labels.insert(format!("{label}.{suffix}"), format!("{number}{unit}")))
                }
                None if check[field].is_null() => {}
                None => findings.invalid(
                    &format!("{path}.{field}"),
                    check[field].clone(),
                    &format!("must be from 0 to {max}"),
                ),
            }
        }
    }
}

fn action(path: &str, check: &Value, container: &Value, findings: &mut Findings) -> String {
    let mut given = ["exec", "httpGet", "tcpSocket", "grpc", "sleep"]
        .into_iter()
        .filter(|it| check[it].is_set());
    let (Some(kind), None) = (given.next(), given.next()) else {
        findings.refuse(path, "must specify exactly one handler type");
        return String::new();
    };
    let action = &check[kind];
    let mut port = || {
        let named = container["ports"].items().iter().find(|it| it["name"] == action["port"]);
        let path = format!("{path}.{kind}.port");
        match (named, action["port"].as_str().map(str::parse::<u16>)) {
            (Some(named), _) => port_number(&path, &named["containerPort"], findings),
            (None, Some(Ok(number))) => port_number(&path, &number.into(), findings),
            (None, Some(Err(_))) => {
                findings.invalid(
                    &path,
                    action["port"].clone(),
                    "the container has no port of this name",
                );
                0
            }
            (None, None) => port_number(&path, &action["port"], findings),
        }
    };
    match kind {
        "exec" => format!("exec:{}", action["command"]),
        "tcpSocket" => format!("tcp://:{}", port()),
        "grpc" => format!("grpc://:{}/{}", port(), action["service"].text()),
        "sleep" => format!("sleep:{}s", action["seconds"].as_u64().unwrap_or(0).min(MAX_SECONDS)),
        _ => format!(
            "{}://:{}/{}",
            action["scheme"].text().to_lowercase(),
            port(),
            escape(action["path"].text())
        ),
    }
}

/// Returns a URL's path without its leading slash.
fn escape(path: &str) -> String {
    path.strip_prefix('/').unwrap_or(path).bytes().fold(String::new(), |mut text, byte| {
        let _ = if byte.is_ascii_graphic() {
            text.write_char(byte.into())
        } else {
            write!(text, "%{byte:02X}")
        };
        text
    })
}
