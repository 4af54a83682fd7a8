use std::collections::BTreeSet;

use serde_json::{Value, json};
use shoal_model::spec::bundle::Exclusion;
use shoal_model::spec::volume_policy::WITH;

use super::LAPTOP;
use crate::bundles::{Amounts, Decision, Host, Move, Obstacle, Situation};
use crate::{Service, Stack, mount_image_volume, translate};

const GIB: u64 = 1 << 30;

/// Each service writes a volume that has its name. `edits` are paths in the project with their values.
fn project(keys: &[&str], edits: &[(&str, Value)]) -> Value {
    let mut project = json!({"name": "shop", "services": {}, "volumes": {}});
    for key in keys {
        project["services"][key] = json!({"image": key, "volumes": [mount(key)]});
        project["volumes"][key] = json!({});
    }
    for (path, value) in edits {
        *path.split('/').fold(&mut project, |parent, key| &mut parent[key]) = value.clone();
    }
    project
}

fn mount(source: &str) -> Value {
    json!({"type": "volume", "source": source, "target": format!("/{source}")})
}

fn constrained(constraint: &str) -> Value {
    json!({"placement": {"constraints": [constraint]}})
}

fn reserving(gibibytes: u64) -> Value {
    json!({"resources": {"reservations": {"memory": (gibibytes * GIB).to_string()}}})
}

fn labelled(label: &str, value: &str) -> Value {
    json!({"labels": {label: value}})
}

/// Its hosts have 8 GiB and one GPU each, and know only the constraint `node.hostname in (...)`.
struct Cluster {
    hosts: &'static [&'static str],
    unavailable: &'static [&'static str],
    situation: Situation,
}

impl Cluster {
    fn of(hosts: &'static [&'static str]) -> Self {
        Self { hosts, unavailable: &[], situation: Situation::default() }
    }

    fn of_three() -> Self {
        Self::of(&["h1", "h2", "h3"])
    }

    /// As `docker stack deploy` or an earlier release leaves it. `hosts` has the host of each service.
    fn with_separate(keys: &[&str], hosts: &[&str]) -> Self {
        let mut cluster = Self::of_three();
        cluster.store(&translate(&project(keys, &[]), &LAPTOP).unwrap());
        for (key, host) in keys.iter().zip(hosts) {
            cluster.put_data(key, host);
        }
        cluster
    }

    fn put_data(&mut self, volume: &str, host: &str) {
        self.situation.data_hosts.insert(format!("shop_{volume}"), [host.to_owned()].into());
    }

    fn store(&mut self, stack: &Stack) {
        for Service { name, spec, .. } in &stack.services {
            if self.situation.stored.insert(name.clone(), spec.clone()).is_none() {
                self.situation.by_age.push(name.clone());
            }
        }
    }

    fn describe(&self, host: &str, stack: &Stack) -> Host {
        let mut specs = self.situation.stored.clone();
        specs.extend(stack.services.iter().map(|one| (one.name.clone(), one.spec.clone())));
        specs.retain(|_, spec| {
            let constraint = spec["TaskTemplate"]["Placement"]["Constraints"][0].as_str();
            constraint.is_none_or(|text| !text.contains(" in ") || text.contains(host))
        });
        let suitable = BTreeSet::from_iter(specs.into_keys());
        let generic = [("gpu".to_owned(), 1)].into();
        Host {
            name: host.to_owned(),
            is_available: !self.unavailable.contains(&host),
            admitted: suitable.clone(),
            suitable,
            free: Amounts { cpu_milli: 4_000, memory_bytes: 8 * GIB, generic },
        }
    }

    fn deploy_stack(&mut self, mut stack: Stack) -> Decision {
        let hosts = self.hosts.iter().map(|host| self.describe(host, &stack));
        self.situation.hosts = Some(hosts.collect());
        let decision = stack.decide_bundle(&self.situation);
        stack.apply_bundle(&decision);
        self.store(&stack);
        decision
    }

    /// Also checks that the same deploy would then change nothing.
    fn deploy(&mut self, project: &Value) -> Decision {
        let stack = translate(project, &LAPTOP).unwrap();
        let decision = self.deploy_stack(stack.clone());
        let stored = self.situation.stored.clone();
        let again = self.deploy_stack(stack);
        assert!(self.situation.stored == stored && !again.joins, "{project}: {again:?}");
        decision
    }

    fn deploy_only(&mut self, key: &str, project: &Value) -> Decision {
        let mut stack = translate(project, &LAPTOP).unwrap();
        stack.select(&[key.to_owned()], false).unwrap();
        self.deploy_stack(stack)
    }

    /// The stored labels, as in `db=shop web=`.
    fn labels(&self) -> String {
        let labels = self.situation.stored.iter().filter_map(|(name, spec)| {
            Some(format!("{}={}", name.trim_start_matches("shop_"), spec["Labels"][WITH].as_str()?))
        });
        Vec::from_iter(labels).join(" ")
    }
}

