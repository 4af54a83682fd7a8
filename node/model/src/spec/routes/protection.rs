//! Finds the protections that a change of a spec would remove.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use super::middleware::{Middleware, MiddlewareMap};
use super::{middlewares_of, of_spec};
use crate::slot::Protocol;
use crate::spec::network_policy::allow_from;
use crate::spec::private_ports;
use crate::spec::schema::SubmittedSpec;

/// Returns a warning for each login, address filter or `shoal.allow-from` label of `current` that `next` lacks or changes, and
/// for each port that `next` opens to more machines.
pub fn describe_lost(current: &SubmittedSpec, next: &SubmittedSpec) -> Vec<String> {
    let label = allow_from::LABEL;
    let mut warnings = describe_opened_ports(current, next);
    match (current.label(label), next.label(label)) {
        (Some(_), None) => warnings.push(format!(
            "the label {label} is removed, so every client on the service's networks can connect"
        )),
        (Some(now), Some(then)) if now != then => {
            warnings.push(format!("the label {label} changes from {now} to {then}"));
        }
        _ => {}
    }
    let (defined, next_defined) = (middlewares_of(&current.labels), middlewares_of(&next.labels));
    let next_routes = of_spec(next).0;
    for route in of_spec(current).0 {
        let protections = find_protections(&route.middlewares, &defined);
        // Routes for HTTP and for HTTPS often share a rule.
        let same = Vec::from_iter(next_routes.iter().filter(|new| {
            (new.name == route.name || new.rule == route.rule)
                && (new.http && route.http || new.https && route.https)
        }));
        if !protections.is_empty() && same.iter().all(|new| new.rule != route.rule) {
            warnings.push(format!(
                "the rule of route {} is removed, so another route may serve its requests without its login or address filter",
                route.name
            ));
        }
        for new in same {
            let kept = find_protections(&new.middlewares, &next_defined);
            for name in &protections {
                if !kept.contains(name) {
                    warnings.push(format!(
                        "route {} loses the middleware {name}, and any login or address filter in it",
                        new.name
                    ));
                } else if defined.get(*name) != next_defined.get(*name) {
                    warnings.push(format!(
                        "the middleware {name} of route {} changes, and may admit other clients",
                        new.name
                    ));
                }
            }
        }
    }
    warnings
}

/// Returns a warning for each port that `next` publishes on an address that other machines can reach, unless `current` does too.
pub fn describe_opened_ports(current: &SubmittedSpec, next: &SubmittedSpec) -> Vec<String> {
    let open = listeners(current);
    let mut warnings = Vec::new();
    for port in listeners(next).into_iter().filter(|port| !port.address.is_loopback()) {
        let same = open.iter().filter(|other| other.is_same_port(&port));
        let before = BTreeSet::from_iter(same.map(|other| other.address));
        if before.contains(&port.address) || before.contains(&Ipv4Addr::UNSPECIFIED) {
            continue;
        }
        let place = match port.address {
            Ipv4Addr::UNSPECIFIED => "on all addresses".to_owned(),
            address => format!("on {address}"),
        };
        let before = match Vec::from_iter(before.iter().map(ToString::to_string)).join(", ") {
            none if none.is_empty() => "closed".to_owned(),
            addresses => format!("only on {addresses}"),
        };
        let number = if port.published == 0 { port.target } else { port.published };
        warnings.push(format!(
            "port {number}/{} becomes reachable from other machines, {place}; it was {before}",
            port.protocol.name()
        ));
    }
    warnings
}

/// A published port on one address. The unspecified address stands for all.
struct Listener {
    address: Ipv4Addr,
    published: i64,
    target: i64,
    protocol: Protocol,
}

impl Listener {
    fn is_same_port(&self, other: &Self) -> bool {
        let has_same_number = self.published != 0 && self.published == other.published;
        self.protocol == other.protocol && (has_same_number || self.target == other.target)
    }
}

fn listeners(spec: &SubmittedSpec) -> Vec<Listener> {
    let public = spec.endpoint_spec.ports.iter().map(|port| Listener {
        address: Ipv4Addr::UNSPECIFIED,
        published: port.published_port,
        target: port.target_port,
        protocol: Protocol::from_name(&port.protocol).unwrap_or(Protocol::Tcp),
    });
    let private = private_ports::read(spec).unwrap_or_default().into_iter().map(|port| Listener {
        address: port.address,
        published: port.published.into(),
        target: port.target.into(),
        protocol: port.protocol,
    });
    public.chain(private).collect()
}

