//! What a twin keeps of its original, and when a restore is refused.

use serde_json::{Value, json};
use shoal_backups::Listing;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::schema::{STACK_LABEL, SubmittedSpec};
use shoal_model::spec::twin::is_isolated;

use super::definition::{Definition, ServiceDefinition, list_dumped};
use super::plan::{Cluster, Plan, Request};
use super::twin::Twin;
use crate::client::docker::parse;
use crate::exit::Failure;

fn service(labels: Value, mounts: &Value) -> Value {
    let mut spec = json!({
        "Name": "shop_web",
        "Labels": labels,
        "Mode": {"Replicated": {"Replicas": 2}},
        "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}},
    });
    spec["Labels"][STACK_LABEL] = json!("shop");
    spec
}

fn volume(name: &str) -> Value {
    json!({"Type": "volume", "Source": name, "Target": "/data"})
}

fn define(spec: Value, backed_up: &[&str]) -> Definition {
    define_all([spec], backed_up)
}

fn define_all(specs: impl IntoIterator<Item = Value>, backed_up: &[&str]) -> Definition {
    let services = specs.into_iter().map(|spec| ServiceDefinition { spec, registry_auth: None });
    let services = Vec::from_iter(services);
    Definition {
        dumped: list_dumped(&services),
        services,
        networks: [("n1".into(), json!({"Name": "lan", "Driver": "macvlan"}))].into(),
        assets: [("s1".into(), (AssetKind::Secret, json!({"Name": "shop_key"})))].into(),
        sources: backed_up.iter().map(|name| (name.to_string(), name.to_string())).collect(),
        notes: Vec::new(),
    }
}

fn derive(definition: Definition) -> Result<Definition, Failure> {
    Twin { stack: "shop", name: "old", opts_out: true, hold: None }.derive(definition)
}

#[test]
fn a_twin_mounts_nothing_of_the_original() {
    let mut share = volume("shop_share");
    share["VolumeOptions"] = json!({"DriverConfig": {"Options": {"device": ":/export"}}});
    let bind = |path| json!({"Type": "bind", "Source": path, "Target": "/b", "ReadOnly": true});
    let per_slot = "shop_data-{{.Task.Slot}}";
    let mounts = json!([
        volume(per_slot),
        volume("media"),
        share,
        bind("/srv/photos/"),
        bind("/run/docker.sock")
    ]);
    let labels = json!({"shoal.copies.media": "2", "shoal.copies.size": "media=2g"});
    let backed_up = ["shop_data-1", "shop_data-2", "media", "/srv/photos"];
    let twin = derive(define(service(labels, &mounts), &backed_up)).unwrap();
    let fields = twin.services[0].fields();
    let mounts = fields.container().mounts.iter();
    assert_eq!(
        Vec::from_iter(mounts.map(|mount| format!("{} {}", mount.kind, mount.source))).join(", "),
        "volume old_data-{{.Task.Slot}}, volume old_media, volume old_share, volume old_srv-photos"
    );
    assert!(!twin.services[0].spec.to_string().contains("/export"));
    assert_eq!(
        json!(twin.sources),
        json!({"old_data-1": "shop_data-1", "old_data-2": "shop_data-2", "old_media": "media", "old_srv-photos": "/srv/photos"})
    );
    let labels =
        ["media", "old_media", "size"].map(|end| fields.label(&format!("shoal.copies.{end}")));
    assert_eq!(labels, [None, Some("2"), Some("old_media=2g")]);
}

