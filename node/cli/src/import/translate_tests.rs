use super::*;
use crate::client::docker::parse;

fn service(name: &str, extra: Value) -> Service {
    let mut spec = json!({
        "Name": name,
        "TaskTemplate": { "ContainerSpec": { "Image": "busybox:1" } },
        "Mode": { "Replicated": { "Replicas": 3 } },
    });
    for (key, value) in extra.as_object().into_iter().flatten() {
        spec[key] = value.clone();
    }
    parse(&json!({ "ID": format!("id-of-{name}"), "Spec": spec }))
}

fn swarm() -> Swarm {
    let container = json!({ "ContainerSpec": {
        "Image": "busybox:1",
        "Secrets": [{ "SecretID": "s1", "SecretName": "key", "File": { "Name": "key" } }],
        "Configs": [{ "ConfigID": "c1", "ConfigName": "site", "File": { "Name": "/site" } }],
    }});
    let on = |network: &str| {
        json!({ "TaskTemplate": {
            "ContainerSpec": { "Image": "busybox:1" }, "Networks": [{ "Target": network }],
        }})
    };
    let port = json!({ "EndpointSpec": { "Ports": [
        { "TargetPort": 80, "PublishedPort": 8080, "PublishMode": "ingress" },
        { "TargetPort": 81, "PublishedPort": 8081, "PublishMode": "host" },
    ]}});
    Swarm {
        services: vec![
            service("plain", json!({})),
            service("assets", json!({ "TaskTemplate": container })),
            service("networked", on("n1")),
            service("hosted", on("n2")),
            service("published", port),
        ],
        networks: parse(&json!([
            {
                "Id": "n1", "Name": "back", "Scope": "swarm", "Driver": "overlay", "Internal": true,
                "IPAM": { "Config": [{ "Subnet": "10.7.0.0/16", "Gateway": "10.7.0.1" }] },
                "Options": { "com.docker.network.driver.overlay.vxlanid_list": "4097", "encrypted": "" },
            },
            { "Id": "n2", "Name": "host", "Scope": "swarm", "Driver": "host" },
            { "Id": "n3", "Name": "ingress", "Scope": "swarm", "Ingress": true },
            { "Id": "n4", "Name": "docker0", "Scope": "local" },
        ])),
        configs: parse(&json!([
            { "ID": "c1", "Spec": { "Name": "site", "Labels": {}, "Data": "eA==" } },
        ])),
        secrets: parse(&json!([{ "ID": "s1", "Spec": { "Name": "key", "Labels": {} } }])),
    }
}

fn actions(items: &[ImportItem]) -> Vec<(ObjectKind, &str, &'static str)> {
    let word = |action: &ImportAction| match action {
        ImportAction::Create(_) => "create",
        ImportAction::Exists => "exists",
        ImportAction::Skip(_) => "out",
    };
    items.iter().map(|item| (item.kind, item.name.as_str(), word(&item.action))).collect()
}

fn body<'a>(items: &'a [ImportItem], name: &str) -> &'a Value {
    match &items.iter().find(|item| item.name == name).unwrap().action {
        ImportAction::Create(body) => body,
        other => panic!("{name}: {other:?}"),
    }
}

#[test]
fn unimportable_objects_and_their_dependents_are_skipped() {
    let items = plan(&swarm(), &ExistingObjects::default(), &ImportOptions::default());
    assert_eq!(
        actions(&items),
        [
            (ObjectKind::Network, "back", "create"),
            (ObjectKind::Secret, "key", "out"),
            (ObjectKind::Config, "site", "create"),
            (ObjectKind::Service, "assets", "out"),
            (ObjectKind::Service, "hosted", "create"),
            (ObjectKind::Service, "networked", "create"),
            (ObjectKind::Service, "plain", "create"),
            (ObjectKind::Service, "published", "create"),
        ]
    );
    let back = body(&items, "back");
    assert_eq!(back["IPAM"]["Config"], json!([{ "Subnet": "10.7.0.0/16" }]));
    assert_eq!((&back["Internal"], &back["Options"]), (&json!(true), &json!({ "encrypted": "" })));
    let existing = ExistingObjects {
        networks: [("back".to_owned(), "new".to_owned())].into(),
        ..ExistingObjects::default()
    };
    let networked = body(&items, "networked").clone();
    assert_eq!(
        with_ids(networked.clone(), &ExistingObjects::default()),
        Err("the network back".to_owned())
    );
    let networked = with_ids(networked, &existing).unwrap();
    assert_eq!(networked["TaskTemplate"]["Networks"], json!([{ "Target": "new" }]));
    assert_eq!(body(&items, "published")["EndpointSpec"], swarm().services[4].spec["EndpointSpec"]);
    assert_eq!(body(&items, "hosted")["TaskTemplate"]["Networks"], json!([{ "Target": "host" }]));
    assert_eq!(*body(&items, "plain"), swarm().services[0].spec, "nothing else is changed");
    assert_eq!(body(&items, "site")["Data"], "eA==");
}