fn obstacle_of(decision: &Decision, key: &str) -> Option<Obstacle> {
    let obstacles = &decision.separation.as_ref()?.obstacles;
    obstacles.iter().find(|(name, _)| name == key).map(|(_, obstacle)| obstacle.clone())
}

fn offer_of(decision: &Decision) -> String {
    decision.separation.as_ref().map(|apart| apart.offer.join(" ")).unwrap_or_default()
}

#[test]
fn the_writers_of_a_new_stack_are_one_bundle() {
    let reader = json!({"type": "volume", "source": "web", "target": "/web", "read_only": true});
    let job =
        json!({"image": "a", "volumes": [mount("web")], "deploy": {"mode": "replicated-job"}});
    let logs = json!({"image": "a", "volumes": [mount("logs")], "deploy": {"mode": "global"}});
    let cache = json!({"image": "a", "volumes": [mount("cache")]});
    for edits in [
        vec![],
        vec![("services/proxy", json!({"image": "a", "deploy": {"replicas": 3}}))],
        vec![("services/nginx", json!({"image": "a", "volumes": [reader], "scale": 2}))],
        vec![("services/prepare", job)],
        vec![("services/logs", logs), ("volumes/logs", json!({}))],
        vec![("services/cache", cache), ("volumes/cache", labelled("shoal.copies", "0"))],
        vec![("volumes/db", labelled("shoal.copies.size", "2g"))],
        vec![("services/db/deploy", labelled("shoal.copies.failover", "wait"))],
        vec![("services/db/deploy", labelled("shoal.partition", "fenced"))],
        vec![("services/db/deploy", constrained("node.hostname in (h1,h2)"))],
        vec![("services/db/deploy", reserving(5)), ("services/web/deploy", reserving(3))],
        vec![("services/db/deploy", json!({"replicas": 0}))],
    ] {
        for mut cluster in [Cluster::of_three(), Cluster::of(&["h1"])] {
            let decision = cluster.deploy(&project(&["db", "web"], &edits));
            assert_eq!(cluster.labels(), "db=shop web=shop", "{edits:?}");
            assert_eq!(decision.services, ["db", "web"]);
            assert!(decision.joins && decision.moves.is_empty(), "{edits:?}: {decision:?}");
            assert_eq!(decision.separation, None, "{edits:?}");
        }
    }
}

fn with_image_volumes() -> Value {
    let mut project = project(&["db", "web"], &[("services/redis", json!({"image": "redis"}))]);
    mount_image_volume(&mut project, "db", "/data/configdb");
    mount_image_volume(&mut project, "redis", "/data");
    project
}

#[test]
fn a_volume_of_the_image_is_in_the_bundle_until_its_service_has_several_replicas() {
    let (mut project, mut cluster) = (with_image_volumes(), Cluster::of_three());
    assert_eq!(cluster.deploy(&project).separation, None);
    assert_eq!(cluster.labels(), "db=shop redis=shop web=shop");
    project["services"]["redis"]["scale"] = json!(2);
    let obstacle = obstacle_of(&cluster.deploy(&project), "redis");
    assert_eq!(cluster.labels(), "db=shop redis= web=shop");
    assert!(matches!(obstacle, Some(Obstacle::Excluded(Exclusion::VolumePerSlot(_)))));
}