#[test]
fn a_twin_attracts_no_traffic_and_joins_no_bundle_or_backup_of_the_original() {
    let labels = json!({
        "traefik.http.routers.web.rule": "Host(`shop.example`)",
        "shoal.scale": "0..9",
        "shoal.priority": "100",
        "shoal.backup.dump": "pg_dumpall",
        "shoal.copies.with": "shop",
        "shoal.allow-from": "shop_web:80,db",
    });
    let mut spec = service(labels, &json!([]));
    spec["EndpointSpec"] = json!({"Ports": [{"TargetPort": 80, "PublishedPort": 80}]});
    spec["TaskTemplate"]["Networks"] = json!([{"Target": "host"}, {"Target": "n1"}]);
    spec["TaskTemplate"]["ContainerSpec"]["Labels"] = json!({
        "Traefik.enable": "true",
        "shoal.publish": "127.0.0.1:81:80",
        "shoal.devices": "/dev/sda",
        "shoal.env.KEY": "secret:shop_key/a",
        "shoal.env-from": "secret:key, secret:shop_key",
    });
    let twin = derive(define(spec, &[])).unwrap();
    let spec = twin.bind(&twin.services[0], &Default::default());
    let expected = json!({
        "shoal.copies.with": "old",
        "shoal.allow-from": "old_web:80,db",
        "shoal.backup": "none",
        "x-shoal.twin-of": "shop",
        STACK_LABEL: "old",
    });
    assert_eq!(spec["Labels"], expected);
    assert_eq!(
        spec["TaskTemplate"]["ContainerSpec"]["Labels"],
        json!({"shoal.env.KEY": "secret:old_key/a", "shoal.env-from": "secret:key,secret:old_key", STACK_LABEL: "old"})
    );
    assert_eq!(spec["EndpointSpec"], json!({}));
    assert_eq!(
        spec["TaskTemplate"]["Networks"],
        json!([{"Target": "old_lan-isolated", "Aliases": ["shop_web"]}])
    );
    assert_eq!(twin.networks["n1"]["Driver"], "overlay");
}

#[test]
fn a_twin_follows_its_own_vpn_and_gets_no_other_network() {
    let mut vpn = service(json!({}), &json!([]));
    vpn["Name"] = json!("shop_vpn");
    let mut web = service(json!({}), &json!([]));
    web["TaskTemplate"] = json!({
        "ContainerSpec": {"Labels": {"x-shoal.network-of": "shop_vpn"}},
        "Networks": [{"Target": "none"}],
        "Placement": {"Constraints": ["service.name==shop_vpn", "service.name==proxy"]},
    });
    let twin = derive(define_all([web, vpn], &[])).unwrap();
    let task = &twin.services[0].spec["TaskTemplate"];
    assert_eq!(task["ContainerSpec"]["Labels"]["x-shoal.network-of"], "old_vpn");
    assert_eq!(task["Networks"], json!([{"Target": "none"}]));
    let constraints = json!(["service.name==old_vpn", "service.name==proxy"]);
    assert_eq!(task["Placement"]["Constraints"], constraints);
}

#[test]
fn every_service_of_a_twin_has_only_isolated_networks_and_local_logs() {
    for networks in [json!([]), json!([{"Target": "host"}]), json!([{"Target": "n1"}])] {
        let mut spec = service(json!({}), &json!([]));
        spec["TaskTemplate"]["Networks"] = networks;
        spec["TaskTemplate"]["LogDriver"] = json!({"Name": "gelf"});
        let twin = derive(define(spec, &[])).unwrap();
        let [id] = &twin.services[0].network_ids()[..] else { panic!("not one network") };
        assert!(is_isolated(&(&twin.networks[id]).into()));
        assert_eq!(twin.services[0].fields().task_template.log_driver.name, "");
    }
}

#[test]
fn a_twin_that_is_not_isolated_gets_no_new_data() {
    let spec = service(json!({}), &json!([volume("shop_data")]));
    let labels = json!({STACK_LABEL: "old", "x-shoal.twin-of": "shop"});
    for is_internal in [false, true] {
        let network = json!({"Name": "old_default", "Labels": labels, "Internal": is_internal});
        let cluster = Cluster { networks: vec![(&network).into()], ..Cluster::default() };
        let refusal = find_refusal("old", &spec, &cluster, &[("volume/shop_data", 1)]);
        assert_eq!(refusal.is_empty(), is_internal, "{refusal}");
    }
}

#[test]
fn a_twin_whose_volume_would_have_the_name_of_another_is_refused() {
    for other in ["data", "old_data"] {
        let spec = service(json!({}), &json!([volume("shop_data"), volume(other)]));
        let failure = derive(define(spec, &[])).err().unwrap();
        assert!(failure.message.contains("would be named old_data"), "{failure}");
    }
}

