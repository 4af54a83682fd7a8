//! Volumes whose data follows its replica, on one core by itself: what it starts and when, and to whom it lends a volume.

use std::collections::BTreeMap;

use crate::bench::{SERVICE, core, found, id, now, records};
use crate::host::Host;
use membership::message::{Message, Wish};
use membership::record::{Kind, Record};
use node::io::runtime::{ActionResult, RuntimeAction};
use node::slot::Slot;
use node::{Effect, Input, Node, Settings};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

fn spec(replicas: u32) -> Value {
    json!({
        "Name": "db",
        "Labels": { "shoal.partition": "available" },
        "TaskTemplate": { "ContainerSpec": { "Image": "db", "Mounts": [{
            "Type": "volume", "Source": "data", "Target": "/data",
            "VolumeOptions": { "Labels": { "shoal.copies": "1" } },
        }] } },
        "Mode": { "Replicated": { "Replicas": replicas } },
    })
}

/// Seed 137618570: a start that was called off was carried out beside the next one, and both wrote the volume.
#[test]
fn no_task_writes_a_volume_until_a_start_that_was_called_off_has_come_to_its_end() {
    let mut host = Host::new(&spec(0));
    let scale = |host: &mut Host, replicas: u32| {
        host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(replicas));
        host.pass(10_000);
    };
    host.slow_engine = Some(Vec::new());
    let told = |host: &Host| host.slow_engine.clone().unwrap_or_default();
    scale(&mut host, 1);
    let [(id, RuntimeAction::Start(order))] = &told(&host)[..] else { panic!("{:?}", told(&host)) };
    scale(&mut host, 0);
    scale(&mut host, 1);
    assert_eq!(told(&host).len(), 1, "the engine may carry out the first one still");
    host.put(Input::Done { id: *id, result: ActionResult::Started(Box::new(found(order))) });
    host.pass(5_000);
    let [_, (id, RuntimeAction::Stop { .. })] = &told(&host)[..] else {
        panic!("it runs, and is stopped first: {:?}", told(&host))
    };
    host.put(Input::Done { id: *id, result: ActionResult::Stopped });
    host.pass(5_000);
    assert!(matches!(&told(&host)[2..], [(_, RuntimeAction::Start(_))]), "{:?}", told(&host));
}

#[test]
fn it_is_explained_what_data_a_replica_waits_for() {
    let mut host = Host::new(&spec(0));
    host.no_data = Some("host-2 has the newest data of volume data".to_owned());
    host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(1));
    host.pass(10_000);
    assert!(host.running().is_empty());
    let picture = host.node.snapshot();
    let why = picture.explainer().why(SERVICE, Slot::Index(1)).unwrap();
    assert!(
        why.text.ends_with("is starting it: host-2 has the newest data of volume data"),
        "{why:?}"
    );
}

/// What is written down of who writes the volume.
#[derive(Debug, Deserialize)]
struct Written {
    epoch: u64,
    #[serde(default)]
    lacks: BTreeMap<u64, IgnoredAny>,
}

fn written(host: &Host) -> (Record, Written) {
    let record = host.disk.values().find(|record| record.key.kind == Kind::Volume);
    let record = record.expect("it is written down").clone();
    let body = record.body.as_deref().expect("it is not removed");
    let body = serde_json::from_slice(body).expect("it is of this form");
    (record, body)
}

/// Seed 1099511628110: another host had written the volume and stopped, and what it had was taken for a copy.
#[test]
fn what_another_host_wrote_meanwhile_is_written_down_as_lacking() {
    let mut host = Host::new(&spec(1));
    let mut other = Host::on_seat(1, &spec(0));
    other.pass(60_000);
    other.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(1));
    other.pass(10_000);
    let (record, theirs) = written(&other);
    host.pass(80_000);
    let message = Message::Records { records: vec![record], confirm: false };
    host.put(Input::Message { from: id(1), message });
    host.pass(10_000);
    let (_, ours) = written(&host);
    assert_ne!(ours.epoch, theirs.epoch);
    assert_eq!(ours.lacks.into_keys().collect::<Vec<_>>(), [theirs.epoch]);
}

#[test]
fn a_volume_is_lent_to_one_member_at_a_time() {
    let settings = Settings::lan();
    let (mut node, _) = core(0, 1, records(3, 1), &settings, 0);
    let term = settings.lease_term.0;
    let ask = |node: &mut Node, at: u64, from: usize, has_it: bool| {
        let wishes = vec![Wish { volume: 5, epoch: 1, has_it }];
        let message = Message::Borrow { seq: at, wishes, back: Vec::new() };
        let effects = node.handle(now(at), Input::Message { from: id(from), message });
        let lent = effects.into_iter().find_map(|effect| match effect {
            Effect::Send { to, message: Message::Lent { seq, volumes } } => {
                assert_eq!((to, seq), (id(from), at));
                Some(!volumes.is_empty())
            }
            _ => None,
        });
        lent.expect("it answers")
    };
    assert!(!ask(&mut node, 100, 1, false), "the process before this one may have lent it");
    assert!(ask(&mut node, 200, 1, true), "but not to another than who has it");
    assert!(!ask(&mut node, term + 100, 2, false));
    assert!(ask(&mut node, term + 200, 2, false), "its time is over");
    assert!(!ask(&mut node, term + 300, 1, false));
    assert!(ask(&mut node, term + 400, 2, true), "who has it gets it again");
    assert!(!ask(&mut node, 2 * term + 300, 1, false), "and from then on for as long");
    // Given back, it goes to the next at once.
    let message = Message::Borrow { seq: 1, wishes: Vec::new(), back: vec![5] };
    let at = 2 * term + 350;
    assert!(!ask(&mut node, at, 1, false));
    node.handle(now(at), Input::Message { from: id(2), message });
    let wishes = vec![Wish { volume: 5, epoch: 1, has_it: false }];
    let message = Message::Borrow { seq: 2, wishes, back: Vec::new() };
    let effects = node.handle(now(at), Input::Message { from: id(1), message });
    let lent = |effect: &Effect| matches!(effect, Effect::Send { message: Message::Lent { volumes, .. }, .. } if volumes == &[5]);
    assert!(effects.iter().any(lent), "{effects:?}");
}