/// Returns the middlewares that may restrict access, including those in chains. One that another service defines may be of
/// any kind.
fn find_protections<'a>(names: &'a [String], defined: &'a MiddlewareMap) -> BTreeSet<&'a str> {
    use Middleware::{BasicAuth, Chain, ForwardAuth, IpAllowList, PasswordFile};
    let (mut waiting, mut seen, mut found) =
        (Vec::from_iter(names), BTreeSet::new(), BTreeSet::new());
    while let Some(name) = waiting.pop() {
        match defined.get(name) {
            Some(Ok(Chain(members))) if seen.insert(name) => waiting.extend(members),
            None
            | Some(Ok(BasicAuth(_) | PasswordFile(_) | ForwardAuth(_) | IpAllowList { .. })) => {
                found.insert(name.as_str());
            }
            _ => {}
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(middlewares: &str, allow_from: Option<&str>) -> SubmittedSpec {
        spec_with(middlewares, allow_from, &[])
    }

    fn spec_with(
        middlewares: &str,
        allow_from: Option<&str>,
        more: &[(&str, &str)],
    ) -> SubmittedSpec {
        let mut labels = json!({
            "traefik.enable": "true",
            "traefik.http.routers.web.rule": "Host(`a.test`)",
            "traefik.http.routers.web.middlewares": middlewares,
            "traefik.http.services.web.loadbalancer.server.port": "80",
            "traefik.http.middlewares.login.forwardauth.address": "http://login",
            "traefik.http.middlewares.prefix.addprefix.prefix": "/a",
            "traefik.http.middlewares.other.addprefix.prefix": "/b",
        });
        for (key, value) in more {
            labels[format!("traefik.http.{key}")] = json!(value);
        }
        if let Some(clients) = allow_from {
            labels[allow_from::LABEL] = json!(clients);
        }
        SubmittedSpec::of(&json!({ "Name": "web", "Labels": labels }))
    }

    #[test]
    fn only_the_removal_of_a_protection_is_reported() {
        let (protected, open) = (spec("login,prefix,shared", Some("db")), spec("other", None));
        let warnings = describe_lost(&protected, &open);
        assert_eq!(warnings.len(), 3, "{warnings:?}");
        for (warning, subject) in warnings.iter().zip(["allow-from", "login,", "shared,"]) {
            assert!(warning.contains(subject), "{warning}");
        }
        assert_eq!(describe_lost(&open, &protected), [""; 0]);
        assert_eq!(describe_lost(&protected, &protected), [""; 0]);
    }

    #[test]
    fn a_protected_path_a_chain_and_a_changed_list_are_reported() {
        let warning = |now, older| describe_lost(&now, &older).concat();
        let admin = [
            ("routers.admin.rule", "PathPrefix(`/admin`)"),
            ("routers.admin.middlewares", "login"),
        ];
        let text = warning(spec_with("other", None, &admin), spec("other", None));
        assert!(text.contains("the rule of route admin is removed"), "{text}");
        let chain =
            |members| spec_with("all", None, &[("middlewares.all.chain.middlewares", members)]);
        assert!(
            warning(chain("prefix,login"), chain("prefix")).contains("loses the middleware login")
        );
        assert_eq!(warning(chain("prefix,login"), spec("login", None)), "");
        let list =
            |range| spec_with("ips", None, &[("middlewares.ips.ipallowlist.sourcerange", range)]);
        assert!(
            warning(list("192.0.2.0/24"), list("0.0.0.0/0")).contains("ips of route web changes")
        );
    }

    #[test]
    fn a_port_is_reported_if_more_machines_can_reach_it() {
        let private = |ports: &str| {
            let container = json!({ "Labels": { private_ports::LABEL: ports } });
            SubmittedSpec::of(&json!({ "TaskTemplate": { "ContainerSpec": container } }))
        };
        let public = |target: u16| {
            let ports = json!([{ "PublishedPort": 8080, "TargetPort": target }]);
            SubmittedSpec::of(&json!({ "EndpointSpec": { "Ports": ports } }))
        };
        let (closed, local) = (SubmittedSpec::of(&json!({})), private("127.0.0.1:8080:80"));
        let lan = private("192.0.2.1:8080:80");
        let opened = "port 8080/tcp becomes reachable from other machines,";
        for (current, next, rest) in [
            (&local, &public(80), "on all addresses; it was only on 127.0.0.1"),
            (&lan, &public(80), "on all addresses; it was only on 192.0.2.1"),
            (&local, &lan, "on 192.0.2.1; it was only on 127.0.0.1"),
            (&closed, &public(80), "on all addresses; it was closed"),
        ] {
            assert_eq!(describe_lost(current, next), [format!("{opened} {rest}")]);
            assert_eq!(describe_lost(next, current), [""; 0]);
        }
        assert_eq!(describe_lost(&closed, &local), [""; 0]);
        assert_eq!(describe_lost(&public(80), &public(81)), [""; 0]);
    }
}
