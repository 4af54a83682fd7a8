//! Converts a scenario's service into the Docker spec that the simulated operators submit.

use serde_json::{Value, json};
use shoal_model::spec::ServiceSpec;

use super::amount;
use super::file::Service;
use super::problem::{Problems, nearest};
use crate::models::volumes::mount;

/// The available container behaviours. The simulated engine derives them from the image name.
pub const BEHAVIOURS: [(&str, &str); 8] = [
    ("web", "serves until it is stopped"),
    ("crash", "exits with an error within seconds of every start"),
    ("flaky", "three starts in ten exit within 20 s"),
    ("flaky-job", "does its work for up to 20 s and fails three times in ten"),
    ("job", "does its work for up to 20 s and exits with 0"),
    ("missing", "its image does not exist"),
    ("slow", "its image takes 5 to 90 s to pull"),
    ("sick", "sometimes turns unhealthy, if it has a health check"),
];

pub(super) fn spec(service: &Service, path: &str, problems: &mut Problems) -> Value {
    let behaves = service.behaves.as_deref().unwrap_or("web");
    let known = BEHAVIOURS.map(|(name, _)| name);
    if !known.contains(&behaves) {
        let hint = nearest(behaves, known).map(|near| format!("; did you mean '{near}'?"));
        let text =
            format!("'{behaves}' is not one of {}{}", known.join(", "), hint.unwrap_or_default());
        problems.add(path, "behaves", text);
    }
    let global = service.global.unwrap_or(false);
    if global && service.replicas.is_some() {
        let text = "a global service runs one replica on each node: remove `replicas`";
        problems.add(path, "replicas", text);
    }
    let mut spec = json!({
        "Name": service.name,
        "TaskTemplate": { "ContainerSpec": { "Image": format!("sim/{behaves}") } },
        "Mode": if global {
            json!({ "Global": {} })
        } else {
            json!({ "Replicated": { "Replicas": service.replicas.unwrap_or(1) } })
        },
    });
    let task = &mut spec["TaskTemplate"];
    if service.health_check.unwrap_or(false) {
        task["ContainerSpec"]["Healthcheck"] = json!({ "Test": ["CMD", "true"] });
    }
    if let Some(cpus) = service.cpus {
        let milli = problems.take(path, "cpus", amount::cores(cpus));
        task["Resources"]["Reservations"]["NanoCPUs"] = json!(milli.saturating_mul(1_000_000));
    }
    if let Some(memory) = &service.memory {
        let bytes = problems.take(path, "memory", amount::bytes(memory));
        task["Resources"]["Reservations"]["MemoryBytes"] = json!(bytes);
    }
    if !service.constraints.is_empty() {
        task["Placement"]["Constraints"] = json!(service.constraints);
    }
    if !service.spread.is_empty() {
        let spread =
            service.spread.iter().map(|by| json!({ "Spread": { "SpreadDescriptor": by } }));
        task["Placement"]["Preferences"] = spread.collect();
    }
    if let Some(max) = service.max_per_node {
        task["Placement"]["MaxReplicas"] = json!(max);
    }
    if let Some(partition) = &service.partition {
        spec["Labels"][shoal_model::spec::PARTITION_LABEL] = json!(partition);
    }
    if let Some(priority) = service.priority {
        spec["Labels"][shoal_model::spec::sharing::PRIORITY_LABEL] = json!(priority.to_string());
    }
    if let Some(range) = &service.scale {
        spec["Labels"][shoal_model::spec::scale::SCALE_LABEL] = json!(range);
    }
    if let Some(copies) = service.copies {
        mount(&mut spec, copies);
    }
    if service.routes.unwrap_or(false) {
        let rule = format!("Host(`{}.example.org`)", service.name);
        spec["Labels"]["traefik.enable"] = json!("true");
        spec["Labels"]["traefik.http.routers.web.rule"] = json!(rule);
        spec["Labels"]["traefik.http.services.web.loadbalancer.server.port"] = json!("80");
    }
    if let Some(update) = &service.update {
        let delay = update.delay.as_deref().unwrap_or("0");
        let delay = problems.take(&format!("{path}.update"), "delay", amount::span(delay));
        spec["UpdateConfig"] = json!({
            "Parallelism": update.parallelism.unwrap_or(1),
            "Order": update.order.as_deref().unwrap_or("stop-first"),
            "Delay": delay.0.saturating_mul(1_000),
            "FailureAction": "continue",
        });
    }
    // Finally, apply the node's own validation.
    if let Err(error) = ServiceSpec::parse(&spec) {
        problems.add(path, "", error.to_string());
    }
    spec
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Value, String> {
        let service: Service = toml::from_str(text).map_err(|e| e.to_string())?;
        let mut problems = Problems::default();
        let spec = spec(&service, "services[1]", &mut problems);
        problems.end("test").map(|()| spec).map_err(|e| e.to_string())
    }

    #[test]
    fn every_key_is_mapped_to_the_spec() {
        let spec = read(
            "name = 'db'\nreplicas = 3\nbehaves = 'sick'\ncpus = 0.5\nmemory = '1GiB'\nconstraints = ['node.labels.disk==ssd']\nspread = ['node.labels.rack']\nmax_per_node = 1\npartition = 'fenced'\nhealth_check = true\nupdate = { order = 'start-first', delay = '1s', parallelism = 2 }",
        )
        .unwrap();
        let parsed = ServiceSpec::parse(&spec).unwrap();
        assert_eq!((parsed.replicas, parsed.max_per_node), (3, 1));
        assert_eq!(parsed.reservation.cpu_milli, 500);
        assert_eq!(parsed.update.delay.0, 1_000);
        assert!(
            parsed.update.start_first && parsed.partition == shoal_model::spec::Partition::Fenced
        );
        assert_eq!(parsed.spread, ["node.labels.rack"]);
    }

    #[test]
    fn invalid_specs_are_rejected_at_load() {
        for (text, expected) in [
            ("name = '-x'", "services[1]"),
            ("name = 'x'\nbehaves = 'wep'", "did you mean 'web'?"),
            ("name = 'x'\nglobal = true\nreplicas = 3", "services[1].replicas"),
            ("name = 'x'\npartition = 'half'", "not one of available, majority, fenced"),
            ("name = 'x'\nconstraints = ['a=b']", "expected one operator"),
            ("name = 'x'\nupdate = { order = 'sideways' }", "sideways"),
            ("name = 'x'\nmemory = 'much'", "services[1].memory"),
        ] {
            let error = read(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
