//! Tests of namespaces and their policy.

use membership::id::{AssetId, NetworkId};
use serde_json::{Value, json};

use super::allowance::Allowance;
use super::fields::{self, Class, Fields};
use super::namespace::{Namespace, Namespaces};
use super::policy::{Checker, Names, Remedy};
use crate::spec::files::AssetKind;
use crate::spec::objects::NetworkSpec;

/// Id 1 belongs to `shop`, and id 2 to `bank`.
struct Objects;

impl Names for Objects {
    fn network(&self, id: NetworkId) -> Option<&str> {
        [(1, "shop_net"), (2, "bank_net")]
            .into_iter()
            .find(|entry| entry.0 == id.0)
            .map(|entry| entry.1)
    }

    fn asset(&self, _: AssetKind, id: AssetId) -> Option<&str> {
        [(1, "shop_key"), (2, "bank_key")]
            .into_iter()
            .find(|entry| entry.0 == id.0)
            .map(|entry| entry.1)
    }
}

fn namespaces(allow: &[&str]) -> Namespaces {
    let allow = allow.iter().map(|text| text.parse().expect("an allowance")).collect();
    [
        Namespace { name: "shop".into(), allow, share: Default::default() },
        Namespace { name: "bank".into(), ..Namespace::default() },
    ]
    .into_iter()
    .collect()
}

/// The missing allowance of each violation, or `-` if none would help.
fn missing(mut spec: Value, allow: &[&str]) -> Vec<String> {
    spec["Name"] = json!("shop_web");
    let namespaces = namespaces(allow);
    let checker = Checker::new(&namespaces, namespaces.get("shop").expect("a namespace"));
    let describe = |remedy| match remedy {
        Remedy::Allow(allowance) => Allowance::to_string(&allowance),
        Remedy::Change(_) => "-".to_owned(),
    };
    let violations = checker.service(&spec, &Objects);
    violations.into_iter().map(|violation| describe(violation.remedy)).collect()
}

fn task(task: Value) -> Value {
    Value::from_iter([("TaskTemplate", task)])
}

fn container(container: Value) -> Value {
    task(Value::from_iter([("ContainerSpec", container)]))
}

fn mount(mount: Value) -> Value {
    container(Value::from_iter([("Mounts", vec![mount])]))
}

fn secret(id: u128) -> Value {
    let file = json!({ "Name": "key", "UID": "0", "GID": "0", "Mode": 256 });
    container(
        json!({ "Secrets": [{ "SecretID": AssetId(id).to_string(), "SecretName": "shop_key", "File": file }] }),
    )
}

fn network(id: u128) -> Value {
    task(json!({ "Networks": [{ "Target": NetworkId(id).to_string() }] }))
}

fn router(setting: &str, value: &str) -> Value {
    json!({ "Labels": { format!("traefik.http.routers.shop.{setting}"): value } })
}

#[test]
fn each_refusal_names_the_allowance_that_lifts_it() {
    let device = json!({ "DriverConfig": { "Options": { "o": "bind", "device": "/" } } });
    let rows = [
        (mount(json!({ "Type": "bind", "Source": "/etc" })), "bind=/etc"),
        (mount(json!({ "Type": "bind", "Source": "/etc", "ReadOnly": true })), "bind=/etc:ro"),
        (mount(json!({ "Type": "volume", "Source": "bank_db" })), "volume=bank_db"),
        (mount(json!({ "Source": "shop_db", "VolumeOptions": device })), "volume-driver=local"),
        (container(json!({ "CapabilityAdd": ["cap_sys_admin"] })), "cap=SYS_ADMIN"),
        (container(json!({ "CapabilityAdd": ["ALL"] })), "cap=ALL"),
        (container(json!({ "Sysctls": { "kernel.shmmax": "1" } })), "sysctl=kernel.shmmax"),
        (container(json!({ "OomScoreAdj": -1 })), "privileged"),
        (container(json!({ "Labels": { "shoal.privileged": "true" } })), "privileged"),
        (container(json!({ "Labels": { "shoal.devices": "/dev/sda" } })), "privileged"),
        (container(json!({ "Labels": { "shoal.devices": "nvidia.com/gpu=0" } })), "privileged"),
        (container(json!({ "Labels": { "shoal.devices": "runtime=runc" } })), "privileged"),
        (container(json!({ "Labels": { "shoal.devices": "pid=host" } })), "privileged"),
        (container(json!({ "Privileges": { "Seccomp": { "Mode": "unconfined" } } })), "privileged"),
        (container(json!({ "Privileges": { "AppArmor": { "Mode": "disabled" } } })), "privileged"),
        (
            container(json!({ "Privileges": { "SELinuxContext": { "Disable": true } } })),
            "privileged",
        ),
        (secret(2), "secret=bank_key"),
        (network(2), "network=bank_net"),
        (task(json!({ "Networks": [{ "Target": "host" }] })), "network=host"),
        (task(json!({ "LogDriver": { "Name": "syslog" } })), "log-driver=syslog"),
        (json!({ "EndpointSpec": { "Ports": [{ "PublishedPort": 22 }] } }), "ports=22"),
        (
            json!({ "TaskTemplate": { "ContainerSpec": { "Labels": { "shoal.publish": "127.0.0.1:22:22" } } } }),
            "ports=22",
        ),
        (router("rule", "Host(`bank.example`)"), "domain=bank.example"),
        (router("rule", r"HostRegexp(`^[^.]+\.bank\.example$`)"), "domain=*.bank.example"),
        (router("tls.domains[0].main", "*.bank.example"), "domain=*.bank.example"),
        (router("middlewares", "bank-auth"), "middleware=bank-auth"),
    ];
    for (spec, allowance) in rows {
        assert_eq!(missing(spec.clone(), &[]), [allowance], "{spec}");
        assert_eq!(missing(spec.clone(), &[allowance]), [""; 0], "{spec}");
    }
}

