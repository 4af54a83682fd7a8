//! Expands a service's `x-shoal.domain` to the labels of HTTPS routes with certificates, and of redirects from HTTP.
//! `compress` and `request_log` add to those labels, which the file cannot extend itself.
//!
//! The routers are named after the service's name in the cluster, so the copies of a project share no name.

use std::collections::BTreeSet;

use serde_json::Value;
use shoal_model::spec::routes::domains::{base_domain, is_wildcard, normalize};

use crate::Service;
use crate::json::{entries, items, scalar, text};
use crate::translator::Translator;

const ENABLE: &str = "traefik.enable";

/// The settings that apply to all domains of a service.
#[derive(Clone, Copy)]
struct Switches {
    compress: bool,
    request_log: bool,
}

/// Returns the refusals. Must follow the copying of the file's own route labels.
pub(crate) fn expand(source: &Value, service: &mut Service) -> Vec<String> {
    let settings = &source["x-shoal"];
    if settings.is_null() {
        return Vec::new();
    }
    if !settings.is_object() {
        return vec!["x-shoal: expected {domain: NAME[:PORT]} or {group: true}".to_owned()];
    }
    let switches = match (read_switch(settings, "compress"), read_switch(settings, "request_log")) {
        (Ok(compress), Ok(request_log)) => Switches { compress, request_log },
        (Err(refusal), _) | (_, Err(refusal)) => return vec![refusal],
    };
    let entries = match &settings["domain"] {
        Value::Null => return Vec::new(),
        Value::Array(list) => Vec::from_iter(list.iter().map(scalar)),
        single => vec![scalar(single)],
    };
    let mut refusals = Vec::from_iter(find_conflict(source).map(|label| {
        format!(
            "it sets the service's routes, and so does the label {label}. Keep only one of them"
        )
    }));
    for entry in entries {
        match parse(&entry, source) {
            Ok((name, port)) => add_route(service, name, port, switches),
            Err(reason) => refusals.push(reason),
        }
    }
    refusals.into_iter().map(|reason| format!("x-shoal.domain: {reason}")).collect()
}

fn read_switch(settings: &Value, key: &str) -> Result<bool, String> {
    match scalar(&settings[key]).as_str() {
        "" | "false" => Ok(false),
        "true" if settings["domain"].is_null() => Err(format!(
            "x-shoal.{key}: it applies only to x-shoal.domain. Add a domain, or use the labels of your routes instead"
        )),
        "true" => Ok(true),
        _ => Err(format!("x-shoal.{key}: expected true or false")),
    }
}

/// A service with a domain may still define middlewares for the routes of others.
fn find_conflict(source: &Value) -> Option<&String> {
    let mut labels = entries(&source["labels"]).chain(entries(&source["deploy"]["labels"]));
    let conflict = labels.find(|(name, value)| {
        let name = name.to_ascii_lowercase();
        name.starts_with("traefik.http.routers.")
            || name.starts_with("traefik.http.services.")
            || name == ENABLE && !scalar(value).eq_ignore_ascii_case("true")
    });
    conflict.map(|(name, _)| name)
}

fn parse(entry: &str, source: &Value) -> Result<(String, u16), String> {
    let (name, port) = match entry.split_once(':') {
        Some((name, port)) => (name, Some(port)),
        None => (entry, None),
    };
    let invalid = || {
        format!(
            "expected NAME or NAME:PORT, such as shop.example.com:3000, not '{entry}'. A name has only letters, digits, hyphens and dots, and may begin with *."
        )
    };
    let name = normalize(name).ok_or_else(invalid)?;
    let port = match port {
        Some(text) => text.parse().ok().filter(|port| *port != 0).ok_or_else(invalid)?,
        None => only_port(source).ok_or_else(|| {
            format!(
                "add the container's port, as in {name}:3000. It can be left out only if `ports` and `expose` have a single TCP port"
            )
        })?,
    };
    Ok((name, port))
}

fn only_port(source: &Value) -> Option<u16> {
    let published = items(&source["ports"])
        .filter(|port| matches!(text(&port["protocol"]), "" | "tcp"))
        .map(|port| scalar(&port["target"]));
    let exposed = items(&source["expose"])
        .map(|port| scalar(port).trim_end_matches("/tcp").to_owned())
        .filter(|port| !port.contains('/'));
    match &Vec::from_iter(BTreeSet::from_iter(published.chain(exposed)))[..] {
        [port] => port.parse().ok(),
        _ => None,
    }
}

fn add_route(service: &mut Service, name: String, port: u16, switches: Switches) {
    let secure = format!("{}-{}", service.name, service.domains.len() + 1);
    let plain = format!("{secure}-http");
    let redirect = format!("{}-https", service.name);
    let compress = format!("{}-compress", service.name);
    service.set_label(ENABLE, "true");
    let mut set = |path: String, value: &str| {
        service.set_label(&format!("traefik.http.{path}"), value);
    };
    for router in [&secure, &plain] {
        set(format!("routers.{router}.service"), &secure);
        if switches.request_log {
            set(format!("routers.{router}.observability.accesslogs"), "true");
        }
        if is_wildcard(&name) {
            let parent = base_domain(&name).replace('.', r"\.");
            set(format!("routers.{router}.rule"), &format!(r"HostRegexp(`^[^.]+\.{parent}$`)"));
            // By default the longer rule wins, which would take the requests of the names that other services have.
            set(format!("routers.{router}.priority"), "1");
        } else {
            set(format!("routers.{router}.rule"), &format!("Host(`{name}`)"));
        }
    }
    set(format!("routers.{secure}.tls.certresolver"), "acme");
    if is_wildcard(&name) {
        set(format!("routers.{secure}.tls.domains[0].main"), &name);
    }
    set(format!("services.{secure}.loadbalancer.server.port"), &port.to_string());
    if switches.compress {
        set(format!("routers.{secure}.middlewares"), &compress);
        set(format!("middlewares.{compress}.compress"), "true");
    }
    set(format!("routers.{plain}.entrypoints"), "web");
    set(format!("routers.{plain}.middlewares"), &redirect);
    set(format!("middlewares.{redirect}.redirectscheme.scheme"), "https");
    set(format!("middlewares.{redirect}.redirectscheme.permanent"), "true");
    service.notes.push(format!("serves https://{name} from port {port}"));
    service.domains.push(name);
}

impl Translator<'_> {
    /// Of two routes for a name, one would get all requests.
    pub(crate) fn check_domains(&mut self) {
        let mut seen = BTreeSet::new();
        for service in &self.stack.services {
            for name in &service.domains {
                if !seen.insert(name) {
                    self.refusals.push(format!(
                        "services.{}.x-shoal.domain: the project has {name} twice. Remove one",
                        service.key
                    ));
                }
            }
        }
    }
}