/// Returns the refusal of a restore of `shop`. Each backup of `shop_data` is given by its series and its size.
fn find_refusal(name: &str, spec: &Value, cluster: &Cluster, backups: &[(&str, u64)]) -> String {
    let manifest = |(index, (series, bytes)): (usize, &(&str, u64))| {
        let stream = json!({"kind": "volume", "name": "shop_data", "bytes": bytes, "parts": [1]});
        let id = json!({"series": index, "sequence": 1, "attempt": 1});
        let json =
            json!({"id": id, "series": series, "tick": index, "taken": index, "streams": [stream]});
        serde_json::from_value(json).unwrap()
    };
    let backups = backups.iter().enumerate().map(manifest).collect();
    let (listing, mut definition) =
        (Listing { backups, ..Listing::default() }, define(spec.clone(), &["shop_data"]));
    if name != "shop" {
        definition = derive(definition).unwrap();
    }
    let request = Request { stack: "shop", name, at: None, node: None };
    Plan::new(&request, definition, &listing, cluster)
        .err()
        .map(|it| it.message)
        .unwrap_or_default()
}

#[test]
fn a_renamed_service_is_not_recreated_beside_its_successor() {
    let stream = json!({"kind": "volume", "name": "shop_data", "bytes": 1, "parts": [1]});
    let id = json!({"series": 1, "sequence": 1, "attempt": 1});
    let manifest =
        json!({"id": id, "series": "volume/shop_data", "tick": 1, "taken": 1, "streams": [stream]});
    let listing =
        Listing { backups: vec![serde_json::from_value(manifest).unwrap()], ..Listing::default() };
    let request = Request { stack: "shop", name: "shop", at: None, node: None };
    for (mounted, created) in [("shop_data", 0), ("shop_other", 1)] {
        let mut newer = service(json!({}), &json!([volume(mounted)]));
        newer["Name"] = json!("shop_app");
        let cluster = Cluster { services: vec![SubmittedSpec::of(&newer)], ..Cluster::default() };
        let saved = define(service(json!({}), &json!([volume("shop_data")])), &["shop_data"]);
        let plan = Plan::new(&request, saved, &listing, &cluster).unwrap();
        assert_eq!((plan.early.len(), plan.imports.len()), (created, 1), "{mounted}");
    }
}

#[test]
fn a_restore_that_could_lose_or_mix_data_is_refused() {
    let (mounts, backups) = (json!([volume("shop_data")]), [("volume/shop_data", 1 << 20)]);
    let running =
        |spec: &Value| Cluster { services: vec![SubmittedSpec::of(spec)], ..Cluster::default() };
    let plain = service(json!({}), &mounts);
    for name in ["shop", "old"] {
        assert_eq!(find_refusal(name, &plain, &running(&plain), &backups), "");
        assert!(find_refusal(name, &plain, &running(&plain), &[]).contains("no backup of volume"));
        let wiped = [backups[0], ("volume/shop_data,shop_files", 100)];
        assert!(find_refusal(name, &plain, &running(&plain), &wiped).contains("much smaller"));
    }
    for (labels, reason) in [
        (json!({"shoal.group": "true"}), "members of a group"),
        (json!({"shoal.scale": "0..1"}), "a request could start"),
    ] {
        let spec = service(labels, &mounts);
        assert!(
            find_refusal("shop", &spec, &running(&spec), &backups).contains(reason),
            "{reason}"
        );
    }
    let kept = Cluster { local_volumes: ["old_data".to_owned()].into(), ..Cluster::default() };
    assert!(find_refusal("old", &plain, &kept, &backups).starts_with("volume old_data exists"));
}

#[test]
fn a_pinned_service_is_recreated_from_backups_that_lack_its_volume() {
    let mut spec = service(json!({}), &json!([volume("shop_data")]));
    spec["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.hostname==h1"]});
    assert_eq!(find_refusal("shop", &spec, &Cluster::default(), &[]), "");
}

