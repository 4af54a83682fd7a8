//! A Service, as an endpoint of the core.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_model::slot::Protocol;
use shoal_model::spec::document::{Endpoint, EndpointPort, Target};
use shoal_model::spec::networks::DYNAMIC_PORTS;

use super::{Context, each, port_number};
use crate::failure::Findings;
use crate::json::Json;
use crate::names::{self, DOMAIN, POD_NAME};

pub(super) fn endpoint(object: &Value, context: &Context, findings: &mut Findings) -> Endpoint {
    let spec = &object["spec"];
    let namespace = object.namespace();
    let kind = spec["type"].text();
    let is_headless = spec["clusterIP"] == "None";
    let labels = spec["selector"].entries().filter(|(key, _)| *key != POD_NAME);
    let mut endpoint = Endpoint {
        network: context.network,
        name: format!("{}.{namespace}.svc.{DOMAIN}", object.name()),
        selector: labels
            .map(|(key, value)| (names::pod_label(namespace, key), value.text().to_owned()))
            .collect(),
        hostname: spec["selector"][POD_NAME].as_str().map(str::to_owned),
        is_headless,
        address: spec["clusterIP"].text().parse().ok(),
        alias_of: (kind == "ExternalName").then(|| spec["externalName"].text().to_owned()),
        includes_unready: spec["publishNotReadyAddresses"] == true,
        // As in Kubernetes, the name of a headless Service lists all pods, which find each other by it.
        prefers_zone: !is_headless
            && matches!(spec["trafficDistribution"].text(), "PreferClose" | "PreferSameZone"),
        ports: each("spec", "ports", spec["ports"].items())
            .into_iter()
            .map(|(path, entry)| port(&path, entry, spec, findings))
            .collect(),
    };
    if let Some((workload, _)) = endpoint.hostname.as_ref().and_then(|name| name.rsplit_once('-')) {
        endpoint.selector.insert(names::pod_label(namespace, POD_NAME), workload.to_owned());
    }
    let mut seen = BTreeSet::new();
    if let Some(port) = endpoint.ports.iter().find(|port| !seen.insert((port.protocol, port.port)))
    {
        findings.invalid("spec.ports", port.port, "the port is listed twice");
    }
    match &endpoint.alias_of {
        Some(name) if !names::is_dns_name(name.trim_end_matches('.')) => {
            findings.invalid("spec.externalName", name.as_str(), "must be a DNS name");
        }
        Some(_) => {}
        None if is_headless && kind != "ClusterIP" => {
            findings.invalid("spec.clusterIP", "None", "may not be set for this type of Service");
        }
        None if endpoint.ports.is_empty() && !is_headless => findings.require("spec.ports"),
        None if spec["selector"].is_null() => {
            findings.note("spec.selector", "without it, the Service leads nowhere")
        }
        None => {}
    }
    if spec["externalName"].is_set() && endpoint.alias_of.is_none() {
        findings.ignore("spec.externalName", "the type is not ExternalName");
    }
    endpoint
}

fn port(path: &str, port: &Value, spec: &Value, findings: &mut Findings) -> EndpointPort {
    let is_balanced = spec["type"] == "LoadBalancer";
    let allocates =
        spec["type"] == "NodePort" || is_balanced && spec["allocateLoadBalancerNodePorts"] != false;
    let given = &port["nodePort"];
    let node_path = format!("{path}.nodePort");
    let published = given.as_i64().map(|number| port_number(&node_path, number, findings));
    if published.is_some_and(|port| !DYNAMIC_PORTS.contains(&port)) {
        findings.invalid(
            &node_path,
            given.clone(),
            "provided port is not in the valid range. The range of valid ports is 30000-32767",
        );
    } else if published.is_some() && !allocates && !is_balanced {
        findings.refuse(&node_path, "may be used only with the types NodePort and LoadBalancer");
    }
    EndpointPort {
        name: port["name"].text().to_owned(),
        protocol: protocol(port["protocol"].text()),
        port: port_number(&format!("{path}.port"), port["port"].as_i64().unwrap_or(0), findings),
        target: match &port["targetPort"] {
            Value::String(name) => Target::Label(names::port_label(name)),
            number => Target::Number(port_number(
                &format!("{path}.targetPort"),
                number.as_i64().unwrap_or(0),
                findings,
            )),
        },
        published: published.or(allocates.then_some(0)),
        publishes_port: is_balanced,
    }
}

pub(super) fn protocol(name: &str) -> Protocol {
    match name {
        "UDP" => Protocol::Udp,
        "SCTP" => Protocol::Sctp,
        _ => Protocol::Tcp,
    }
}

/// The service label by which a Service finds the StatefulSet of a single pod.
pub(super) fn single_pod_label(namespace: &str) -> String {
    names::pod_label(namespace, POD_NAME)
}
