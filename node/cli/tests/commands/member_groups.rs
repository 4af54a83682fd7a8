//! The commands that concern the members of a group.

use membership::time::Millis;

use crate::harness::GAMMA;
use crate::run::{Server, words};

async fn with_group(members: u32) -> Server {
    let server = Server::start().await;
    let mount = "type=volume,source=db-{{.Task.Slot}},target=/data";
    let create = format!(
        "service create --name db --replicas {members} --label shoal.group=true --mount {mount} busybox"
    );
    server.ok(&words(&create)).await;
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drain_without_a_spare_host_names_the_member_that_stays() {
    let server = with_group(3).await;
    let member = server.cluster().replica_on(GAMMA);
    let drained = server.run(&words("node drain gamma")).await;
    let expected = format!("{member} keeps running on the drained host gamma");
    assert!(drained.code == 0 && drained.err.contains(&expected), "{drained:?}");
    assert_eq!(server.cluster().host_of(&member), "gamma");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replacement_needs_a_confirmation_and_a_lost_host() {
    let server = with_group(2).await;
    server.ok(&words("service create --name web busybox")).await;
    let before = server.cluster().host_of("db.1");
    for (arguments, code, reason) in [
        ("db.1", 1, "add --yes"),
        ("-y db.1", 1, "is not down"),
        ("-y db.3", 1, "no member db.3"),
        ("-y web.1", 1, "is not a group"),
        ("-y db", 2, "such as db.2"),
    ] {
        let refused = server.run(&words(&format!("service replace {arguments}"))).await;
        assert!(refused.code == code && refused.err.contains(reason), "{arguments}: {refused:?}");
    }
    assert_eq!(server.cluster().host_of("db.1"), before);

    let forced = server.run(&words("service replace -y --force db.1")).await;
    assert!(forced.code == 0 && forced.err.contains("db.1 starts empty on"), "{forced:?}");
    assert!(!forced.err.contains(&format!("empty on {before}")), "{forced:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_names_the_member_that_it_waits_for_until_that_is_skipped() {
    let server = with_group(3).await;
    let lost = server.cluster().replica_on(GAMMA);
    server.cluster().fail(&[GAMMA]);
    let update = server.run(&words("service update --timeout 3s --env-add A=1 db")).await;
    let remedy = format!("`shoal service skip {lost}`");
    assert!(update.code == 3 && update.err.contains(&remedy), "{update:?}");

    server.ok(&["service", "skip", &lost]).await;
    server.cluster().advance(Millis::from_secs(40));
    server.ok(&words("service scale --timeout 30s db=3")).await;
}