#[test]
fn no_allowance_covers_foreign_names_or_unknown_fields() {
    let specs = [
        container(json!({ "Privileged": true })),
        container(json!({ "capabilityadd": ["CHOWN"] })),
        container(json!({ "Labels": { "com.docker.swarm.service.name": "bank_db" } })),
        mount(json!({ "Type": "volume", "Source": "{{.Service.Labels.a}}" })),
        mount(json!({ "Type": "volume", "Source": "shop{{.Service.Labels.a}}" })),
        mount(json!({ "Type": "image", "Source": "bank/db" })),
        json!({ "Labels": { "com.docker.stack.namespace": "bank" } }),
        json!({ "Labels": { "traefik.http.services.bank.loadbalancer.server.port": "80" } }),
        json!({ "Labels": { "traefik.http.middlewares.shop.forwardauth.address": "http://bank_auth" } }),
        json!({ "Labels": { "traefik.http.middlewares.shop.forwardauth.address": "http://shop-a.test" } }),
        json!({ "Labels": { "traefik.tcp.routers.shop.rule": "HostSNI(`*`)" } }),
        json!({ "EndpointSpec": { "Ports": [{ "TargetPort": 80 }] } }),
        router("rule", "Host(`a.shop.example`) || PathPrefix(`/`)"),
        router("rule", "!Host(`a.shop.example`)"),
        router("service", "api@internal"),
        router("rule", r"HostRegexp(`^[^.]+\.a|b\.shop\.example$`)"),
        router("rule", r"HostRegexp(`^[^.]+\.shop.example$`)"),
        json!({ "Labels": { "com.docker.stack.namespace": "shop_\u{1b}[2J" } }),
        json!({ "Labels": { "com.docker.stack.namespace": "shop_\nbank" } }),
        container(json!({ "Labels": { "shoal.sidecar.log.image": "shop/\u{9b}2J" } })),
        task(json!({ "Placement": { "Constraints": ["node.labels.a==b\nc"] } })),
    ];
    for spec in specs {
        assert_eq!(
            missing(spec.clone(), &["privileged", "domain=*.shop.example"]),
            ["-"],
            "{spec}"
        );
    }
    let misspelt = container(json!({ "capabilityadd": ["SYS_ADMIN"] }));
    assert_eq!(missing(misspelt, &["cap=SYS_ADMIN"]), ["-"]);
}