#[test]
fn a_volume_of_the_image_stays_out_beside_older_members_and_then_joins_on_request() {
    let (mut project, mut cluster) = (with_image_volumes(), Cluster::of_three());
    cluster.situation.members_without_image_volumes = vec!["h3".to_owned()];
    let obstacle = obstacle_of(&cluster.deploy(&project), "redis");
    assert_eq!(obstacle, Some(Obstacle::OlderMembers(vec!["h3".to_owned()])));
    let template = cluster.situation.stored["shop_redis"]["TaskTemplate"].clone();

    cluster.situation.members_without_image_volumes.clear();
    assert_eq!(offer_of(&cluster.deploy(&project)), "db redis web");
    assert_eq!(cluster.labels(), "db=shop web=shop");
    project["x-shoal"]["bundle"] = json!(true);
    cluster.deploy(&project);
    assert_eq!(cluster.labels(), "db=shop redis=shop web=shop");
    assert_eq!(cluster.situation.stored["shop_redis"]["TaskTemplate"], template);
}

/// Each keeps `web` apart from `db` and `files`.
fn separations() -> Vec<(Vec<(&'static str, Value)>, Obstacle)> {
    let (web, db) = ("services/web/deploy", "services/db/deploy");
    let port = json!([{"mode": "host", "target": 80, "published": "8080"}]);
    let gpu = json!([{"discrete_resource_spec": {"kind": "gpu", "value": 1}}]);
    let gpu = json!({"resources": {"reservations": {"generic_resources": gpu}}});
    let avoider = json!({"image": "a", "deploy": constrained("service.name != web")});
    let on = |hosts: &str| constrained(&format!("node.hostname in ({hosts})"));
    let pin = Exclusion::Pinned("node.hostname==h1".to_owned());
    let per_slot = Exclusion::VolumePerSlot("web-{{.Task.Slot}}".to_owned());
    vec![
        (vec![(web, labelled(WITH, ""))], Obstacle::OptedOut),
        (vec![(web, labelled(WITH, "other"))], Obstacle::OwnKey),
        (vec![(web, constrained("node.hostname==h1"))], Obstacle::Excluded(pin)),
        (
            vec![(web, json!({"replicas": 2})), ("volumes/web/name", json!("web-{{.Task.Slot}}"))],
            Obstacle::Excluded(per_slot),
        ),
        (
            vec![("services/web/x-shoal/group", json!(true))],
            Obstacle::Excluded(Exclusion::MemberGroup),
        ),
        (
            vec![("volumes/web", json!({"name": "old", "external": true}))],
            Obstacle::ExternalVolume("old".to_owned()),
        ),
        (
            vec![(web, constrained("service.name != proxy"))],
            Obstacle::Affinity("service.name!=proxy".to_owned()),
        ),
        (vec![("services/proxy", avoider)], Obstacle::AvoidedBy("shop_proxy".to_owned())),
        (
            vec![("services/db/ports", port.clone()), ("services/web/ports", port)],
            Obstacle::HostPort(8080),
        ),
        (vec![(web, on("h3"))], Obstacle::Constraints { only: Some("h3".to_owned()) }),
        (vec![(db, on("h1,h2")), (web, on("h3"))], Obstacle::Constraints { only: None }),
        (vec![(db, reserving(5)), (web, reserving(4))], Obstacle::NoRoom("h1".to_owned())),
        (vec![(db, gpu.clone()), (web, gpu)], Obstacle::NoRoom("h1".to_owned())),
    ]
}

#[test]
fn what_keeps_a_service_apart_wins_over_the_default_and_over_the_entry() {
    for (edits, obstacle) in separations() {
        for choice in [Value::Null, json!(true)] {
            let mut project = project(&["db", "files", "web"], &edits);
            project["x-shoal"]["bundle"] = choice;
            let decision = Cluster::of_three().deploy(&project);
            assert_eq!(decision.services, ["db", "files"], "{edits:?}");
            assert_eq!(obstacle_of(&decision, "web").as_ref(), Some(&obstacle), "{edits:?}");
            assert!(!decision.labels.contains_key("shop_web") && offer_of(&decision).is_empty());
        }
    }
}

#[test]
fn a_service_that_no_longer_fits_leaves_its_bundle_with_a_warning() {
    for (edits, obstacle) in separations() {
        let mut cluster = Cluster::of_three();
        cluster.deploy(&project(&["db", "files", "web"], &[]));
        let decision = cluster.deploy(&project(&["db", "files", "web"], &edits));
        let own = if obstacle == Obstacle::OwnKey { "other" } else { "" };
        assert_eq!(cluster.labels(), format!("db=shop files=shop web={own}"), "{edits:?}");
        assert_eq!(obstacle_of(&decision, "web"), Some(obstacle));
    }
}

#[test]
fn the_service_with_the_fewest_hosts_does_not_keep_the_others_apart() {
    let edits = [("services/a/deploy", constrained("node.hostname in (h3)"))];
    assert_eq!(Cluster::of_three().deploy(&project(&["a", "b", "c"], &edits)).services, ["b", "c"]);
}

#[test]
fn services_that_have_only_one_host_in_any_case_are_bundled() {
    let only = constrained("node.hostname in (h3)");
    let edits = [("services/db/deploy", only.clone()), ("services/web/deploy", only)];
    assert!(Cluster::of_three().deploy(&project(&["db", "web"], &edits)).joins);
}

#[test]
fn a_host_that_is_away_matters_only_if_the_bundle_would_have_to_wait() {
    let edits = [
        ("services/db/deploy", constrained("node.hostname in (h1,h2,h3)")),
        ("services/web/deploy", constrained("node.hostname in (h2,h3,h4)")),
    ];
    let cases: [(&[&str], _); 2] = [(&["h2"], None), (&["h2", "h3"], Some(Obstacle::Unavailable))];
    for (unavailable, obstacle) in cases {
        let mut cluster = Cluster { unavailable, ..Cluster::of(&["h1", "h2", "h3", "h4"]) };
        assert_eq!(obstacle_of(&cluster.deploy(&project(&["db", "web"], &edits)), "web"), obstacle);
    }
}

#[test]
fn a_change_of_the_cluster_or_of_an_image_splits_nothing() {
    let edits = [("services/web/deploy", constrained("node.hostname in (h1,h2)"))];
    let mut project = project(&["db", "web"], &edits);
    let mut cluster = Cluster::of_three();
    cluster.deploy(&project);
    cluster.hosts = &["h1", "h3"];
    project["services"]["web"]["image"] = json!("web:2");
    let decision = cluster.deploy(&project);
    assert_eq!(cluster.labels(), "db=shop web=shop");
    assert!(!decision.is_open && decision.separation.is_none(), "{decision:?}");
}

#[test]
fn no_label_is_added_unless_the_cluster_accepts_it() {
    let project = project(&["db", "web"], &[("x-shoal/bundle", json!("true"))]);
    let situation = Situation { was_refused: true, ..Situation::default() };
    let mut cluster = Cluster { situation, ..Cluster::of_three() };
    assert_eq!(obstacle_of(&cluster.deploy(&project), "web"), Some(Obstacle::Refused));
    assert_eq!(cluster.labels(), "");
    let decision = translate(&project, &LAPTOP).unwrap().decide_bundle(&Situation::default());
    assert!(decision.labels.is_empty() && decision.is_open);
    assert_eq!(obstacle_of(&decision, "web"), Some(Obstacle::OlderNode));
}

#[test]
fn a_deployed_stack_joins_and_splits_only_on_request() {
    let with_entry = |choice: Value| project(&["db", "web"], &[("x-shoal/bundle", choice)]);
    let mut cluster = Cluster::with_separate(&["db", "web"], &["h1", "h2"]);
    assert_eq!(offer_of(&cluster.deploy(&with_entry(Value::Null))), "db web");
    assert_eq!(cluster.deploy(&with_entry(json!(false))).separation, None);
    assert_eq!(cluster.labels(), "");

    let moved = Move {
        services: vec!["shop_web".to_owned()],
        volumes: ["shop_web".to_owned()].into(),
        from: ["h2".to_owned()].into(),
        to: Some("h1".to_owned()),
    };
    assert_eq!(cluster.deploy(&with_entry(json!(true))).moves, [moved]);
    assert_eq!(cluster.deploy(&with_entry(Value::Null)).separation, None);
    assert_eq!(cluster.labels(), "db=shop web=shop");

    let split = cluster.deploy(&with_entry(json!(false)));
    assert_eq!(obstacle_of(&split, "web"), Some(Obstacle::OptedOut));
    assert_eq!(offer_of(&cluster.deploy(&with_entry(Value::Null))), "db web");
    assert_eq!(cluster.labels(), "db= web=");
}

#[test]
fn the_data_moves_to_the_oldest_service_if_its_host_suits_all() {
    let entry = ("x-shoal/bundle", json!(true));
    let mut cluster = Cluster::with_separate(&["db", "web"], &["h1", "h2"]);
    cluster.situation.by_age.reverse();
    let moves = cluster.deploy(&project(&["db", "web"], std::slice::from_ref(&entry))).moves;
    assert!(matches!(&moves[..], [one] if one.services == ["shop_db"]), "{moves:?}");

    let edits = [entry, ("services/web/deploy", constrained("node.hostname in (h2,h3)"))];
    let mut cluster = Cluster::with_separate(&["db", "web"], &["h1", "h2"]);
    let moves = cluster.deploy(&project(&["db", "web"], &edits)).moves;
    assert!(moves.len() == 2 && moves.iter().all(|one| one.to.is_none()), "{moves:?}");
}

#[test]
fn the_entry_is_not_offered_if_it_would_join_nothing() {
    let edits = [("services/db/deploy", reserving(5)), ("services/web/deploy", reserving(4))];
    let mut cluster = Cluster::with_separate(&["db", "web"], &["h1", "h2"]);
    let decision = cluster.deploy(&project(&["db", "web"], &edits));
    assert!(offer_of(&decision).is_empty() && obstacle_of(&decision, "web").is_some());
}

#[test]
fn a_later_service_joins_a_bundle_unless_that_would_move_it() {
    let elsewhere = [("services/web/deploy", constrained("node.hostname in (h2,h3)"))];
    for (edits, labels, offer) in
        [(&[][..], "db=shop web=shop", ""), (&elsewhere[..], "db=shop", "db web")]
    {
        let mut cluster = Cluster::of_three();
        let first = cluster.deploy(&project(&["db"], &[]));
        assert!(!first.joins && first.separation.is_none());
        cluster.put_data("db", "h1");
        let decision = cluster.deploy(&project(&["db", "web"], edits));
        assert_eq!((cluster.labels().as_str(), offer_of(&decision).as_str()), (labels, offer));
    }
    let mut cluster = Cluster::with_separate(&["db"], &["h1"]);
    assert_eq!(offer_of(&cluster.deploy(&project(&["db", "web"], &[]))), "db web");
    assert_eq!(cluster.labels(), "web=shop");
}

#[test]
fn services_that_are_deployed_one_by_one_form_the_same_bundle() {
    let (mut cluster, mut project) = (Cluster::of_three(), project(&["db", "web"], &[]));
    cluster.deploy_only("web", &project);
    assert!(cluster.deploy_only("db", &project).joins);
    assert_eq!(cluster.deploy_only("web", &project).separation, None);
    assert_eq!(cluster.labels(), "db=shop web=shop");

    project["x-shoal"]["bundle"] = json!(true);
    let mut cluster = Cluster::with_separate(&["db", "web"], &["h1", "h2"]);
    let first = cluster.deploy_only("web", &project);
    assert_eq!(obstacle_of(&first, "db"), Some(Obstacle::NotDeployed));
    assert_eq!(cluster.deploy_only("db", &project).moves[0].services, ["shop_web"]);
}

#[test]
fn a_stack_that_returns_is_bundled_if_its_volumes_are_on_one_host() {
    for (host, offer) in [("h1", ""), ("h2", "db web")] {
        let mut cluster = Cluster::of_three();
        cluster.put_data("db", "h1");
        cluster.put_data("web", host);
        let decision = cluster.deploy(&project(&["db", "web"], &[]));
        assert_eq!((decision.joins, offer_of(&decision).as_str()), (offer.is_empty(), offer));
        assert!(decision.moves.is_empty());
    }
}

#[test]
fn an_adoption_forms_the_bundle_when_it_removes_its_pins() {
    for edits in [
        vec![],
        vec![("volumes/db", labelled("shoal.copies", "2"))],
        vec![("services/db/deploy", labelled(WITH, "shop"))],
    ] {
        let (mut cluster, project) = (Cluster::of_three(), project(&["db", "web"], &edits));
        let mut held = translate(&project, &LAPTOP).unwrap();
        held.services.iter_mut().for_each(|service| service.hold_on("h2"));
        cluster.deploy_stack(held);
        assert_eq!(cluster.labels(), "");
        assert!(cluster.deploy(&project).moves.is_empty());
        assert_eq!(cluster.labels(), "db=shop web=shop");
    }
}

#[test]
fn the_default_does_not_give_a_database_the_looser_policy_of_another_service() {
    for (label, value) in [
        ("shoal.partition", "available"),
        ("shoal.copies.interval", "1m"),
        ("shoal.copies.max-freeze", "10s"),
    ] {
        let mut project =
            project(&["a", "db", "web"], &[("services/a/deploy", labelled(label, value))]);
        let mut cluster = Cluster::of_three();
        assert_eq!(offer_of(&cluster.deploy(&project)), "a db web");
        assert_eq!(cluster.labels(), "db=shop web=shop");
        project["x-shoal"]["bundle"] = json!(true);
        assert_eq!(cluster.deploy(&project).services, ["a", "db", "web"]);
    }
}

#[test]
fn services_that_share_a_volume_opt_out_together() {
    let worker = json!({"image": "a", "volumes": [mount("web")], "deploy": labelled(WITH, "")});
    let mut cluster = Cluster::of_three();
    cluster.deploy(&project(&["db", "web"], &[]));
    cluster.deploy(&project(&["db", "web"], &[("services/worker", worker)]));
    assert_eq!(cluster.labels(), "db=shop web= worker=");
}

#[test]
fn a_bundle_keeps_a_key_that_the_file_has_chosen() {
    let own = labelled(WITH, "main");
    let edits = [("services/db/deploy", own.clone()), ("services/web/deploy", own)];
    let mut cluster = Cluster::with_separate(&["db", "web"], &["h1", "h2"]);
    assert_eq!(cluster.deploy(&project(&["db", "web"], &edits)).moves.len(), 1);
    cluster.deploy(&project(&["db", "files", "web"], &[]));
    assert_eq!(cluster.labels(), "db=main files=main web=main");
}

#[test]
fn a_rollback_begins_no_bundle_and_keeps_one() {
    let (mut cluster, project) = (Cluster::of_three(), project(&["db", "web"], &[]));
    cluster.situation.is_rollback = true;
    assert_eq!(offer_of(&cluster.deploy(&project)), "");
    assert_eq!(cluster.labels(), "");

    let mut cluster = Cluster::of_three();
    cluster.deploy_only("db", &project);
    cluster.situation.is_rollback = true;
    cluster.deploy(&project);
    assert_eq!(cluster.labels(), "db=shop web=shop");
}

#[test]
fn a_service_that_the_backups_of_its_bundle_leave_out_is_named() {
    let edits = [("services/web/deploy", labelled("shoal.backup", "none"))];
    assert_eq!(
        Cluster::of_three().deploy(&project(&["db", "web"], &edits)).without_backups,
        ["web"]
    );
}

#[test]
fn a_mistyped_entry_is_refused() {
    let refusals = translate(&project(&["db"], &[("x-shoal/bundle", json!("no"))]), &LAPTOP);
    assert_eq!(refusals.unwrap_err(), ["x-shoal.bundle: expected true or false"]);
}
