//! Translations of projects in the form that `docker compose config` prints.

use serde_json::{Value, json};
use shoal_model::spec::files::RedactedBytes;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{is_equivalent, template_id, with_replicas};

use crate::data::{pinned_host, redefined_volume};
use crate::writers::contested_volumes;
use crate::{Environment, ProjectFile, Stack, VolumeScope, translate};

struct Laptop;

impl Environment for Laptop {
    fn project_directory(&self) -> &str {
        "/src/shop"
    }

    fn project_host(&self) -> Option<&str> {
        None
    }

    fn read_files(&self, path: &str) -> Result<Vec<ProjectFile>, String> {
        let file = |path: &str| ProjectFile {
            path: path.to_owned(),
            content: RedactedBytes::new(&b"text"[..]),
            mode: if path.ends_with(".sh") { 0o755 } else { 0o644 },
        };
        match path {
            "/src/shop/init" => Ok(vec![file("/a.sh"), file("/b.sql")]),
            _ => Err("no such file".to_owned()),
        }
    }

    fn read_variable(&self, name: &str) -> Result<String, String> {
        Err(format!("{name} is not set"))
    }

    fn find_volume(&self, name: &str) -> Option<VolumeScope> {
        match name {
            "nfs" => Some(VolumeScope::Shared),
            "old" => Some(VolumeScope::Local("a".to_owned())),
            _ => None,
        }
    }
}

fn project(services: Value) -> Value {
    json!({"name": "shop", "services": services, "volumes": {
        "data": {"name": "shop_data"},
        "cache": {"name": "shop_cache", "labels": {"shoal.copies": "0"}},
        "disk": {"name": "shop_disk", "driver_opts": {"type": "none", "o": "bind", "device": "/srv/disk"}},
        "nfs": {"name": "nfs", "external": true},
        "old": {"name": "old", "external": true},
        "typo": {"name": "typo", "external": true},
    }})
}

fn stack(services: Value) -> Stack {
    translate(&project(services), &Laptop).unwrap()
}

fn volume(source: &str) -> Value {
    json!({"type": "volume", "source": source, "target": "/data"})
}

fn bind(source: &str, is_read_only: bool) -> Value {
    json!({"type": "bind", "source": source, "target": "/mnt", "read_only": is_read_only})
}

#[test]
fn specs_equal_those_of_docker_stack_deploy() {
    let [project, expected] =
        [include_str!("../samples/stack.json"), include_str!("../samples/stack.specs.json")]
            .map(|text| serde_json::from_str::<Value>(text).unwrap());
    let Stack { services, assets, .. } = translate(&project, &Laptop).unwrap();
    assert_eq!(services.len(), 4);
    for mut service in services {
        for asset in &assets {
            service.bind_asset(asset.kind, &asset.name, &asset.name, Some(&asset.name));
        }
        // The API fills in a missing replica count.
        let sent = &expected[&service.name];
        let stored = with_replicas(sent, SubmittedSpec::of(sent).mode.count().unwrap_or(1));
        assert!(is_equivalent(&service.spec, &stored), "{}", service.spec);
        assert_eq!(template_id(&service.spec), template_id(&stored), "{}", service.name);
    }
}

#[test]
fn each_refusal_names_the_key_and_a_remedy() {
    for (service, expected) in [
        (json!({"future_key": 1}), "services.web.future_key: not supported"),
        (
            json!({"deploy": {"resources": {"reservations": {"devices": [{}]}}}}),
            "generic_resources",
        ),
        (
            json!({"networks": {"default": {"ipv4_address": "10.0.0.2"}}}),
            "default.ipv4_address: not supported: a replica's",
        ),
        (
            json!({"ports": [{"target": 5432, "published": "5432", "host_ip": "127.0.0.1"}]}),
            "open on all addresses",
        ),
        (json!({"ports": [{"target": 80, "published": "80-89"}]}), "one number"),
        (
            json!({"ports": [{"target": 80, "published": "80"}, {"target": 81, "published": "80"}]}),
            "already publishes",
        ),
        (json!({"network_mode": "service:vpn"}), "sidecar"),
        (json!({"security_opt": ["seccomp:profile.json"]}), "The options are"),
        (json!({"tmpfs": ["/run:uid=1000"]}), "uid=1000"),
        (json!({"volumes": [volume("")]}), "would delete the anonymous volume"),
        (
            json!({"volumes": [volume("old")], "deploy": {"placement": {"constraints": ["node.hostname==b"]}}}),
            "old is on a",
        ),
        (json!({"entrypoint": []}), "needs a command"),
        (json!({"volumes": [bind("/srv/db", false)]}), "x-shoal: {pin: HOST}"),
        (json!({"volumes": [bind("/src/shop/init", false)]}), "add :ro if the service only reads"),
        (json!({"volumes": [bind("/src/shop/postgres", false)]}), "replicated, or add a top-level"),
        (json!({"volumes": [bind("/src/shop/absent", true)]}), "no such file"),
        (json!({"volumes": [volume("disk")]}), "/srv/disk would be missing"),
        (json!({"volumes": [volume("typo")]}), "does not know the external volume typo"),
        (json!({"volumes": [volume("data")], "scale": 2}), "cannot share it between hosts"),
        (json!({"deploy": {"labels": {"shoal.after": "web"}}}), "cycle"),
    ] {
        let refusals = translate(&project(json!({"web": service})), &Laptop).unwrap_err();
        assert!(refusals.len() == 1 && refusals[0].contains(expected), "{refusals:?}");
    }
    assert!(translate(&project(json!({})), &Laptop).is_err());
}

