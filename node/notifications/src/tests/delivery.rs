use membership::time::{Millis, Wall};
use shoal_model::access::namespace::Namespace;
use shoal_model::io::notifications::AlertKind::{
    Address, CrashLoop, DataLoss, Deploy, DeployFailed, Disk, Host, Job, ServiceDown,
    UnprotectedImage,
};
use shoal_model::io::notifications::{Alert, DeliveryLog, NotificationTarget, Silence, Urgency};

use super::{Cluster, alert};

const NONE: [&str; 0] = [];

fn with_outage(members: usize) -> Cluster {
    let mut cluster = Cluster::new(members);
    cluster.view.alerts = vec![alert(ServiceDown, "web")];
    cluster
}

#[test]
fn an_incident_causes_one_message_and_one_on_recovery_even_across_restarts() {
    let mut cluster = with_outage(5);
    assert_eq!(cluster.pass(15), NONE);
    cluster.view.alerts.extend([alert(DataLoss, "data"), alert(Host, "h2")]);
    assert_eq!(cluster.pass(20), ["0: firing data, firing h2, firing web"]);
    assert_eq!(cluster.received[0].title(), "Problem: lost writes in volume data, and 2 more");
    cluster.notifiers.fill_with(Default::default);
    assert_eq!(cluster.pass(600), NONE);
    cluster.view.alerts.clear();
    assert_eq!(cluster.pass(600), ["0: resolved h2, resolved web"]);
    assert_eq!(cluster.writes, 2);
}

#[test]
fn short_and_planned_outages_wait_and_a_minority_says_so() {
    for (urgency, alive, secs) in [
        (Urgency::Failure, 3, 30),
        (Urgency::Failure, 1, 60),
        (Urgency::Transient, 3, 75),
        (Urgency::Planned, 3, 600),
    ] {
        let mut cluster = Cluster::new(3);
        cluster.view.quorum.0 = alive;
        for _ in 0..2 {
            cluster.view.alerts.clear();
            assert_eq!(cluster.pass(40), NONE);
            cluster.view.alerts = vec![Alert { urgency, ..alert(ServiceDown, "web") }];
            assert_eq!(cluster.pass(secs - 2), NONE);
        }
        assert_eq!(cluster.pass(6), ["0: firing web"]);
        let footer = cluster.received[0].footer();
        assert_eq!(footer[0].starts_with("0 has lost contact with 2 of 3 hosts"), alive == 1);
    }
}

#[test]
fn a_host_that_rejoins_announces_only_what_outlasts_its_return() {
    for (lasts, expected) in [(4, &[][..]), (20, &["0: firing h2"])] {
        let mut cluster = Cluster::new(1);
        cluster.view.quorum = (1, 3);
        cluster.view.alerts = vec![alert(Host, "h2")];
        assert_eq!(cluster.pass(45), NONE);
        cluster.view.quorum = (2, 3);
        assert_eq!(cluster.pass(lasts), expected);
        cluster.view.alerts.clear();
        assert_eq!(cluster.pass(20), NONE);
    }
}

#[test]
fn a_recovery_takes_no_young_problem_along() {
    let mut cluster = with_outage(1);
    cluster.pass(60);
    cluster.view.alerts.clear();
    cluster.pass(15);
    cluster.view.alerts = vec![Alert { urgency: Urgency::Transient, ..alert(ServiceDown, "db") }];
    assert_eq!(cluster.pass(30), ["0: resolved web"]);
}

#[test]
fn a_drain_does_not_join_the_message_of_a_failure() {
    let mut cluster = with_outage(1);
    cluster.view.alerts.push(Alert { urgency: Urgency::Interruption, ..alert(ServiceDown, "db") });
    assert_eq!(cluster.pass(70), ["0: firing web"]);
    assert_eq!(cluster.pass(10), ["0: firing db, ongoing web"]);
}

#[test]
fn a_title_does_not_count_recoveries_as_problems() {
    let mut cluster = with_outage(1);
    cluster.pass(60);
    cluster.view.alerts.push(alert(ServiceDown, "db"));
    cluster.pass(10);
    cluster.view.alerts.remove(0);
    assert_eq!(cluster.pass(60), ["0: firing db, resolved web"]);
    assert_eq!(cluster.received[1].title(), "Problem: service db down");
}

