//! The watch of a deploy: the new version serves at once, and the old task serves again if that version fails within seconds.
#![expect(clippy::print_stdout, reason = "progress of a long test")]

use std::fs;

use anyhow::{Result, ensure};
use tests::Testbed;

use crate::deploy::run_in_project;

/// The service responds with its version, and works until the file `ok` is removed.
const COMPOSE: &str = r#"
services:
  web:
    image: shoal/busybox:1
    init: true
    command: sh -c 'mkdir -p /www; cd /www; echo version $$VERSION >index.html; touch ok; exec httpd -f'
    environment: [VERSION]
    ports: ["8080:80"]
    deploy: { update_config: { monitor: MONITOR } }
"#;
const CHECKS: [&str; 2] =
    ["healthcheck: { test: ls /www/ok }", r#"labels: { shoal.probe.ready: "http://:80/ok" }"#];

/// A script that waits until ten requests in a row get this version.
fn await_version(version: u32) -> String {
    let ten = "for i in $(seq 10); do curl -sm1 127.0.0.1:8080; done";
    format!(
        "timeout 60 sh -c 'until [ $({ten} | grep -c \"version {version}\") = 10 ]; do sleep 0.1; done'"
    )
}

#[test]
fn the_old_task_serves_again_if_the_new_version_fails_within_the_watch() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    fs::create_dir(bed.directory().join("shop"))?;
    let run = |script: &str, code, text| run_in_project(&bed, bed.host(0), script, code, text);
    for check in CHECKS {
        println!("{check}");
        let write = |monitor| {
            let file = COMPOSE.replace("MONITOR", monitor);
            fs::write(bed.directory().join("shop/compose.yaml"), format!("{file}    {check}\n"))
        };
        write("1s")?;
        run("VERSION=1 shoal deploy -y", 0, "")?;
        let old = bed.running("shop_web").ids();

        write("10m")?;
        let script = format!(
            "VERSION=2 shoal deploy -y & {} && shoal exec shop_web rm /www/ok; wait $!",
            await_version(2)
        );
        run(&script, 3, "it was ready, but then stopped working")?;
        run(&await_version(1), 0, "")?;
        ensure!(bed.running("shop_web").ids().is_superset(&old), "the old task was replaced");

        write("2s")?;
        run(&format!("VERSION=3 shoal deploy -y && {}", await_version(3)), 0, "")?;
        run("shoal down --yes", 0, "")?;
    }
    bed.done()
}
