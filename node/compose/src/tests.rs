//! Translations of projects in the form that `docker compose config` prints.

mod bundles;
mod defaults;
mod directories;
mod domains;
mod hardware;
mod member_groups;
mod permissions;
mod published_files;
mod together;
mod workers;

use serde_json::{Value, json};
use shoal_model::spec::files::RedactedBytes;
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::{is_equivalent, template, template_id, with_replicas};

use crate::data::{pinned_host, redefined_volume};
use crate::writers::contested_volumes;
use crate::{Environment, Permissions, ProjectFile, Service, Stack, VolumeScope, translate};

struct Machine {
    host: Option<&'static str>,
    unset: Vec<String>,
}

static LAPTOP: Machine = Machine { host: None, unset: Vec::new() };

impl Environment for Machine {
    fn project_directory(&self) -> &str {
        "/src/shop"
    }

    fn project_host(&self) -> Option<&str> {
        self.host
    }

    fn read_files(&self, path: &str, _: &[crate::Directory]) -> Result<Vec<ProjectFile>, String> {
        let file = |path: &str| ProjectFile {
            path: path.to_owned(),
            content: RedactedBytes::new(if path.ends_with(".py") { "" } else { "text" }.as_bytes()),
            is_link: false,
            permissions: Permissions {
                uid: 1000,
                gid: 100,
                mode: if path.ends_with(".sh") { 0o775 } else { 0o664 },
            },
        };
        match path {
            "/src/shop/init" => Ok(vec![file("/a.sh"), file("/b.sql")]),
            "/src/shop/state" => Ok(Vec::new()),
            "/src/shop/module" => Ok(vec![file("/__init__.py")]),
            "/src/shop/app.conf" | "/src/shop/acme.json" => Ok(vec![file("")]),
            "/src/shop/tls.key" => {
                let permissions = Permissions { uid: 70, gid: 71, mode: 0o640 };
                Ok(vec![ProjectFile { permissions, ..file("") }])
            }
            "/src/shop/empty" => {
                Ok(vec![ProjectFile { content: RedactedBytes::new(&[][..]), ..file("") }])
            }
            _ => Err("no such file".to_owned()),
        }
    }

    fn is_missing(&self, path: &str) -> bool {
        self.read_files(path, &[]).is_err()
    }

    fn is_directory(&self, path: &str) -> bool {
        path.contains("/state")
    }

    fn is_marked_writable(&self, _source: &str, target: &str) -> bool {
        target == "/written"
    }