#[test]
fn lost_writes_are_repeated_only_when_a_host_returns() {
    let mut cluster = with_outage(1);
    cluster.view.alerts.extend([alert(Host, "h2"), alert(DataLoss, "data")]);
    cluster.pass(60);
    cluster.view.alerts.remove(0);
    assert_eq!(cluster.pass(60), ["0: resolved web, ongoing h2"]);
    cluster.view.alerts.remove(0);
    assert_eq!(cluster.pass(60), ["0: resolved h2, ongoing data"]);
}

#[test]
fn an_outage_that_changes_its_kind_is_announced_in_time() {
    let mut cluster = with_outage(3);
    cluster.pass(20);
    cluster.view.alerts = vec![alert(CrashLoop, "web")];
    assert_eq!(cluster.pass(15), ["0: firing web"]);
}

#[test]
fn any_member_that_reaches_the_target_takes_over() {
    let mut cluster = with_outage(5);
    cluster.offline.extend(0..4);
    assert_eq!(cluster.pass(100), ["4: firing web"]);
    assert_eq!(cluster.pass(600), NONE);
    assert_eq!(cluster.log().failure, None);
}

#[test]
fn a_later_sender_announces_surveyed_alerts_and_resolves_them_only_with_a_report() {
    let mut cluster = Cluster::new(5);
    cluster.offline.extend(0..3);
    let key = alert(UnprotectedImage, "web").key.with_instance("h2");
    cluster.survey.alerts = vec![Alert::new(key, Urgency::Transient, "no image")];
    assert_eq!(cluster.pass(1_500), ["3: firing web"]);
    cluster.survey.alerts.clear();
    cluster.survey.missing.insert("h2".into());
    assert_eq!(cluster.pass(300), NONE);
    cluster.survey.missing.clear();
    assert_eq!(cluster.pass(600), ["3: resolved web"]);
}

#[test]
fn a_host_that_was_cut_off_backs_off_and_reports_nothing_afterwards() {
    let mut cluster = with_outage(1);
    (cluster.view.quorum, cluster.offline) = ((1, 3), [0].into());
    cluster.pass(600);
    assert!((3..10).contains(&cluster.requests) && cluster.writes == 0);
    (cluster.view.quorum, cluster.offline, cluster.view.alerts) = ((3, 3), [].into(), Vec::new());
    assert_eq!(cluster.pass(600), NONE);
}

#[test]
fn an_unlogged_message_is_repeated_once_with_its_id_and_a_new_incident_has_another() {
    let mut cluster = with_outage(3);
    cluster.read_only.insert(0);
    assert_eq!(cluster.pass(600), ["0: firing web", "1: firing web"]);
    cluster.read_only.clear();
    let alerts = std::mem::take(&mut cluster.view.alerts);
    cluster.pass(60);
    cluster.view.alerts = alerts;
    cluster.pass(60);
    let ids = Vec::from_iter(cluster.received.iter().map(|message| &message.id));
    assert!(ids[0] == ids[1] && ids[0] != ids[3], "{ids:?}");
}

#[test]
fn a_target_that_was_down_gets_the_current_state_and_what_it_missed() {
    let mut cluster = with_outage(3);
    cluster.offline.extend(0..3);
    cluster.pass(600);
    cluster.view.alerts = vec![alert(ServiceDown, "db")];
    cluster.pass(3_000);
    assert!(cluster.log().failure.is_some() && cluster.writes == 1);
    assert!(cluster.requests < 60, "{}", cluster.requests);
    cluster.offline.clear();
    let messages = cluster.pass(900);
    assert!(
        matches!(&messages[..], [only] if only.ends_with("firing db, missed web")),
        "{messages:?}"
    );
    assert_eq!(cluster.log().failure, None);
}

#[test]
fn all_members_respect_retry_after() {
    let mut cluster = with_outage(3);
    (cluster.offline, cluster.retry_after) = ([0].into(), Millis::from_secs(400));
    cluster.pass(40);
    cluster.offline.clear();
    assert_eq!(cluster.pass(385), NONE);
    assert_eq!(cluster.pass(100), ["0: firing web"]);
}