#[test]
fn a_restore_is_refused_unless_the_host_of_each_import_is_up() {
    let mut spec = service(json!({}), &json!([volume("shop_data")]));
    spec["TaskTemplate"]["Placement"] = json!({"Constraints": ["node.hostname==h1"]});
    let node = |name, state| json!({"Description": {"Hostname": name}, "Status": {"State": state}});
    for (nodes, expected) in [
        (json!([node("h1", "ready")]), ""),
        (json!([node("h1", "down"), node("h1", "ready")]), ""),
        (json!([node("h1", "down"), node("h2", "ready")]), "on h1, which is down"),
        (json!([node("h2", "ready")]), "on h1, which is not a member"),
    ] {
        let cluster = Cluster { nodes: parse(&nodes), ..Cluster::default() };
        let refusal = find_refusal("shop", &spec, &cluster, &[("volume/shop_data", 1)]);
        assert!(
            refusal.contains(expected) && refusal.is_empty() == expected.is_empty(),
            "{refusal}"
        );
    }
}

/// The database has only a dump, `shop_web` has a backup of its volume, and `shop_worker` starts after the database.
fn list_specs_with_dump() -> [Value; 3] {
    let labels = json!({"shoal.backup.dump": "pg_dumpall", "shoal.backup.volumes": "false"});
    let mut db = service(labels, &json!([volume("shop_rows")]));
    let mut worker = service(json!({"shoal.after": "db"}), &json!([]));
    (db["Name"], worker["Name"]) = (json!("shop_db"), json!("shop_worker"));
    [db, service(json!({}), &json!([volume("shop_data")])), worker]
}

/// Returns the services that the restore starts, and the text of its plan.
fn plan_with_dump(name: &str, specs: [Value; 3], cluster: &Cluster) -> (String, String) {
    let streams = [("volume", "shop_data"), ("dump", "shop_db.1"), ("dump", "blog_db.1")];
    let backups = streams.iter().enumerate().map(|(index, (kind, name))| {
        let stream = json!({"kind": kind, "name": name, "bytes": 1, "parts": [1]});
        let id = json!({"series": index, "sequence": 1, "attempt": 1});
        let series = format!("{kind}/{name}");
        let json = json!({"id": id, "series": series, "tick": 1, "taken": 1, "streams": [stream]});
        serde_json::from_value(json).unwrap()
    });
    let listing = Listing { backups: backups.collect(), ..Listing::default() };
    let request = Request { stack: "shop", name, at: None, node: None };
    let mut definition = define_all(specs, &["shop_data"]);
    if request.is_twin() {
        definition = derive(definition).unwrap();
    }
    let plan = Plan::new(&request, definition, &listing, cluster).unwrap();
    let started = plan.stopped.keys().map(String::as_str);
    let started = Vec::from_iter(started.chain(plan.late.iter().map(ServiceDefinition::name)));
    (started.join(" "), plan.describe(&request).join("\n"))
}

#[test]
fn a_plan_names_the_dump_that_it_does_not_load_and_warns_of_the_mismatch() {
    let services = list_specs_with_dump().iter().map(SubmittedSpec::of).collect();
    let cluster = Cluster { services, ..Cluster::default() };
    for name in ["shop", "old"] {
        let (started, text) = plan_with_dump(name, list_specs_with_dump(), &cluster);
        assert_eq!(started, format!("{name}_db {name}_web {name}_worker"));
        for part in ["`shoal backup fetch --dump shop_db.1 --at 1970", "may not match the rest"] {
            assert!(text.contains(part) && !text.contains("blog_db"), "{text}");
        }
    }
}

#[test]
fn a_recreated_service_does_not_start_on_a_volume_that_has_lost_its_data() {
    let (started, text) = plan_with_dump("shop", list_specs_with_dump(), &Cluster::default());
    assert_eq!(started, "shop_web");
    assert!(text.contains("`shoal service scale shop_db=2`"), "{text}");

    let mut global = list_specs_with_dump();
    global[0]["Mode"] = json!({"Global": {}});
    assert_eq!(plan_with_dump("shop", global, &Cluster::default()).0, "shop_web");

    let all = "shop_db shop_web shop_worker";
    let kept = Cluster { local_volumes: ["shop_rows".to_owned()].into(), ..Cluster::default() };
    assert_eq!(plan_with_dump("shop", list_specs_with_dump(), &kept).0, all);

    let mut on_share = list_specs_with_dump();
    on_share[0]["TaskTemplate"]["ContainerSpec"]["Mounts"][0]["VolumeOptions"] =
        json!({"DriverConfig": {"Options": {"device": ":/export"}}});
    assert_eq!(plan_with_dump("shop", on_share, &Cluster::default()).0, all);
}