    fn unset_variables(&self) -> &[String] {
        &self.unset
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
    translate(&project(services), &LAPTOP).unwrap()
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
    let Stack { services, assets, .. } = translate(&project, &LAPTOP).unwrap();
    assert_eq!(services.len(), 4);
    for mut service in services {
        for asset in &assets {
            service.bind_asset(asset.kind, &asset.name, &asset.name, Some(&asset.name));
        }
        // The API fills in a missing replica count.
        let sent = &expected[&service.name];
        let stored = with_replicas(sent, SubmittedSpec::of(sent).mode.count().unwrap_or(1));
        let mut service = service.without_new_additions(&stored);
        service.spec["Labels"]
            .as_object_mut()
            .unwrap()
            .remove(shoal_model::spec::LONE_WORKER_LABEL);
        assert!(is_equivalent(&service.spec, &stored), "{}", service.spec);
        assert_eq!(template_id(&service.spec), template_id(&stored), "{}", service.name);
    }
}

#[test]
fn a_port_with_an_address_is_never_among_the_public_ones() {
    let port = |address: &str, number: u16| json!({"target": number, "published": number.to_string(), "host_ip": address});
    let ports = [
        ("127.0.0.1", 81),
        ("::1", 81),
        ("10.0.0.1", 82),
        ("fd00::1", 82),
        ("0.0.0.0", 83),
        ("::", 83),
    ];
    let ports = ports.map(|(address, number)| port(address, number));
    let fields = stack(json!({"db": {"ports": ports}})).services[0].fields();
    assert_eq!(
        fields.container().labels["shoal.publish"],
        "10.0.0.1:82:82/tcp,127.0.0.1:81:81/tcp"
    );
    let public = fields.endpoint_spec.ports.iter().map(|port| port.published_port);
    assert_eq!(Vec::from_iter(public), [83]);
    let clash = json!({"a": {"ports": [port("127.0.0.1", 81)]}, "b": {"ports": [port("", 81)]}});
    assert!(translate(&project(clash), &LAPTOP).unwrap_err()[0].contains("already publishes"));
}

#[test]
fn each_refusal_names_the_key_and_a_remedy() {
    for (service, expected) in [
        (json!({"future_key": 1}), "services.web.future_key: not supported"),
        (
            json!({"deploy": {"resources": {"reservations": {"devices": [{}]}}}}),
            "reservations.devices: a request needs capabilities",
        ),
        (
            json!({"networks": {"default": {"ipv4_address": "10.0.0.2"}}}),
            "default.ipv4_address: not supported: a replica's",
        ),
        (
            json!({"ports": [{"target": 5432, "published": "5432", "host_ip": "fd00::1"}]}),
            "only IPv4",
        ),
        (json!({"ports": [{"target": 80, "published": "80-89"}]}), "one number"),
        (
            json!({"ports": [{"target": 80, "published": "80"}, {"target": 81, "published": "80"}]}),
            "already publishes",
        ),
        (json!({"network_mode": "container:vpn"}), "does not lead to a service"),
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
        let refusals = translate(&project(json!({"web": service})), &LAPTOP).unwrap_err();
        assert!(refusals.len() == 1 && refusals[0].contains(expected), "{refusals:?}");
    }
    assert!(translate(&project(json!({})), &LAPTOP).is_err());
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
        let refusals = translate(&project, &LAPTOP).err().unwrap_or_default();
        let keys: Vec<&str> = refusals.iter().filter_map(|text| text.split(':').next()).collect();
        assert_eq!(keys.join(" "), expected);
    }
}

#[test]
fn the_build_host_is_one_name() {
    let mut project = project(json!({"web": {}}));
    project["x-shoal"] = json!({"build_on": "local"});
    assert!(translate(&project, &LAPTOP).is_ok());
    project["x-shoal"] = json!({"build_on": ["a", "b"]});
    assert!(translate(&project, &LAPTOP).unwrap_err()[0].starts_with("x-shoal.build_on:"));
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
    for service in translate(&project, &LAPTOP).unwrap().services {
        assert_eq!(
            pinned_host(&service.fields()).is_some(),
            service.key != "web",
            "{}",
            service.key
        );
    }
    project["services"]["web"]["volumes"] = json!([bind("/src/shop/db", false)]);
    assert!(translate(&project, &LAPTOP).unwrap_err()[0].contains("not on the service's host"));
}

#[test]
fn only_written_data_that_is_not_declared_per_host_has_to_be_shared() {
    let mounts = [
        bind("/nfs/db", false),
        bind("/nfs/slots/db-{{.Task.Slot}}", false),
        bind("/nfs/fonts", true),
        bind("/var/log/a,b", false),
        bind("/nfs/cache", false),
        bind("/nfs/cache/../rows", false),
        bind("/var/log/share", false),
        bind("/run/docker.sock", false),
        volume("data"),
    ];
    let mut project = project(json!({
        "agent": {"volumes": [bind("/nfs/db", false)], "deploy": {"mode": "global"}},
        "db": {"volumes": mounts},
    }));
    project["volumes"]["data"] = json!({"driver_opts": {"o": "bind", "device": "/nfs/files"}});
    project["x-shoal"] = json!({"host_paths": ["/nfs", "/nfs/cache", "/var/log/share"], "per_host": ["/var/log", "/nfs/cache"]});
    let services = translate(&project, &LAPTOP).unwrap().services;
    let [agent, db] = [0, 1].map(|index| services[index].fields());
    assert!(crate::data::paths_to_share(&agent).is_empty());
    assert_eq!(
        crate::data::paths_to_share(&db),
        ["/nfs/cache/../rows", "/nfs/db", "/nfs/files", "/nfs/slots", "/var/log/share"].into()
    );
    project["x-shoal"]["per_host"] = json!(["logs"]);
    assert!(translate(&project, &LAPTOP).unwrap_err()[0].starts_with("x-shoal: expected"));
}