#[test]
fn options_change_the_specs_and_add_notes() {
    let options = ImportOptions {
        stopped: true,
        without_networks: true,
        publish_on_hosts: true,
        known_secrets: ["key".to_owned()].into(),
        ..ImportOptions::default()
    };
    let items = plan(&swarm(), &ExistingObjects::default(), &options);
    let out: Vec<_> =
        actions(&items).into_iter().filter(|(.., action)| *action != "create").collect();
    assert!(out.is_empty(), "{out:?}");
    assert!(items.iter().all(|item| item.kind != ObjectKind::Network));
    let services = items.iter().filter(|item| item.kind == ObjectKind::Service);
    for item in services {
        assert_eq!(body(&items, &item.name)["Mode"]["Replicated"]["Replicas"], 0);
        assert!(item.notes.iter().any(|note| note.contains("it had 3")), "{item:?}");
    }
    assert_eq!(body(&items, "networked")["TaskTemplate"]["Networks"], Value::Null);
    let ports = &body(&items, "published")["EndpointSpec"]["Ports"];
    assert!(ports.as_array().unwrap().iter().all(|port| port["PublishMode"] == "host"), "{ports}");
}

#[test]
fn selected_service_includes_its_dependencies() {
    let only = |name: &str| ImportOptions {
        only: vec![name.to_owned()],
        known_secrets: ["key".to_owned()].into(),
        ..ImportOptions::default()
    };
    let items = plan(&swarm(), &ExistingObjects::default(), &only("assets"));
    assert_eq!(
        actions(&items),
        [
            (ObjectKind::Secret, "key", "create"),
            (ObjectKind::Config, "site", "create"),
            (ObjectKind::Service, "assets", "create"),
        ]
    );
    let items = plan(&swarm(), &ExistingObjects::default(), &only("nosuch"));
    assert_eq!(actions(&items), [(ObjectKind::Service, "nosuch", "out")]);
}

#[test]
fn a_second_import_creates_nothing() {
    let ids =
        |names: &[&str]| names.iter().map(|n| ((*n).to_owned(), format!("new-{n}"))).collect();
    let existing = ExistingObjects {
        networks: ids(&["back"]),
        services: ids(&["plain", "assets", "networked", "hosted", "published"]),
        configs: ids(&["site"]),
        secrets: ids(&["key"]),
    };
    let items = plan(&swarm(), &existing, &ImportOptions::default());
    assert!(actions(&items).iter().all(|(_, _, action)| *action != "create"), "{items:?}");
    let spec = with_ids(swarm().services[1].spec.clone(), &existing).unwrap();
    let container = &spec["TaskTemplate"]["ContainerSpec"];
    assert_eq!(container["Secrets"][0]["SecretID"], "new-key");
    assert_eq!(container["Configs"][0]["ConfigID"], "new-site");
    let lost = with_ids(swarm().services[1].spec.clone(), &ExistingObjects::default());
    assert_eq!(lost, Err("key".to_owned()));
}

#[test]
fn secret_names_cannot_escape_the_directory() {
    let dir = Path::new("/secrets");
    assert_eq!(secret_file(dir, "key"), Some(dir.join("key")));
    for bad in ["", ".", "..", "../etc/passwd", "/etc/passwd", "a/b"] {
        assert_eq!(secret_file(dir, bad), None, "{bad}");
    }
}
