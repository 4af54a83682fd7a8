//! Notifications in a cluster: which incidents cause a message, what it says, and who sends it.
#![allow(clippy::unwrap_used, reason = "tests panic on failure")]

use membership::time::Millis;
use serde_json::json;
use shoal_model::io::command::Command;
use shoal_model::io::floating::AddressChange;
use shoal_model::io::notifications::{MessageFormat, NotificationChange, NotificationSettings};
use shoal_model::io::problem::texts;
use shoal_model::io::releases::{ReleaseChange, ReleaseKind, ReleaseOutcome, ReleaseStep};
use shoal_model::reason::stored::REMOVAL_PREFIX;
use shoal_model::spec::schema::STACK_LABEL;
use simulations::checks::mutants::Mutation;
use simulations::models::links::HostIx;
use simulations::models::volumes::mount;
use simulations::run::floating::LAN_ADDRESS;
use simulations::run::operators::service;
use simulations::workloads::schedule::{Profile, Schedule, Workload};
use simulations::workloads::script::{Script, h};

use crate::harness::{NONE, assert_mutants_detected, force_update, hosts_of, real};

/// A cluster with a target, six replicas of `web`, and a database.
fn cluster(hosts: usize) -> Script {
    let mut script = Script::of(71, hosts);
    script.run.add_notification_target("ops");
    script.create_web(6);
    let mut spec = service("db", "sim/web", 1);
    mount(&mut spec, 1);
    script.create(h(0), spec);
    assert_eq!(messages(&mut script, 40), NONE);
    script
}

/// The texts of the messages in the next seconds.
fn messages(script: &mut Script, secs: u64) -> Vec<String> {
    let before = script.run.world.receiver.messages.len();
    script.pass(secs);
    let new = script.run.world.receiver.messages[before..].iter();
    new.map(|(_, message)| message.encode(MessageFormat::Ntfy).body).collect()
}

#[track_caller]
fn assert_one_message(script: &mut Script, secs: u64, words: &[&str]) {
    let found = messages(script, secs);
    assert!(found.len() == 1 && words.iter().all(|word| found[0].contains(word)), "{found:#?}");
}

fn first_sender(script: &Script) -> HostIx {
    script.run.world.active_hosts().min_by_key(|host| host.id).unwrap().ix
}

#[test]
fn a_dead_host_causes_one_message_with_its_consequences_and_one_on_its_return() {
    let mut script = cluster(3);
    let writer = hosts_of(&script.run, "db")[0];
    script.crash(writer);
    assert_one_message(
        &mut script,
        45,
        &["is down", "3 of 3 replicas moved", "db-1: failed over", "lost up to"],
    );
    assert_eq!(messages(&mut script, 100), NONE);
    script.boot(writer);
    assert_one_message(&mut script, 180, &["[resolved] host"]);
}

#[test]
fn a_crash_loop_causes_one_message_and_one_after_the_fix() {
    let mut script = cluster(3);
    let id = script.create(h(0), service("api", "sim/crash", 2));
    assert_one_message(&mut script, 45, &["service api", "crash loop"]);
    assert_eq!(messages(&mut script, 300), NONE);
    script
        .update(h(0), id, |spec| spec["TaskTemplate"]["ContainerSpec"]["Image"] = json!("sim/web"))
        .unwrap();
    assert_one_message(&mut script, 180, &["[resolved] service api"]);
}

#[test]
fn an_address_that_no_host_can_hold_causes_one_message_and_one_when_it_is_held() {
    let mut script = cluster(3);
    let put =
        |constraints| Command::Address(AddressChange::Put { address: LAN_ADDRESS, constraints });
    script.command(h(0), put(vec![format!("node.id=={}", script.id(h(2)))])).unwrap();
    assert_eq!(messages(&mut script, 60), NONE);
    script.crash(h(2));
    let text = "[firing] floating address 192.0.2.50: no host can hold it";
    assert_eq!(messages(&mut script, 150).concat().matches(text).count(), 1);
    script.command(h(0), put(Vec::new())).unwrap();
    let text = "[resolved] floating address 192.0.2.50";
    assert_eq!(messages(&mut script, 90).concat().matches(text).count(), 1);
}

fn count_received(script: &Script, text: &str) -> usize {
    let received = script.run.world.receiver.messages.iter();
    received.filter(|(_, message)| message.encode(MessageFormat::Ntfy).body.contains(text)).count()
}

fn step(script: &mut Script, id: u32, step: ReleaseStep) {
    let change = ReleaseChange { stack: "shop".into(), id, step };
    script.command(h(1), Command::Release(change)).unwrap();
}

fn begin(script: &mut Script, id: u32, kind: ReleaseKind, origin: &str) {
    let after = script.run.core(h(1)).node().release_history("shop").latest_number();
    let (author, origin) = ("ann".to_owned(), origin.to_owned());
    step(script, id, ReleaseStep::Begin { after, kind, author, origin });
}