#[test]
fn a_hostname_on_the_ingress_network_must_belong_to_the_namespace() {
    let port = |mode| json!({ "EndpointSpec": { "Ports": [{ "PublishedPort": 80, "PublishMode": mode }] } });
    let mut routed = router("rule", "Host(`a.shop.example`)");
    routed["Labels"]["traefik.http.middlewares.shop.forwardauth.address"] =
        json!("http://shop_auth");
    routed["Labels"]["traefik.enable"] = json!("true");
    routed["Labels"]["traefik.http.services.shop.loadbalancer.server.port"] = json!("80");
    let hostnames = [
        ("db", false),
        ("shop-api.bank.example", false),
        ("shop-{{.Service.Labels.a}}", false),
        ("shop{{.Task.Slot}}", false),
        ("{{.Node.Hostname}}", false),
        ("shop-{{.Node.Hostname}}", true),
        ("{{.Service.Name}}-{{ .Task.Slot }}", true),
    ];
    for (mut spec, is_shared) in [(port(""), true), (routed, true), (port("host"), false)] {
        for (hostname, is_own) in hostnames {
            spec["TaskTemplate"]["ContainerSpec"]["Hostname"] = json!(hostname);
            let found = missing(spec.clone(), &["ports=80", "domain=*.shop.example"]);
            assert_eq!(found.len(), usize::from(is_shared && !is_own), "{spec}");
        }
    }
}

#[test]
fn an_ordinary_stack_needs_no_allowance() {
    let specs = [
        secret(1),
        network(1),
        container(json!({ "Env": ["PS1=\u{1b}[1m"], "Labels": { "notes": "a\r\n\tb\n" } })),
        mount(json!({ "Type": "volume", "Source": "shop_db-{{.Task.Slot}}" })),
        mount(
            json!({ "Source": "shop_db", "VolumeOptions": { "Labels": { "shoal.copies": "1" } } }),
        ),
        mount(json!({ "Type": "tmpfs", "Target": "/tmp" })),
        container(json!({ "CapabilityDrop": ["ALL"], "CapabilityAdd": ["CAP_CHOWN"] })),
        container(json!({ "Privileges": { "CredentialSpec": null, "NoNewPrivileges": true } })),
        task(json!({ "LogDriver": { "Options": { "max-size": "1m" } } })),
        container(json!({ "Labels": { "shoal.run": "true" } })),
    ];
    for spec in specs {
        assert_eq!(missing(spec.clone(), &[]), [""; 0], "{spec}");
    }
}

#[test]
fn a_private_port_needs_only_the_allowance_of_its_number() {
    let spec = container(json!({ "Labels": { "shoal.publish": "127.0.0.1:5432:5432" } }));
    assert_eq!(missing(spec, &["ports=5432"]), [""; 0]);
}

#[test]
fn an_allowance_covers_nothing_beside_it() {
    let allow = ["bind=/srv/shop", "bind=/etc:ro", "domain=*.shop.example"];
    for source in ["/srv/shop/link", "/srv/shop/../..", "/srv/shop2", "/etc", "/etc:ro"] {
        assert_eq!(
            missing(mount(json!({ "Type": "bind", "Source": source })), &allow).len(),
            1,
            "{source}"
        );
    }
    let bind = mount(json!({ "Type": "bind", "Source": "/srv/shop" }));
    assert_eq!(missing(bind, &["bind=/srv/shop/"]), [""; 0], "a shell completes the slash");
    for (host, violations) in [("A.shop.example", 0), ("shop.example", 1), ("myshop.example", 1)] {
        assert_eq!(
            missing(router("rule", &format!("Host(`{host}`)")), &allow).len(),
            violations,
            "{host}"
        );
    }
}

#[test]
fn the_name_decides_the_namespace() {
    let namespaces = namespaces(&[]);
    let owner = |name| namespaces.owner(name).map(|owner| owner.name.as_str());
    assert_eq!(["shop", "SHOP_web", "shop-pr-17_web"].map(owner), [Some("shop"); 3]);
    assert_eq!(["shopping", "my_shop", "shop.web", ""].map(owner), [None; 4]);
}

#[test]
fn redaction_removes_private_and_unknown_fields() {
    let mut spec = container(json!({ "Image": "a", "Env": ["A=b"], "Args": ["c"], "Later": 1 }));
    fields::redact(fields::SERVICE, &mut spec);
    assert_eq!(spec, container(json!({ "Image": "a" })));
}

fn unclassified(fields: Fields) -> Vec<&'static str> {
    let names = fields.iter().flat_map(|(name, class)| match class {
        None => vec![*name],
        Some(Class::Object(inner)) => unclassified(inner),
        Some(_) => Vec::new(),
    });
    names.collect()
}

#[test]
fn every_field_of_a_spec_is_classified() {
    for fields in [fields::SERVICE, fields::ASSET, NetworkSpec::FIELDS] {
        assert_eq!(unclassified(fields), [""; 0]);
    }
    assert_eq!(unclassified(&[("Outer", Some(Class::Object(&[("Inner", None)])))]), ["Inner"]);
}
