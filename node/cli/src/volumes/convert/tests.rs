use serde_json::{Value, json};
use shoal_wire::v1::{HostVolumeUsage, ImageState, LocalVolume, StandbyCopy, Volume, VolumeUsage};

use super::*;
use crate::client::docker::{Service, parse};
use crate::exit::Code;

const GIB: u64 = 1 << 30;

/// Plain volumes of 2.5 GiB each, which `shop_db` writes on h0. The standby is h1, and each host has 20 GiB to spare.
fn bundle(names: &[&str]) -> Bundle {
    let copy = StandbyCopy { host: "h1".into(), behind_ms: Some(5), ..StandbyCopy::default() };
    let volume = |name: &&str| Volume {
        name: (*name).into(),
        host: "h0".into(),
        bytes: Some(5 * GIB / 2),
        copies: vec![copy.clone()],
        ..Volume::default()
    };
    let image = ImageState { available_bytes: 20 * GIB, ..ImageState::default() };
    let local = LocalVolume { image: Some(image), ..LocalVolume::default() };
    let volumes = names.iter().map(|name| ((*name).to_owned(), local.clone())).collect();
    let usage = VolumeUsage { volumes, ..VolumeUsage::default() };
    let hosts =
        ["h0", "h1"].map(|host| HostVolumeUsage { host: host.into(), usage: Some(usage.clone()) });
    Bundle {
        owner: "shop_db".into(),
        name: names[0].into(),
        services: ["shop_db".into()].into(),
        volumes: names.iter().map(volume).collect(),
        hosts: hosts.into(),
    }
}

fn local(bundle: &mut Bundle, host: usize) -> &mut LocalVolume {
    bundle.hosts[host].usage.as_mut().unwrap().volumes.get_mut("data").unwrap()
}

fn image(bundle: &mut Bundle, host: usize) -> &mut ImageState {
    local(bundle, host).image.as_mut().unwrap()
}

fn service(name: &str, volumes: &[&str]) -> Value {
    let mounts =
        Vec::from_iter(volumes.iter().map(|name| json!({"Type": "volume", "Source": name})));
    json!({"Spec": {
        "Name": name,
        "Labels": {"com.docker.stack.namespace": "shop"},
        "Mode": {"Replicated": {"Replicas": 1}},
        "TaskTemplate": {"ContainerSpec": {"Mounts": mounts}},
    }})
}

fn plan(bundle: &Bundle, services: &[Value], size: Option<u64>) -> Result<Plan, String> {
    Plan::new(bundle, &Vec::from_iter(services.iter().map(parse::<Service>)), "data", size)
}

fn labels(plan: &Plan) -> Vec<String> {
    plan.labels.iter().map(|(service, value)| format!("{service}: {value}")).collect()
}

#[test]
fn three_times_the_data_is_proposed_with_the_line_for_the_compose_file() {
    let plan = plan(&bundle(&["data"]), &[service("shop_db", &["data"])], None).unwrap();
    assert_eq!(labels(&plan), ["shop_db: 8g"]);
    assert!(plan.compose_lines[0].contains("services.db.deploy.labels"));
    assert_eq!(plan.compose_lines[1], "  shoal.copies.size: 8g");
}

#[test]
fn each_volume_of_the_bundle_gets_a_size_through_the_owner_if_that_mounts_it() {
    let mut bundle = bundle(&["data", "log", "uploads"]);
    bundle.volumes[1].bytes = Some(0);
    let services = [service("shop_app", &["log", "uploads"]), service("shop_db", &["data", "log"])];
    let plan = plan(&bundle, &services, Some(11 * GIB / 2)).unwrap();
    assert_eq!(labels(&plan), ["shop_app: log=1g,uploads=8g", "shop_db: data=5632m,log=1g"]);
}

#[test]
fn the_plain_volume_of_another_service_stays_plain() {
    let volume = |service: &str, size_bytes| Volume {
        services: vec![service.into()],
        size_bytes,
        ..Volume::default()
    };
    let others = [volume("shop_db", None), volume("shop_app", None), volume("shop_app", Some(GIB))];
    let is_converted = |other| bundle::is_converted_with(&other, &volume("shop_db", None));
    assert_eq!(others.map(is_converted), [true, false, true]);
}