#[test]
fn a_refusal_suggests_host_paths_only_for_a_network_share() {
    let refusal = |path| {
        let project = project(json!({"db": {"volumes": [bind(path, false)]}}));
        translate(&project, &LAPTOP).unwrap_err().remove(0)
    };
    assert!(!refusal("/src/shop/db").contains("host_paths"));
    assert!(refusal("/srv/db").contains("Only if every host mounts the same network share"));
}

#[test]
fn read_only_project_files_are_copied() {
    let mounts = json!({"volumes": [bind("/src/shop/init", true)]});
    let stack = stack(json!({"a": mounts, "b": mounts}));
    let fields = stack.services[1].fields();
    let files = fields.container().secrets.iter().flat_map(|secret| &secret.file);
    assert_eq!(
        Vec::from_iter(files.map(|file| (file.name.as_str(), file.mode))),
        [("/mnt/a.sh", Some(0o755)), ("/mnt/b.sql", Some(0o644))]
    );
    assert_eq!(stack.assets.len(), 2);
    let [mount] = &fields.container().mounts[..] else { panic!("{fields:?}") };
    assert_eq!((&*mount.kind, &*mount.target, mount.read_only), ("tmpfs", "/mnt", true));
}

#[test]
fn an_empty_file_is_copied_unless_its_directory_can_be_mounted() {
    let mut project = project(json!({"a": {"volumes": [bind("/src/shop/module", true)]}}));
    project["x-shoal"] = json!({"pin": "a"});
    let asset = translate(&project, &LAPTOP).unwrap().assets.remove(0);
    let content = String::from_utf8(asset.content.unwrap().bytes().to_vec()).unwrap();
    assert_eq!(asset.spec["Templating"]["Name"], "golang");
    assert_eq!(template::expand(&content, &json!({})).unwrap(), "");
    let on_host = translate(&project, &Machine { host: Some("a"), unset: Vec::new() }).unwrap();
    assert_eq!(on_host.services[0].fields().container().mounts[0].kind, "bind");
}

#[test]
fn a_job_is_a_client_of_the_hosts_that_it_names() {
    for (argument, is_client) in [
        ("psql -h db", true),
        ("--host=db", true),
        ("postgres://db/shop", true),
        ("postgres://me:secret@db:5432", true),
        ("/srv/db/migrate", false),
        ("initdb", false),
    ] {
        let job = json!({"image": "postgres", "command": [argument]});
        let stack = stack(json!({"db": {"image": "postgres"}, "job": job}));
        let find = |key| stack.services.iter().find(|service| service.key == key).unwrap();
        assert_eq!(find("job").is_client_of(find("db")), is_client, "{argument}");
    }
}

#[test]
fn all_obstacles_are_reported_at_once() {
    let project = project(json!({
        "db": {"volumes": [bind("/src/shop/my db", false), volume("")]},
        "web": {
            "volumes": [bind("/src/shop/library", false)],
            "entrypoint": [],
            "security_opt": ["one", "two"],
            "ports": [{"target": 80, "host_ip": "fd00::1"}, {"target": 81, "published": "1-2"}],
        },
    }));
    let machine = Machine { host: Some("a"), unset: vec!["TOKEN".to_owned()] };
    let refusals = translate(&project, &machine).unwrap_err();
    let expected = [
        "not set: TOKEN",
        "{pin: a}",
        "anonymous volume",
        "needs a command",
        "one is not",
        "two is not",
        "only IPv4",
        "one number",
        "{pin: a}",
        "`mkdir -p /src/shop/library '/src/shop/my db'`",
    ];
    assert_eq!(refusals.len(), expected.len(), "{refusals:#?}");
    for (refusal, text) in refusals.iter().zip(expected) {
        assert!(refusal.contains(text), "{refusal}");
    }
}