#[test]
fn anonymous_volumes_are_discarded_only_for_the_services_that_the_file_names() {
    let service = json!({"volumes": [volume("")]});
    let mut project = project(json!({"cache": service, "db": service}));
    for (setting, expected) in [
        (json!("discard"), ""),
        (json!({"cache": "discard"}), "services.db.volumes"),
        (
            json!({"cache": "discard", "db": "keep"}),
            "x-shoal.anonymous_volumes services.db.volumes",
        ),
    ] {
        project["x-shoal"] = json!({"anonymous_volumes": setting});
        let refusals = translate(&project, &Laptop).err().unwrap_or_default();
        let keys: Vec<&str> = refusals.iter().filter_map(|text| text.split(':').next()).collect();
        assert_eq!(keys.join(" "), expected);
    }
}

#[test]
fn a_volume_is_replicated_unless_the_file_decides_otherwise() {
    let is_replicated = |service: Value| {
        stack(json!({"db": service})).services[0].spec["Labels"]
            .to_string()
            .contains("shoal.copies.")
    };
    assert!(is_replicated(json!({"volumes": [volume("data")]})));
    assert!(is_replicated(
        json!({"volumes": [volume("data")], "deploy": {"placement": {"constraints": ["node.labels.db==1"]}}})
    ));
    assert!(!is_replicated(
        json!({"volumes": [volume("data")], "deploy": {"placement": {"constraints": ["node.hostname == a"]}}})
    ));
    assert!(!is_replicated(json!({"volumes": [volume("data")], "deploy": {"mode": "global"}})));
    assert!(!is_replicated(json!({"volumes": [volume("cache")], "scale": 3})));
    assert!(!is_replicated(json!({"volumes": [volume("nfs")], "scale": 3})));
}

#[test]
fn a_pin_reaches_every_service_that_needs_the_same_data() {
    let mut project = project(json!({
        "writer": {"volumes": [bind("/srv/files", false), volume("data")]},
        "reader": {"volumes": [bind("/srv/files/public", true)]},
        "cron": {"volumes": [volume("data")]},
        "web": {"volumes": [bind("/nfs/uploads", false)]},
    }));
    project["x-shoal"] = json!({"pin": "a", "host_paths": ["/nfs"]});
    for service in translate(&project, &Laptop).unwrap().services {
        assert_eq!(
            pinned_host(&service.fields()).is_some(),
            service.key != "web",
            "{}",
            service.key
        );
    }
    project["services"]["web"]["volumes"] = json!([bind("/src/shop/db", false)]);
    assert!(translate(&project, &Laptop).unwrap_err()[0].contains("not on the service's host"));
}

#[test]
fn read_only_project_files_are_copied() {
    let mounts = json!({"volumes": [bind("/src/shop/init", true)]});
    let stack = stack(json!({"a": mounts, "b": mounts}));
    let fields = stack.services[1].fields();
    let files = fields.container().secrets.iter().flat_map(|secret| &secret.file);
    assert_eq!(
        Vec::from_iter(files.map(|file| (file.name.as_str(), file.mode))),
        [("/mnt/a.sh", Some(0o555)), ("/mnt/b.sql", Some(0o444))]
    );
    assert_eq!((stack.assets.len(), fields.container().mounts.len()), (2, 0));
}

#[test]
fn a_dependency_that_must_complete_is_a_job_and_comes_first() {
    let depends_on = json!({"migrate": {"condition": "service_completed_successfully"}, "debug": {"required": false}});
    let services = stack(json!({"app": {"depends_on": depends_on}, "migrate": {}})).services;
    assert!(services[0].fields().mode.kind().is_job());
    assert_eq!(services[0].fields().task_template.restart_policy.condition, "none");
    assert_eq!(services[1].fields().label("shoal.after"), Some("migrate"));
}

