//! Tests that bundles are updated incrementally, with the same result as from scratch.

use membership::time::Wall;
use proptest::prelude::*;
use serde_json::json;
use shoal_model::access::namespace::{Namespace, Namespaces, Share};

use super::*;
use crate::desired::services::ServiceBody;
use crate::desired::test_record;
use crate::desired::writer_terms::WriterTerm;

/// The last one is a template that expands to the two before it.
const SOURCES: [&str; 6] = ["a", "b", "c", "d1", "d2", "d{{.Task.Slot}}"];

fn empty_view() -> View {
    let now = Now { at: Instant(0), wall: Wall(0) };
    View::new(Some(NodeId(1)), CellId(0), Vec::new(), &Settings::lan(), now)
}

fn write(view: &mut View, key: Key, ms: u64, body: Option<Vec<u8>>) {
    view.merge(test_record(key, ms, body));
    match key.kind {
        Kind::Volume => view.volume_changed(&key),
        _ => view.services_changed(&[ServiceId(key.id)]),
    }
}

fn service_key(id: u128) -> Key {
    Key { kind: Kind::Service, id }
}

/// Each mount is a source with its number of standby copies.
fn service_body(name: u128, replicas: u32, mounts: &[(&str, u8)]) -> Vec<u8> {
    let mounts = Vec::from_iter(mounts.iter().enumerate().map(|(index, (source, copies))| {
        let options = json!({ "Labels": { "shoal.copies": copies.to_string() } });
        json!({ "Type": "volume", "Source": source, "Target": format!("/{index}"), "VolumeOptions": options })
    }));
    let spec = json!({
        "Name": format!("s{name}"),
        "TaskTemplate": { "ContainerSpec": { "Image": "x", "Mounts": mounts } },
        "Mode": { "Replicated": { "Replicas": replicas } },
    });
    json!({ "v": 1, "created_ms": 1, "created_counter": 0, "spec": spec }).to_string().into_bytes()
}

fn term_body(volume: &str, epoch: u64, bundle: &[&str]) -> Vec<u8> {
    let mut term = WriterTerm::begin(None, volume, NodeId(epoch.min(2).into()), epoch, Wall(0));
    term.bundle = bundle.iter().map(ToString::to_string).collect();
    term.known_epochs.insert(1);
    term.stored()
}

fn with_bundle(body: &[u8], key: &str) -> Vec<u8> {
    let mut body: serde_json::Value = serde_json::from_slice(body).unwrap();
    body["spec"]["Labels"] = json!({ "shoal.copies.with": key });
    body.to_string().into_bytes()
}

fn edit() -> impl Strategy<Value = (Key, Option<Vec<u8>>)> {
    let mounts = prop::collection::vec((prop::sample::select(SOURCES.to_vec()), 0..3u8), 0..3);
    // The volumes of 257 slots are not indexed.
    let replicas = prop_oneof![50 => 0..3u32, 1 => Just(257u32)];
    let key = prop::sample::select(vec!["", "a", "b"]);
    let service = (1..6u128, 0..8u128, replicas, mounts, key).prop_map(
        |(id, name, replicas, mounts, key)| {
            (service_key(id), Some(with_bundle(&service_body(name, replicas, &mounts), key)))
        },
    );
    let bundle = prop::sample::subsequence(SOURCES[..5].to_vec(), 0..=5);
    let term = (0..5usize, 1..4u64, bundle).prop_map(|(index, epoch, bundle)| {
        (WriterTerm::key(SOURCES[index]), Some(term_body(SOURCES[index], epoch, &bundle)))
    });
    let removal = (1..6u128).prop_map(|id| (service_key(id), None::<Vec<u8>>));
    prop_oneof![4 => service, 2 => term, 1 => removal]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn incremental_bundles_match_a_rebuild(edits in prop::collection::vec(edit(), 1..20)) {
        let mut view = empty_view();
        for (ms, (key, body)) in (1..).zip(edits) {
            let before = view.services.clone();
            write(&mut view, key, ms, body);
            if before.bundles_version() == view.services.bundles_version() {
                for volume in SOURCES {
                    prop_assert_eq!(before.mounted_bundle(volume), view.services.mounted_bundle(volume));
                }
            }
            view.refresh(Instant(ms));
            let rebuilt = Services::read(&view.registers);
            for (service, expected) in view.services.iter().zip(rebuilt.iter()) {
                prop_assert_eq!(&service.spec, &expected.spec);
                prop_assert_eq!(&service.bundles, &expected.bundles);
                let desired = view.occupancy(service.id).map(|occupancy| &occupancy.desired);
                prop_assert!(desired == view.desired_slots(expected).as_ref());
                prop_assert_eq!(&service.writer_terms, &expected.writer_terms);
                for bundle in service.bundles.values() {
                    let terms = bundle.volumes.iter().filter_map(|name| view.writer_terms.get(name));
                    prop_assert!(terms.eq(bundle.terms.iter()));
                }
            }
        }
    }
}

#[test]
fn a_change_reads_only_the_services_that_share_its_volumes() {
    let mut view = empty_view();
    for id in 0..40 {
        let volume = format!("v{}", id / 2);
        write(&mut view, service_key(id), 1, Some(service_body(id, 1, &[(volume.as_str(), 1)])));
    }
    let draft: ServiceBody = serde_json::from_slice(&service_body(40, 1, &[("v7", 1)])).unwrap();
    let drafted = view.services.with_draft(ServiceId(40), draft, 1, &view.registers);
    assert_eq!(Vec::from_iter(drafted.ids()), [14, 15, 40].map(ServiceId));

    let before = view.services.clone();
    view.take_updated_services();
    write(&mut view, WriterTerm::key("v7"), 2, Some(term_body("v7", 1, &[])));
    let pairs = before.iter().zip(view.services.iter());
    let reloaded = pairs.filter(|(old, new)| !std::ptr::eq(*old, *new));
    let terms = Vec::from_iter(reloaded.map(|(_, new)| (new.id.0, new.writer_terms.len())));
    assert_eq!(terms, [(14, 1), (15, 1)]);
    assert_eq!(Vec::from_iter(view.take_updated_services()), [14, 15].map(ServiceId));
}

#[test]
fn a_key_joins_no_services_of_different_namespaces() {
    let mut view = empty_view();
    for (id, volume) in [(1, "a"), (2, "b")] {
        let body = with_bundle(&service_body(id, 1, &[(volume, 1)]), "shop");
        write(&mut view, service_key(id), 1, Some(body));
    }
    assert_eq!(view.services.mounted_bundle("a").unwrap().volumes, ["a", "b"]);
    let name = view.services.get(ServiceId(2)).unwrap().name().to_owned();
    let namespace = Namespace { name, allow: BTreeSet::new(), share: Share::default() };
    let changed = view.services.set_namespaces(Namespaces::default().with(namespace));
    view.services_changed(&changed);
    assert_eq!(view.services.mounted_bundle("a").unwrap().volumes, ["a"]);
}

#[test]
fn a_service_without_volumes_leaves_the_bundles_unchanged() {
    let mut view = empty_view();
    write(&mut view, service_key(1), 1, Some(service_body(1, 1, &[("a", 1)])));
    let before = view.services.bundles_version();
    write(&mut view, service_key(2), 2, Some(service_body(2, 1, &[])));
    assert_eq!(view.services.bundles_version(), before);
}