#[test]
fn a_second_run_keeps_the_size_and_does_not_count_the_space_of_a_draft_twice() {
    let (mut bundle, services) = (bundle(&["data"]), [service("shop_db", &["data"])]);
    bundle.volumes[0].size_bytes = Some(6 * GIB);
    *image(&mut bundle, 1) = ImageState { is_converting: true, ..ImageState::default() };
    let again = plan(&bundle, &services, None).unwrap();
    assert!(again.labels.is_empty() && again.has_changes());
    assert!(plan(&bundle, &services, Some(5 * GIB)).unwrap_err().contains("cannot shrink"));
    image(&mut bundle, 0).exists = true;
    assert!(!plan(&bundle, &services, Some(6 * GIB)).unwrap().has_changes());
}

#[test]
fn whatever_would_stop_the_conversion_is_refused_before_it_begins() {
    type Change = fn(&mut Bundle, &mut Value);
    let cases: [(Change, &str); 11] = [
        (|bundle, _| image(bundle, 0).obstacle = Some("no btrfs".into()), "h0 cannot keep"),
        (|bundle, _| image(bundle, 1).available_bytes = 7 * GIB, "h1 needs 8 GiB"),
        (|bundle, _| local(bundle, 1).image = None, "h1 has not reported"),
        (|bundle, _| bundle.hosts[0].usage = None, "h0 does not respond"),
        (|bundle, _| bundle.volumes[0].copies.clear(), "no standby copy"),
        (|bundle, _| bundle.volumes[0].copies[0].behind_ms = None, "h1 is not in sync"),
        (|bundle, _| bundle.volumes[0].bytes = None, "not been measured"),
        (|_, db| db["Spec"]["Mode"]["Replicated"]["Replicas"] = json!(3), "several replicas"),
        (|_, db| db["Spec"]["Labels"]["shoal.controller"] = json!("{}"), "the annotation"),
        (|_, db| db["UpdateStatus"] = json!({"State": "paused"}), "unfinished update"),
        (|_, db| *db = service("shop_db", &["{{.Service.Name}}"]), "through a template"),
    ];
    for (change, expected) in cases {
        let (mut bundle, mut db) = (bundle(&["data"]), service("shop_db", &["data"]));
        change(&mut bundle, &mut db);
        let refusal = plan(&bundle, &[db], None).unwrap_err();
        assert!(refusal.contains(expected), "{refusal}");
    }
    let small = plan(&bundle(&["data"]), &[service("shop_db", &["data"])], Some(4 * GIB));
    assert!(small.unwrap_err().contains("at least twice"));
}

#[test]
fn the_move_waits_until_the_standby_has_an_image_and_is_in_sync() {
    let mut bundle = bundle(&["data"]);
    let is_blocked = |bundle: &Bundle, expected: &str| matches!(bundle.progress_of_standbys(), Progress::Blocked(text) if text.contains(expected));
    assert!(is_blocked(&bundle, "removed the label"));
    bundle.volumes[0].size_bytes = Some(8 * GIB);
    image(&mut bundle, 1).failure = Some("the disk is full".into());
    assert!(is_blocked(&bundle, "the disk is full"));
    image(&mut bundle, 1).is_converting = true;
    bundle.volumes[0].copies[0].behind_ms = None;
    assert!(matches!(bundle.progress_of_standbys(), Progress::Working(_)));
    image(&mut bundle, 1).exists = true;
    assert!(is_blocked(&bundle, "not in sync"));
    bundle.volumes[0].copies[0].behind_ms = Some(5);
    assert_eq!(bundle.progress_of_standbys(), Progress::Done);
    assert!(matches!(bundle.progress_of_all(), Progress::Blocked(_)));
}

#[tokio::test(start_paused = true)]
async fn slow_work_is_waited_for_but_a_lasting_obstacle_is_not() {
    let started = Instant::now();
    let slow = wait(async || {
        Ok(match started.elapsed().as_secs() {
            0..1_000 => Progress::Working("converting".into()),
            1_000..1_100 => Progress::Blocked("reconnecting".into()),
            _ => Progress::Done,
        })
    });
    assert_eq!(slow.await, Ok(()));
    let blocked = wait(async || Ok(Progress::Blocked("full".into()))).await;
    assert_eq!(blocked, Err(Failure::new(Code::NotConverged, "full")));
}