#[test]
fn order_forced_restarts_and_autoscaling_are_no_changes() {
    let web = json!({"extra_hosts": ["a=::1", "b=192.0.2.1"], "deploy": {"replicas": 4, "labels": {"shoal.scale": "2..9"}}});
    let mut service = stack(json!({"web": web})).services.remove(0);
    let mut stored = service.spec.clone();
    stored["TaskTemplate"]["ContainerSpec"]["Hosts"] = json!(["192.0.2.1 b", "::1 a"]);
    stored["TaskTemplate"]["ForceUpdate"] = json!(3);
    stored["Mode"]["Replicated"]["Replicas"] = json!(2);
    service.align_with(&stored, false);
    assert_eq!(service.spec, stored);
    stored["TaskTemplate"]["ContainerSpec"]["Hosts"] = json!(["::1 a"]);
    service.align_with(&stored, false);
    assert_ne!(template_id(&service.spec), template_id(&stored));
}

#[test]
fn updates_that_separate_a_service_from_its_data_are_found() {
    let db = |volumes: &[Value], constraints: &[&str]| {
        stack(json!({"db": {"volumes": volumes, "deploy": {"placement": {"constraints": constraints}}}})).services[0].fields()
    };
    let all = stack(json!({"web": {}}));
    let shared = db(&[volume("nfs")], &[]);
    assert!(all.left_behind(&shared, &shared, true).is_empty());
    assert_eq!(all.left_by_rename(&db(&[volume("data")], &[]), &shared).len(), 1);
    let pinned = db(&[volume("data")], &["node.hostname==a"]);
    assert!(all.left_behind(&pinned, &db(&[volume("data")], &[]), false).is_empty());
    assert!(
        all.left_behind(&db(&[volume("data")], &[]), &pinned, false)[0]
            .contains("ends the replication")
    );
    let local = db(&[volume("cache")], &[]);
    assert!(all.left_behind(&local, &local, true)[0].contains("moves to another host"));
    for (new, expected) in [
        (db(&[volume("data")], &["node.hostname==b"]), "not replicated"),
        (db(&[volume("cache")], &[]), "from shop_data to shop_cache"),
        (db(&[volume("cache")], &[]), "`name: shop_data`"),
        (db(&[], &[]), "no longer mounted"),
    ] {
        assert!(all.left_behind(&pinned, &new, false)[0].contains(expected));
    }
}

#[test]
fn a_directory_that_becomes_a_volume_has_to_be_imported() {
    let directory = json!({"type": "bind", "source": "/srv/db", "target": "/data"});
    let [old, new] = [directory, volume("data")].map(|mount| {
        stack(json!({"db": {"volumes": [mount], "deploy": {"placement": {"constraints": ["node.hostname==a"]}}}}))
    });
    let losses = new.left_behind(&old.services[0].fields(), &new.services[0].fields(), false);
    assert!(losses[0].contains("shoal volume import shop_data") && !losses[0].contains("name"));
}

#[test]
fn stacks_contest_a_volume_only_if_both_define_it_and_can_reach_the_same_data() {
    let db = |name: &str, source: &str, pin: Option<&str>| {
        let constraints = Vec::from_iter(pin.map(|host| format!("node.hostname=={host}")));
        let mut project = project(
            json!({"db": {"volumes": [volume(source)], "deploy": {"placement": {"constraints": constraints}}}}),
        );
        project["name"] = json!(name);
        project["volumes"]["share"] =
            json!({"name": "share", "driver_opts": {"type": "nfs", "device": ":/a"}});
        translate(&project, &Laptop).unwrap().services[0].fields()
    };
    for (source, pins, is_contested) in [
        ("data", [None, None], true),
        ("data", [Some("a"), Some("a")], true),
        ("data", [Some("a"), None], true),
        ("data", [Some("a"), Some("b")], false),
        ("old", [None, None], false),
        ("share", [None, None], false),
    ] {
        let specs = [db("live", source, pins[0]), db("trial", source, pins[1])];
        assert_eq!(!contested_volumes(&specs).is_empty(), is_contested, "{source} {pins:?}");
    }
}

#[test]
fn a_volume_with_new_options_is_found() {
    let [old, new] = [":/a", ":/b"].map(|device| {
        let mut project = project(json!({"db": {"volumes": [volume("data")]}}));
        project["volumes"]["data"]["driver_opts"] = json!({"type": "nfs", "device": device});
        translate(&project, &Laptop).unwrap().services[0].fields()
    });
    assert_eq!(
        (redefined_volume(&old, &old), redefined_volume(&old, &new)),
        (None, Some("shop_data"))
    );
}

#[test]
fn a_route_without_a_port_leads_to_the_only_exposed_one() {
    let labels = json!({"traefik.enable": "true", "traefik.http.routers.login.rule": "Host(`a`)"});
    let port = |expose: Value| {
        let stack = stack(json!({"login": {"image": "x", "expose": expose, "labels": labels}}));
        let (routes, _) = shoal_model::spec::routes::of_spec(&stack.services[0].fields());
        routes.first().map(|route| route.port)
    };
    assert_eq!(port(json!(["9091"])), Some(9091));
    assert_eq!(port(json!(["9091", "9959"])), None);
}
