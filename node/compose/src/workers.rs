//! Finds the lone workers of a project: services of one replica that serve nobody, such as a queue's consumer or a scheduler.
//!
//! Compose runs exactly one of each, so they are fenced in a network partition. Everything that a visitor's request may need stays
//! available, so that a site survives on its last host.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};
use shoal_model::spec::{LONE_WORKER_LABEL, Mode, PARTITION_LABEL, ServiceSpec, routes};

use crate::json::{entries, items, text};
use crate::{Service, Stack, parse_unbound};

const NOTE: &str = "nothing connects to it, so it runs only where most hosts are reachable. To run it on both sides \
    of a network partition, set shoal.partition: available in deploy.labels";

/// Parts of the names of images that bring visitors in through an outgoing connection. Their targets are configured elsewhere.
const TUNNELS: [&str; 7] = ["cloudflared", "tailscale", "ngrok", "frpc", "newt", "rathole", "zrok"];
/// Parts of the keys by which a worker is recognised where the rest of the file leaves it open.
const WORKER_NAMES: [&str; 7] =
    ["worker", "beat", "cron", "scheduler", "consumer", "sidekiq", "celery"];

pub(crate) fn mark(project: &Value, stack: &mut Stack) {
    let source = |service: &Service| &project["services"][&service.key];
    let needs_of = |client: &Service| {
        let words = words_of(stack, client, source(client));
        let is_needed = |service: &&Service| {
            let is_named = names_of(service, source(service)).any(|name| words.contains(name));
            service.key != client.key && (client.dependencies.contains(&service.key) || is_named)
        };
        BTreeSet::from_iter(
            stack.services.iter().filter(is_needed).map(|service| service.key.as_str()),
        )
    };
    let needs = BTreeMap::from_iter(
        stack.services.iter().map(|service| (service.key.as_str(), needs_of(service))),
    );
    let is_tunnel = |service: &Service| {
        TUNNELS.iter().any(|name| text(&source(service)["image"]).contains(name))
    };
    let (mut unvisited, mut others): (Vec<&Service>, Vec<&Service>) = stack
        .services
        .iter()
        .partition(|service| accepts_clients(project, service) || is_tunnel(service));
    while let Some(client) = unvisited.pop() {
        let needed = &needs[client.key.as_str()];
        unvisited.extend(others.extract_if(.., |service| needed.contains(service.key.as_str())));
    }
    let has_tunnel = stack.services.iter().any(is_tunnel);
    let is_worker = |service: &&Service| {
        let may_serve =
            has_tunnel || needs.values().any(|needed| needed.contains(service.key.as_str()));
        (!may_serve || WORKER_NAMES.iter().any(|name| service.key.contains(name)))
            && may_be_fenced(service)
    };
    let workers = others.into_iter().filter(is_worker);
    let workers = BTreeSet::from_iter(workers.map(|service| service.key.clone()));
    for service in stack.services.iter_mut().filter(|service| workers.contains(&service.key)) {
        service.spec["Labels"][LONE_WORKER_LABEL] = json!("true");
        service.notes.push(NOTE.to_owned());
    }
}

/// Whether the file shows that something connects to the service, or lets something outside the project do so.
fn accepts_clients(project: &Value, service: &Service) -> bool {
    let source = &project["services"][&service.key];
    let is_shared = |(key, _): (&String, &Value)| project["networks"][key]["external"] == true;
    let has_routes = !routes::of_spec(&service.fields()).0.is_empty();
    items(&source["ports"]).chain(items(&source["expose"])).next().is_some()
        || source["network_mode"] == "host"
        || service.network_provider().is_some()
        || entries(&source["networks"]).any(is_shared)
        || !service.domains.is_empty()
        || has_routes
}

/// The names under which other services can reach it.
fn names_of<'a>(service: &'a Service, source: &'a Value) -> impl Iterator<Item = &'a str> {
    let aliases = entries(&source["networks"]).flat_map(|(_, network)| items(&network["aliases"]));
    let given = aliases.chain([&source["container_name"], &source["hostname"]]).map(text);
    given.filter(|name| !name.is_empty()).chain([service.key.as_str(), service.name.as_str()])
}

/// The possible host names in the variables, commands and configuration files of a service.
fn words_of(stack: &Stack, service: &Service, source: &Value) -> BTreeSet<String> {
    let mut texts = Vec::from_iter(entries(&source["environment"]).map(|(_, value)| text(value)));
    for key in ["command", "entrypoint", "links"] {
        texts.extend(items(&source[key]).chain([&source[key]]).map(text));
    }
    let container = &service.spec["TaskTemplate"]["ContainerSpec"];
    let mounted = items(&container["Configs"]).map(|config| &config["ConfigName"]);
    let mounted = mounted.chain(items(&container["Secrets"]).map(|secret| &secret["SecretName"]));
    for name in mounted {
        let asset = stack.assets.iter().find(|asset| *name == asset.name);
        let content = asset.and_then(|asset| asset.content.as_ref());
        texts.extend(content.and_then(|content| str::from_utf8(content.bytes()).ok()));
    }
    let is_separator = |character: char| !character.is_alphanumeric() && !"-_.".contains(character);
    texts.iter().flat_map(|text| text.split(is_separator)).map(str::to_owned).collect()
}

/// A service with volumes follows their rules, a pinned one has nowhere else to run, and one that updates start-first tolerates a twin.
fn may_be_fenced(service: &Service) -> bool {
    let is_lone = |spec: ServiceSpec| {
        spec.mode == Mode::Replicated
            && spec.replicas == 1
            && spec.scale.is_none()
            && spec.local_volumes.is_empty()
            && spec.pin().is_none()
            && spec.canary().is_none()
            && !spec.is_member_group
            && spec.submitted.label(PARTITION_LABEL).is_none()
    };
    parse_unbound(&service.spec).is_some_and(is_lone)
        && service.spec["UpdateConfig"]["Order"] != "start-first"
}