#[test]
fn a_flapping_alert_is_summarised_hourly() {
    let (mut cluster, mut messages) = (Cluster::new(3), Vec::new());
    for _ in 0..45 {
        cluster.view.alerts = vec![alert(ServiceDown, "web")];
        messages.extend(cluster.pass(60));
        cluster.view.alerts.clear();
        messages.extend(cluster.pass(60));
    }
    assert_eq!(messages[4..], ["0: flapping web"; 2]);
    assert_eq!(cluster.pass(1_900), ["0: resolved web"]);
}

#[test]
fn a_silence_postpones_an_alert_and_neither_fakes_nor_hides_a_recovery() {
    let mut cluster = with_outage(3);
    let silence = |subject: &str| vec![Silence { v: 1, subject: subject.into(), until: Wall(0) }];
    cluster.view.alerts.push(alert(ServiceDown, "web2"));
    cluster.view.silences = silence("web");
    assert_eq!(cluster.pass(300), ["0: firing web2"]);
    cluster.view.silences.clear();
    assert_eq!(cluster.pass(300), ["0: firing web, ongoing web2"]);
    cluster.view.silences = silence(Silence::EVERYTHING);
    assert_eq!(cluster.pass(300), NONE);
    cluster.view.alerts = vec![alert(Host, "h1")];
    assert_eq!(cluster.pass(300), ["0: resolved web, resolved web2"]);
}

#[test]
fn the_target_of_a_namespace_hears_only_of_its_objects() {
    let mut cluster = Cluster::new(1);
    cluster.view.namespaces =
        [Namespace { name: "shop".into(), ..Namespace::default() }].into_iter().collect();
    cluster.view.targets[0].0.settings.namespace = Some("shop".into());
    cluster.view.alerts =
        ["shop_web", "shop.canary", "shopping"].map(|name| alert(ServiceDown, name)).into();
    cluster.view.alerts.push(alert(Host, "shop-1"));
    assert_eq!(cluster.pass(100), ["0: firing shop.canary, firing shop_web"]);
}

#[test]
fn missing_information_is_no_recovery() {
    let mut cluster = Cluster::new(5);
    cluster.survey.alerts = vec![alert(Disk, "h1")];
    cluster.pass(60);
    cluster.view.alerts = vec![alert(Job, "dump")];
    assert_eq!(cluster.pass(300), ["0: firing dump, ongoing h1"]);
    cluster.view.undecided.extend(cluster.view.alerts.drain(..).map(|alert| alert.key));
    cluster.survey.missing.extend(cluster.survey.alerts.drain(..).map(|alert| alert.key.subject));
    assert_eq!(cluster.pass(300), NONE);
    cluster.survey.missing.clear();
    assert_eq!(cluster.pass(300), ["0: resolved h1"]);
}

#[test]
fn alerts_of_both_sides_of_a_partition_are_resolved() {
    let (mut cluster, mut other) = (with_outage(2), Cluster::new(1));
    other.view.alerts = vec![alert(ServiceDown, "db")];
    cluster.pass(60);
    other.pass(60);
    *cluster.log() = other.log().clone();
    cluster.view.alerts.clear();
    assert_eq!(cluster.pass(300), ["0: resolved db, resolved web"]);
}

#[test]
fn the_log_is_bounded_and_an_outdated_one_revives_nothing() {
    let mut cluster = Cluster::new(1);
    cluster.view.alerts = (0..1_600).map(|index| alert(ServiceDown, &index.to_string())).collect();
    assert_eq!(cluster.pass(60).len(), 1);
    let mut outdated = cluster.log().clone();
    assert_eq!(outdated.entries.len(), 1_500);
    cluster.view.alerts.clear();
    assert_eq!(cluster.pass(60).len(), 1);
    cluster.log().merge(&outdated);
    outdated.merge(cluster.log());
    assert!(outdated.entries.is_empty() && outdated == *cluster.log());
}

