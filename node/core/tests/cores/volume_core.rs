//! Replicated volumes on a single core: when tasks may start, and which member is granted a lease.

use std::collections::BTreeMap;

use crate::harness::{SERVICE, addr, core, id, now, record, records, started_container};
use crate::host::Host;
use membership::clock::Stamp;
use membership::message::{Message, VolumeLeaseRequest};
use membership::record::{Kind, Record};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use shoal_core::{Effect, Input, Node, Settings};
use shoal_model::io::Notice;
use shoal_model::io::command::{Command, ConflictCopyChange};
use shoal_model::io::runtime::{ActionResult, RuntimeAction, RuntimeEvent};
use shoal_model::io::volumes::{Loss, Origin};
use shoal_model::slot::Slot;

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

/// Regression test for seed 137618570: a cancelled start ran concurrently with the next one, and both tasks wrote the
/// volume.
#[test]
fn next_writer_waits_for_a_cancelled_start_to_be_stopped() {
    let mut host = Host::new(&spec(0));
    let scale = |host: &mut Host, replicas: u32| {
        host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(replicas));
        host.advance(10_000);
    };
    host.slow_engine = Some(Vec::new());
    let queued = |host: &Host| host.slow_engine.clone().unwrap_or_default();
    scale(&mut host, 1);
    let [(id, RuntimeAction::Start(request))] = &queued(&host)[..] else {
        panic!("{:?}", queued(&host))
    };
    scale(&mut host, 0);
    scale(&mut host, 1);
    assert_eq!(queued(&host).len(), 1, "the engine may still execute the first start");
    host.feed(Input::Done {
        id: *id,
        result: ActionResult::Started(Box::new(started_container(request))),
    });
    host.advance(5_000);
    let [_, (id, RuntimeAction::Stop { .. })] = &queued(&host)[..] else {
        panic!("the cancelled task must be stopped first: {:?}", queued(&host))
    };
    host.feed(Input::Done { id: *id, result: ActionResult::Stopped });
    host.advance(5_000);
    assert!(matches!(&queued(&host)[2..], [(_, RuntimeAction::Start(_))]), "{:?}", queued(&host));
}

#[test]
fn explanation_names_the_data_that_a_replica_waits_for() {
    let mut host = Host::new(&spec(0));
    host.no_data = Some("host-2 has the newest data of volume data".to_owned());
    host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(1));
    host.advance(10_000);
    assert!(host.running().is_empty());
    let snapshot = host.node.snapshot();
    let reason = snapshot.explainer().explain_slot(SERVICE, Slot::Index(1)).unwrap();
    assert!(
        reason.text.ends_with("is starting it: host-2 has the newest data of volume data"),
        "{reason:?}"
    );
}

#[test]
fn an_update_that_no_host_satisfies_leaves_the_writer_running() {
    let mut host = Host::new(&spec(1));
    let before: Vec<String> = host.engine.keys().cloned().collect();
    for (constraints, is_reported) in [(json!(["node.hostname==typo"]), true), (json!([]), false)] {
        host.update(|spec| {
            spec["TaskTemplate"]["Placement"] = json!({ "Constraints": constraints })
        });
        host.advance(60_000);
        assert!(host.running().len() == 1 && host.engine.keys().eq(&before), "{:?}", host.engine);
        let tasks = format!("{:?}", host.node.tasks());
        assert_eq!(tasks.contains("no node satisfies the constraints"), is_reported, "{tasks}");
    }
}

#[test]
fn writer_that_cannot_be_frozen_is_stopped() {
    let mut host = Host::new(&spec(1));
    let task = host.node.tasks()[0].status.id;
    assert_eq!(host.leases["data"].tasks, [task].into());
    host.feed(Input::Runtime(RuntimeEvent::CannotFence { task, reason: "no cgroup".to_owned() }));
    assert!(host.running().is_empty());
    host.advance(100);
    let tasks = format!("{:?}", host.node.tasks());
    assert!(tasks.contains("it cannot be fenced: no cgroup"), "{tasks}");
}

#[test]
fn the_warning_of_a_failover_is_withdrawn_when_the_data_is_replaced() {
    let mut host = Host::new(&spec(1));
    let mut restart_from = |origin| {
        host.origin = origin;
        host.notices.clear();
        for replicas in [0, 1] {
            host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(replicas));
            host.advance(10_000);
        }
        host.notices.retain(|notice| {
            matches!(notice, Notice::Warning(_) | Notice::WarningWithdrawn { .. })
        });
        host.notices.clone()
    };
    let failover = restart_from(Origin { lost: Some(Loss::Unknown), ..Origin::default() });
    let [Notice::Warning(warning)] = &failover[..] else { panic!("{failover:?}") };
    assert_eq!(restart_from(Origin::default()), []);
    let import = restart_from(Origin { replaced: true, ..Origin::default() });
    assert_eq!(import, [Notice::WarningWithdrawn { text: warning.summary.clone() }]);
}