#[test]
fn each_outcome_of_a_release_causes_one_message_even_without_its_client() {
    let mut script = Script::of(71, 3);
    script.run.add_notification_target("outages-only");
    let settings = NotificationSettings { name: "team".into(), ..NotificationSettings::default() };
    let (origin, url) = Default::default();
    let add = NotificationChange::Add { settings, origin, url, deploys: true };
    script.command(h(0), Command::Notification(add)).unwrap();
    script.pass(70);

    begin(&mut script, 1, ReleaseKind::Deploy, "ci");
    step(&mut script, 1, ReleaseStep::Fail { reason: "no such network".into() });
    step(&mut script, 1, ReleaseStep::End { outcome: ReleaseOutcome::Failed });
    script.pass(30);

    begin(&mut script, 2, ReleaseKind::Deploy, "ci");
    let mut spec = service("shop_web", "sim/web", 1);
    spec["Labels"][STACK_LABEL] = json!("shop");
    script.create(h(1), spec);
    script.pass(5);
    step(&mut script, 2, ReleaseStep::Renew);
    script.pass(10);
    step(&mut script, 2, ReleaseStep::End { outcome: ReleaseOutcome::Succeeded });
    script.pass(30);

    // Its client never renews the lease, and the member that would report that is lost too.
    begin(&mut script, 3, ReleaseKind::Rollback(2), "laptop");
    let sender = first_sender(&script);
    script.crash(sender);
    script.pass(120);
    let interrupted = "[firing] rollback of stack shop to release 2 was interrupted";
    assert_eq!(count_received(&script, interrupted), 1);
    script.boot(sender);
    script.pass(120);

    begin(&mut script, 4, ReleaseKind::Deploy, &format!("{REMOVAL_PREFIX}laptop"));
    script.pass(120);
    for (text, expected) in [
        ("[firing] deploy of stack shop has failed: release 1 by ann from ci; no such network", 1),
        ("[notice] deploy of stack shop has begun: release 2", 1),
        ("[notice] deploy of stack shop has succeeded: release 2", 1),
        (": release 3", 1),
        (": release 4", 0),
    ] {
        assert_eq!(count_received(&script, text), expected, "{text}");
    }
}

#[test]
fn updates_a_drain_with_a_reboot_and_a_short_power_cut_cause_no_message() {
    let mut script = cluster(3);
    for id in script.run.operators.services().to_vec() {
        script.update(h(0), id, force_update(1)).unwrap();
    }
    script.pass(60);
    let writer = hosts_of(&script.run, "db")[0];
    script.availability(writer, writer, "drain");
    script.pass(40);
    script.crash(writer);
    script.pass(150);
    script.boot(writer);
    script.pass(20);
    script.availability(writer, writer, "active");
    script.pass(40);
    (0..3).for_each(|host| script.crash(h(host)));
    (0..3).for_each(|host| script.boot(h(host)));
    script.pass(120);
    assert_eq!(script.run.world.receiver.messages, []);
}

#[test]
fn the_message_of_a_sender_that_dies_is_repeated_with_its_id() {
    let mut script = cluster(3);
    script.create(h(0), service("api", "sim/crash", 1));
    script.wait("a message", 45, |script| !script.run.world.receiver.messages.is_empty());
    let sender = first_sender(&script);
    script.kill_shoal(sender);
    script.start_shoal(sender);
    assert_one_message(&mut script, 90, &["service api"]);
    let received = &script.run.world.receiver.messages;
    assert_eq!(received[0].1.id, received[1].1.id);
}

#[test]
fn both_sides_of_a_partition_report_and_all_their_alerts_are_resolved() {
    let mut script = cluster(5);
    let partition = script.isolate(&[first_sender(&script)]);
    assert_one_message(&mut script, 45, &["is down"]);
    assert_one_message(&mut script, 60, &["has lost contact with 4 of 5 hosts"]);
    script.heal_partition(partition);
    let recoveries = messages(&mut script, 180).concat();
    assert_eq!(recoveries.matches("[resolved] host").count(), 5, "{recoveries}");
}

#[test]
fn failed_jobs_and_backups_are_announced_once_a_silence_has_expired() {
    let mut script = Script::of(71, 1);
    script.run.add_notification_target("ops");
    let silence =
        NotificationChange::Silence { subject: "*".into(), duration: Millis::from_secs(200) };
    script.command(h(0), Command::Notification(silence)).unwrap();
    script.run.add_backup_target();
    script.run.world.backups.failure_rate = 1_000;
    for (name, condition) in [("once", "none"), ("forever", "on-failure")] {
        let mut spec = service(name, "sim/crash", 1);
        spec["Mode"] = json!({ "ReplicatedJob": {} });
        spec["TaskTemplate"]["RestartPolicy"] = json!({ "Condition": condition });
        script.create(h(0), spec);
    }
    assert_eq!(messages(&mut script, 200), NONE);
    assert_one_message(
        &mut script,
        900,
        &["service once", "service forever", "backup of cluster to store"],
    );
}

#[test]
fn a_restored_cluster_sends_nothing_until_its_target_is_resumed() {
    let backup = cluster(3).run.core(h(0)).node().live_records();
    let mut drill = Script::unformed(72, 1, real());
    drill.run.restore(backup).unwrap();
    drill.run.world.receiver.is_enabled = true;
    drill.pass(100);
    assert_eq!(drill.run.world.receiver.messages, []);
    assert!(
        texts(&drill.run.core(h(0)).node().notification_warnings())[0]
            .contains("notify resume ops")
    );
    let resume = NotificationChange::SetPaused { name: "ops".into(), is_paused: false };
    drill.command(h(0), Command::Notification(resume)).unwrap();
    assert_one_message(&mut drill, 100, &["service db"]);
}

#[test]
fn checker_detects_missing_repeated_and_false_notifications() {
    // An odd seed cuts the first sender off, which leaves no second one to repeat a message.
    let schedule = |seed| Schedule::generate(seed, &Profile::only(Workload::Notifications, 3, 10));
    assert_mutants_detected(
        &schedule(1),
        &[(Mutation::LacksFallbackSenders, "no message reports")],
    );
    assert_mutants_detected(
        &schedule(2),
        &[
            (Mutation::HidesServiceOutages, "nobody was told"),
            (Mutation::IgnoresDeliveryLog, "2 messages report"),
            (Mutation::AlertsOnUpdates, "a false alarm"),
        ],
    );
}