#[test]
fn the_formats_of_the_records_are_stable() {
    let text = r#"{"v":1,"id":7,"settings":{"name":"ops","format":"ntfy","namespace":"shop","heartbeat_secs":null},"origin":"https://a.test","url":[1],"is_paused":false}"#;
    let target: NotificationTarget = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&target).unwrap(), text);
    let silence = Silence { v: 1, subject: "web".into(), until: Wall(5) };
    assert_eq!(serde_json::to_string(&silence).unwrap(), r#"{"v":1,"subject":"web","until":5}"#);
    let text = r#"{"v":1,"sequence":2,"pruned":1,"entries":[{"key":{"kind":"service-down","subject":"web","instance":""},"at":5,"sequence":2,"is_firing":true,"occurrences":1}],"failure":{"at":6,"host":"h1","error":"e","retry_after":0}}"#;
    let log: DeliveryLog = serde_json::from_str(text).unwrap();
    assert_eq!(serde_json::to_string(&log).unwrap(), text);
    assert!(serde_json::from_str::<DeliveryLog>(&text.replace("service-down", "newer")).is_ok());
}

#[test]
fn a_deploy_is_announced_once_and_only_to_a_target_that_had_asked() {
    let event = |secs: u64, kind, stack: &str| {
        (Wall(secs * 1_000), Alert { urgency: Urgency::Immediate, ..alert(kind, stack) })
    };
    let mut cluster = Cluster::new(3);
    cluster.view.deploys = vec![event(0, Deploy, "early")];
    assert_eq!(cluster.pass(60), NONE);
    cluster.view.targets[0].0.deploys_since = Some(Wall(60_000));
    // A problem that is still too young for a message does not join a notice.
    cluster.view.alerts = vec![alert(ServiceDown, "web")];
    assert_eq!(cluster.pass(15), NONE);
    cluster.view.deploys.push(event(75, Deploy, "shop"));
    assert_eq!(cluster.pass(4), ["0: notice shop"]);
    assert_eq!(cluster.received[0].title(), "Notice: shop");
    cluster.view.alerts.clear();
    cluster.notifiers.fill_with(Default::default);
    assert_eq!(cluster.pass(100), NONE);

    let forgotten = std::mem::take(&mut cluster.view.deploys);
    assert_eq!(cluster.pass(100), NONE);
    cluster.view.deploys.push(event(279, DeployFailed, "blog"));
    assert_eq!(cluster.pass(100), ["0: firing blog"]);
    assert_eq!(cluster.log().firing().count(), 1);
    cluster.view.deploys.extend(forgotten);
    assert_eq!(cluster.pass(100), NONE);
}

#[test]
fn a_stored_log_with_recent_kinds_loses_no_recovery() {
    let mut cluster = with_outage(2);
    cluster.view.alerts.push(alert(Address, "192.0.2.7"));
    assert_eq!(cluster.pass(60), ["0: firing 192.0.2.7, firing web"]);
    let mut stored = serde_json::to_value(cluster.log().clone()).unwrap();
    assert_eq!(serde_json::from_value::<DeliveryLog>(stored.clone()).unwrap(), *cluster.log());

    let is_address = |entry: &mut serde_json::Value| entry.to_string().contains("192.0.2.7");
    let entries = stored["entries"].as_array_mut().unwrap();
    let recent_kinds = Vec::from_iter(entries.extract_if(.., is_address));
    assert_eq!(recent_kinds.len(), 1);
    stored["recent_kinds"] = recent_kinds.into();
    *cluster.log() = serde_json::from_value(stored).unwrap();
    assert_eq!(cluster.pass(60), NONE);
    assert_eq!(cluster.log().entries.len(), 2);
    cluster.view.alerts.clear();
    assert_eq!(cluster.pass(60), ["0: resolved 192.0.2.7, resolved web"]);
}

#[test]
fn heartbeats_write_only_when_they_fail_or_recover_and_stop_in_a_minority() {
    let mut cluster = with_outage(5);
    cluster.view.targets[0].0.settings.heartbeat_secs = Some(60);
    assert_eq!(cluster.pass(600), NONE);
    assert_eq!((cluster.requests, cluster.writes), (30, 0));
    cluster.offline.insert(0);
    cluster.pass(600);
    assert!(cluster.log().failure.is_some());
    cluster.offline.clear();
    cluster.pass(70);
    assert!(cluster.log().failure.is_none() && cluster.writes == 2);
    (cluster.view.quorum.0, cluster.requests) = (2, 0);
    cluster.pass(600);
    assert_eq!(cluster.requests, 0);
}