/// The relevant fields of a stored writer term.
#[derive(Debug, Deserialize)]
struct StoredTerm {
    epoch: u64,
    #[serde(default)]
    lacks: BTreeMap<u64, IgnoredAny>,
}

fn stored_term(host: &Host) -> (Record, StoredTerm) {
    let record = host.disk.values().find(|record| record.key.kind == Kind::Volume);
    let record = record.expect("the writer term is stored").clone();
    let body = record.body.as_deref().expect("the record has a body");
    let body = serde_json::from_slice(body).expect("the body is a writer term");
    (record, body)
}

/// A term that begins 90 s into a test.
fn later_term_of_another_host() -> (Record, StoredTerm) {
    let mut other = Host::with_index(1, &spec(0));
    other.advance(60_000);
    other.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(1));
    other.advance(10_000);
    stored_term(&other)
}

/// A confirmation would let the sender start its task from outdated data.
#[test]
fn term_that_has_lost_is_not_confirmed() {
    let (earlier, _) = stored_term(&Host::new(&spec(1)));
    let (later, _) = later_term_of_another_host();
    let earlier = Record { stamp: Stamp { ms: later.stamp.ms - 1, counter: 0 }, ..earlier };
    let stored = [records(3, 0), vec![later.clone()]].concat();
    let (mut node, _) = core(2, 1, stored, &Settings::lan(), 100_000);
    let mut confirms = |record: Record| {
        let message = Message::Records { records: vec![record], confirm: true };
        let effects = node.handle(now(100_000), Input::Message { from: id(0), message });
        effects
            .iter()
            .any(|effect| matches!(effect, Effect::Send { message: Message::Stored(_), .. }))
    };
    assert!(!confirms(earlier));
    assert!(confirms(later));
}

/// With a lease, the frozen container would be thawed and write on top of its outdated data.
#[test]
fn superseded_writer_gets_no_lease_until_its_container_is_gone() {
    let mut fenced = spec(1);
    fenced["Labels"]["shoal.partition"] = json!("fenced");
    let mut host = Host::new(&fenced);
    let has_lease = |host: &Host| host.leases["data"].until > now(host.at).at;
    host.advance(80_000);
    assert!(has_lease(&host) && host.running().len() == 1);
    host.slow_engine = Some(Vec::new());
    host.receive_records(1, vec![later_term_of_another_host().0]);
    host.advance(20_000);
    assert!(!has_lease(&host));
    let queued = host.slow_engine.take().unwrap_or_default();
    let [(stop, RuntimeAction::Stop { .. })] = &queued[..] else { panic!("{queued:?}") };
    host.engine.clear();
    host.feed(Input::Done { id: *stop, result: ActionResult::Stopped });
    host.advance(10_000);
    assert!(has_lease(&host));
}

/// Regression test for seed 1099511628110: another host had written the volume and stopped, and its data was mistaken
/// for a standby copy.
#[test]
fn concurrent_term_of_another_host_is_recorded_as_a_gap() {
    let mut host = Host::new(&spec(1));
    let (record, theirs) = later_term_of_another_host();
    host.advance(80_000);
    host.receive_records(1, vec![record]);
    host.advance(10_000);
    let (_, ours) = stored_term(&host);
    assert_ne!(ours.epoch, theirs.epoch);
    assert_eq!(ours.lacks.into_keys().collect::<Vec<_>>(), [theirs.epoch]);
}

/// While the lease is missing, the volume is not in use here: it may be pruned, or written on another host.
#[test]
fn promotion_is_repeated_if_the_lease_expires_before_the_term_is_stored() {
    let mut fenced = spec(0);
    fenced["Labels"]["shoal.partition"] = json!("fenced");
    let mut host = Host::new(&fenced);
    host.slow_disk = Some(Vec::new());
    host.update(|spec| spec["Mode"]["Replicated"]["Replicas"] = json!(1));
    let update = host.slow_disk.replace(Vec::new()).unwrap();
    host.feed(Input::Persisted { id: update[0], result: Ok(()) });
    host.advance(10_000);
    assert!(host.leases.contains_key("data") && host.starts.is_empty());
    // A second member appears and grants nothing, so there is no majority.
    host.feed(Input::Connected { peer: id(1), addr: addr(1) });
    host.no_data = Some("the volume is missing".to_owned());
    host.advance(10_000);
    for id in host.slow_disk.take().unwrap() {
        host.feed(Input::Persisted { id, result: Ok(()) });
    }
    host.advance(10_000);
    assert_eq!(host.starts, []);
    assert!(host.replies.iter().any(|reply| reply.contains("interrupted")), "{:?}", host.replies);
}

