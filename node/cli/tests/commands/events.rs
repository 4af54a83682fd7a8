//! Events and saved logs on real nodes, which are killed.

use std::fs;

use crate::real_node::{RealNode, wait_for};

#[test]
fn the_evidence_of_a_failed_job_outlasts_its_service_its_host_and_a_restart() {
    let mut first = RealNode::new("first", "");
    let mut second = first.add_member("second");
    let followed = fs::File::create(first.path("followed")).unwrap();
    // It ends with the node.
    let mut follower = first.command("events --follow").stdout(followed).spawn().unwrap();
    fs::write(first.path("job.sh"), "echo bucket is full; exit 7").unwrap();
    let create = "service create --detach --mode replicated-job --restart-condition none --constraint node.hostname==second";
    let job = format!("none /bin/sh {}", first.path("job.sh").display());
    second.refuses(
        &format!("{create} --container-label shoal.logs.keep=7d {job}"),
        "the only value is 0",
    );
    let followed =
        |text: &str| fs::read_to_string(first.path("followed")).unwrap().matches(text).count();
    for (name, flags) in [("private", "--container-label shoal.logs.keep=0"), ("nightly", "")] {
        second.ok(&format!("{create} --name {name} {flags} {job}"));
        wait_for("the failure", || followed(&format!("{name}.0 failed on second")) > 0);
    }
    assert_eq!(followed("private.0 failed"), 1, "no event is printed twice");
    let history = fs::read_dir(first.path("data/history")).unwrap().next().unwrap().unwrap().path();
    wait_for("the copies", || {
        let mut logs = fs::read_dir(history.join("logs")).into_iter().flatten().flatten();
        logs.any(|file| file.path().extension().is_some_and(|end| end != "new"))
            && first.request_locally("GET /shoal/v1/events/local", "").contains("nightly.0 failed")
    });
    first.refuses("service logs --ended private", "no saved log");
    first.refuses("logs --failed misspelt", "no current service has this name");
    first.ok("service rm nightly private");
    second.kill();
    first.kill();
    follower.wait().unwrap();
    first.start("");

    let log = first.run("service logs --failed nightly");
    assert!(log.out == "bucket is full\n" && log.err.contains("non-zero exit (7)"), "{log:?}");
    let events = first.run("events --service nightly");
    for text in [
        "nightly was created from none:latest (by the socket of second)",
        "nightly.0 is starting on second: run 0 of the job",
        "nightly.0 failed on second: task: non-zero exit (7)",
    ] {
        assert_eq!(events.out.matches(text).count(), 1, "{events:?}");
    }
    assert!(events.err.contains("second did not respond"), "{events:?}");
    first.refuses("events --since yesterday", "expected a timestamp");
    first.refuses("events --until 2d", "--until is before --since");
}
