//! Which names are ordered and served when routes request wildcard certificates.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use membership::member::Profile;
use membership::time::Wall;
use serde_json::json;
use shoal_core::Settings;
use shoal_model::access::AccessChange;
use shoal_model::io::certificates::{AcmeEvent, DNS_LABEL, IssuedCertificate, LABEL};
use shoal_model::io::command::{Command, DocumentChange};
use shoal_model::spec::document::{Definition, Routes, StoredContent};
use shoal_model::spec::files::RedactedBytes;

use crate::harness::{core_with_profile, now, profile};
use crate::host::Host;

const WILDCARD: &str = "*.shop.example";

fn host_with_hook(zones: &str) -> Host {
    let mut host =
        Host::new(&json!({ "Name": "web", "TaskTemplate": { "ContainerSpec": { "Image": "x" } } }));
    let labels =
        [(LABEL.to_owned(), "ca".to_owned()), (DNS_LABEL.to_owned(), zones.to_owned())].into();
    let stored = host.disk.values().cloned().collect();
    let (node, effects) = core_with_profile(
        0,
        Profile { labels, ..profile(0) },
        2,
        stored,
        &Settings::lan(),
        host.at,
    );
    host.node = node;
    host.run_effects(effects);
    host.advance(30_000);
    host
}

fn routes(name: &str, host: &str, domains: &str) -> Routes {
    let rule = format!("Host(`{host}`)");
    let options =
        [("rule", rule.as_str()), ("tls.certresolver", "le"), ("tls.domains[0].sans", domains)];
    let mut routes = Routes::default();
    routes.labels.insert("traefik.enable".to_owned(), "true".to_owned());
    for (option, value) in options {
        routes.labels.insert(format!("traefik.http.routers.{name}.{option}"), value.to_owned());
    }
    routes
}

fn put(host: &mut Host, name: &str, routes: Option<Routes>) {
    let (content, definition) = (StoredContent::default(), routes.map(Definition::Routes));
    let change = DocumentChange::Put { name: name.to_owned(), version: None, content, definition };
    host.command(Command::Document { change: change.into(), is_dry_run: false });
}

fn add_route(host: &mut Host, name: &str, routed: &str, domains: &str) {
    put(host, name, Some(routes(name, routed, domains)));
}

fn add_namespace(host: &mut Host, name: &str, domain: &str) {
    let allow = [format!("domain={domain}").parse().unwrap()].into();
    host.command(Command::Access(AccessChange::AddNamespace { name: name.into(), allow }));
}

fn issue(host: &mut Host, name: &str) {
    let (from, key) = (now(host.at).wall, RedactedBytes::default());
    let issued = IssuedCertificate {
        directory: "ca".to_owned(),
        chain: String::new(),
        key,
        from,
        until: Wall(from.0 + 86_400_000),
    };
    host.command(Command::Certificate(AcmeEvent::Issued { name: name.to_owned(), issued }));
}

fn names(host: &Host) -> Vec<String> {
    host.node.certificates(now(host.at).wall).into_iter().map(|info| info.name).collect()
}

fn errors(host: &Host) -> String {
    host.node.certificates(now(host.at).wall).into_iter().filter_map(|info| info.error).collect()
}

#[test]
fn a_wildcard_covers_one_label_and_replaces_certificates_once_it_is_issued() {
    let mut host = host_with_hook("shop.example");
    add_route(&mut host, "old", "old.shop.example", "");
    issue(&mut host, "old.shop.example");
    add_route(&mut host, "deep", "a.b.shop.example", "");
    add_route(&mut host, "www", "www.shop.example", "shop.example,*.shop.example");
    assert_eq!(names(&host), [WILDCARD, "a.b.shop.example", "old.shop.example", "shop.example"]);
    issue(&mut host, WILDCARD);
    assert_eq!(names(&host), [WILDCARD, "a.b.shop.example", "shop.example"]);
    assert_eq!(errors(&host), "");
}

#[test]
fn hosts_get_their_own_certificates_while_their_wildcard_keeps_failing() {
    let mut host = host_with_hook("*");
    add_route(&mut host, "www", "www.shop.example", WILDCARD);
    for _ in 0..3 {
        assert_eq!(names(&host), [WILDCARD]);
        let (directory, name, reason) =
            ("ca".to_owned(), Some(WILDCARD.to_owned()), "CAA".to_owned());
        host.command(Command::Certificate(AcmeEvent::Failed {
            directory,
            name,
            reason,
            wait: None,
        }));
    }
    assert_eq!(names(&host), [WILDCARD, "www.shop.example"]);
}

#[test]
fn a_wildcard_outside_the_zones_of_the_hook_is_reported_and_covers_nothing() {
    let mut host = host_with_hook("hop.example,bank.example");
    add_route(&mut host, "www", "www.shop.example", WILDCARD);
    assert_eq!(names(&host), [WILDCARD, "www.shop.example"]);
    assert!(errors(&host).contains("Start a member with an --acme-dns-hook"), "{}", errors(&host));
}

#[test]
fn the_wildcard_of_a_namespace_does_not_cover_another_namespace() {
    let mut host = host_with_hook("*");
    add_namespace(&mut host, "pay", "pay.shop.example");
    add_route(&mut host, "pay_all", "pay.shop.example", WILDCARD);
    assert!(host.replies.concat().contains("domain=*.shop.example"), "{:?}", host.replies);
    add_route(&mut host, "pay_web", "pay.shop.example", "");
    add_route(&mut host, "shop_web", "www.shop.example", WILDCARD);
    assert_eq!(names(&host), [WILDCARD], "an admin's wildcard is shared");
    add_namespace(&mut host, "shop", WILDCARD);
    assert_eq!(names(&host), [WILDCARD, "pay.shop.example"], "{:?}", host.replies);
}

#[test]
fn the_wildcard_of_an_ingress_is_ordered_unless_its_secret_exists() {
    let mut host = host_with_hook("*");
    let mut ingress = routes("www", "www.shop.example", WILDCARD);
    ingress.certificates.insert(WILDCARD.to_owned(), "tls".to_owned());
    put(&mut host, "www", Some(ingress));
    assert_eq!(names(&host), [WILDCARD]);
    issue(&mut host, "www.shop.example");
    put(&mut host, "tls", None);
    assert_eq!(names(&host), [""; 0]);
}

#[test]
fn the_wildcard_in_a_secret_does_not_serve_another_namespace() {
    let mut host = host_with_hook("*");
    add_namespace(&mut host, "pay", "pay.shop.example");
    add_route(&mut host, "pay_web", "pay.shop.example", "");
    add_namespace(&mut host, "shop", WILDCARD);
    let mut ingress = routes("shop_web", "www.shop.example", WILDCARD);
    ingress.certificates.insert(WILDCARD.to_owned(), "shop_tls".to_owned());
    put(&mut host, "shop_tls", None);
    put(&mut host, "shop_web", Some(ingress));
    assert!(host.certificates.provided.contains_key(WILDCARD), "{:?}", host.replies);
    assert_eq!(Vec::from_iter(&host.certificates.excluded_from_wildcards), ["pay.shop.example"]);
}