#[test]
fn only_braces_with_a_placeholder_are_expanded() {
    for (value, expected) in [
        ("{{.Labels.name}}", "{{.Labels.name}}"),
        ("{{.Node.Hostname}}: {{.Labels.name}} {{ user }}", "h: {{.Labels.name}} {{ user }}"),
        (r#"{{.Node.Hostname}} {{"{{"}}a{{"}}"}}"#, "h {{a}}"),
    ] {
        let fields = stack(json!({"a": {"environment": {"A": value}}})).services[0].fields();
        let context = json!({"Node": {"Hostname": "h"}});
        assert_eq!(
            template::expand(&fields.container().env[0], &context).unwrap(),
            format!("A={expected}")
        );
    }
}

#[test]
fn a_passed_variable_must_not_lose_its_value() {
    let [set, unset] = [json!("secret"), Value::Null]
        .map(|value| stack(json!({"db": {"environment": {"PASSWORD": value}}})).services.remove(0));
    assert!(unset.check_passed_variables(&set.spec)[0].contains("PASSWORD is not set"));
    assert!(unset.check_passed_variables(&unset.spec).is_empty());
    assert!(set.check_passed_variables(&set.spec).is_empty());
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
    assert!(all.left_behind(&shared, &shared, true, &[], |_| false).is_empty());
    assert_eq!(all.left_by_rename(&db(&[volume("data")], &[]), &shared).len(), 1);
    let pinned = db(&[volume("data")], &["node.hostname==a"]);
    assert!(
        all.left_behind(&pinned, &db(&[volume("data")], &[]), false, &[], |_| false).is_empty()
    );
    assert!(
        all.left_behind(&db(&[volume("data")], &[]), &pinned, false, &[], |_| false)[0]
            .contains("ends the replication")
    );
    let local = db(&[volume("cache")], &[]);
    assert!(
        all.left_behind(&local, &local, true, &[], |_| false)[0].contains("moves to another host")
    );
    for (new, expected) in [
        (db(&[volume("data")], &["node.hostname==b"]), "not replicated"),
        (db(&[volume("cache")], &[]), "from shop_data to shop_cache"),
        (db(&[volume("cache")], &[]), "`name: shop_data`"),
        (db(&[], &[]), "no longer mounted"),
    ] {
        assert!(all.left_behind(&pinned, &new, false, &[], |_| false)[0].contains(expected));
    }
}

#[test]
fn a_directory_that_becomes_a_volume_has_to_be_imported() {
    let directory = json!({"type": "bind", "source": "/srv/db", "target": "/data"});
    let [old, new] = [directory, volume("data")].map(|mount| {
        stack(json!({"db": {"volumes": [mount], "deploy": {"placement": {"constraints": ["node.hostname==a"]}}}}))
    });
    let losses =
        new.left_behind(&old.services[0].fields(), &new.services[0].fields(), false, &[], |_| {
            false
        });
    assert!(losses[0].contains("shoal volume import shop_data") && !losses[0].contains("name"));
    for (replicas, imported, count) in [(0, "shop_data", 0), (0, "data", 1), (1, "shop_data", 1)] {
        let old = SubmittedSpec::of(&with_replicas(&old.services[0].spec, replicas));
        let losses =
            new.left_behind(&old, &new.services[0].fields(), false, &[], |name| name == imported);
        assert_eq!(losses.len(), count, "{replicas} replicas, {imported}");
    }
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
        translate(&project, &LAPTOP).unwrap().services[0].fields()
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
        translate(&project, &LAPTOP).unwrap().services[0].fields()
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