/// Returns whether the lease is granted.
fn request_lease(node: &mut Node, at: u64, from: usize, has_it: bool) -> bool {
    let wishes = vec![VolumeLeaseRequest { volume: 5, epoch: 1, has_it }];
    let message = Message::Borrow { seq: at, wishes, back: Vec::new() };
    let effects = node.handle(now(at), Input::Message { from: id(from), message });
    let granted = effects.into_iter().find_map(|effect| match effect {
        Effect::Send { to, message: Message::Lent { seq, volumes } } => {
            assert_eq!((to, seq), (id(from), at));
            Some(!volumes.is_empty())
        }
        _ => None,
    });
    granted.expect("the node responds")
}

/// The earlier voters may have granted the lease to another node, and its term may not have arrived here yet.
#[test]
fn new_voter_grants_no_new_lease_for_one_term() {
    let settings = Settings::lan();
    let mut stored = records(3, 1);
    let voter = stored[1].clone();
    let mut body: Value = serde_json::from_slice(voter.body.as_deref().unwrap()).unwrap();
    body["learner"] = json!(true);
    stored[1] = record(Kind::Admission, id(0).0, &body);
    let (mut node, _) = core(0, 1, stored, &settings, 0);
    let term = settings.profile.fence_timeouts().lease_term.0;
    assert!(!request_lease(&mut node, 2 * term, 1, false), "it is a learner");
    let voter = Record { stamp: Stamp { counter: 1, ..voter.stamp }, ..voter };
    let message = Message::Records { records: vec![voter], confirm: false };
    for effect in node.handle(now(2 * term), Input::Message { from: id(1), message }) {
        if let Effect::Persist { id, .. } = effect {
            node.handle(now(2 * term), Input::Persisted { id, result: Ok(()) });
        }
    }
    assert!(!request_lease(&mut node, 3 * term - 1, 1, false));
    assert!(request_lease(&mut node, 3 * term, 1, false));
}

#[test]
fn lease_is_granted_to_one_member_at_a_time() {
    let settings = Settings::lan();
    let (mut node, _) = core(0, 1, records(3, 1), &settings, 0);
    let term = settings.profile.fence_timeouts().lease_term.0;
    assert!(
        !request_lease(&mut node, 100, 1, false),
        "the previous process may have granted a lease"
    );
    assert!(request_lease(&mut node, 200, 1, true), "the current holder can renew");
    assert!(!request_lease(&mut node, term + 100, 2, false));
    assert!(request_lease(&mut node, term + 200, 2, false), "the lease has expired");
    assert!(!request_lease(&mut node, term + 300, 1, false));
    assert!(request_lease(&mut node, term + 400, 2, true), "the holder can renew");
    assert!(!request_lease(&mut node, 2 * term + 300, 1, false), "a renewal lasts a full term");
    // A released lease can be granted to the next member immediately.
    let message = Message::Borrow { seq: 1, wishes: Vec::new(), back: vec![5] };
    let at = 2 * term + 350;
    assert!(!request_lease(&mut node, at, 1, false));
    node.handle(now(at), Input::Message { from: id(2), message });
    let wishes = vec![VolumeLeaseRequest { volume: 5, epoch: 1, has_it: false }];
    let message = Message::Borrow { seq: 2, wishes, back: Vec::new() };
    let effects = node.handle(now(at), Input::Message { from: id(1), message });
    let granted = |effect: &Effect| matches!(effect, Effect::Send { message: Message::Lent { volumes, .. }, .. } if volumes == &[5]);
    assert!(effects.iter().any(granted), "{effects:?}");
}

#[test]
fn a_conflict_copy_is_needed_while_its_volume_is_unreachable() {
    let mut host = Host::new(&spec(1));
    let imported = ConflictCopyChange::Imported { volume: "data".into(), name: "copy".into() };
    host.command(Command::ConflictCopy(imported));
    let is_needed = |host: &Host| host.node.volume_catalog().conflict_copies[0].is_needed;
    assert!(!is_needed(&host));
    // A member without the writer among its peers.
    let mut other = Host::with_index(5, &spec(0));
    let records = host.disk.into_values().filter(|record| record.key.kind == Kind::Volume);
    other.receive_records(1, records.collect());
    other.advance(1_000);
    assert!(is_needed(&other));
}
