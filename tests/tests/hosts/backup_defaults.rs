//! The default content of a Compose project's backups, and the network isolation of its twin.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::{Testbed, secs, wait_for};

use crate::deploy::run_in_project;

const TIMEOUT: Duration = secs(90);

const PINNED: &str = r#"
name: shop
x-shoal: { pin: h0 }
services:
  db:
    image: shoal/busybox:1
    command: sleep 1d
    stop_signal: SIGKILL
    volumes: ["rows:/rows", "slot:/slot", "./uploads:/uploads", "DIR/media:/media", "DIR/app.sock:/app.sock"]
    deploy: { update_config: { monitor: 1s }, labels: { team: shop } }
  report:
    image: shoal/busybox:1
    command: "true"
    volumes: ["rows:/rows", "reports:/reports"]
    deploy: { mode: replicated-job, labels: { shoal.schedule: "0 0 29 2 *" } }
volumes: { rows: {}, reports: {}, slot: { name: "shop_slot-{{.Task.Slot}}" } }
"#;

const WITH_WORKER: &str = r#"
name: shop
services:
  web:
    image: shoal/busybox:1
    command: sh -c 'echo shop >/www/index.html; exec httpd -f -p 80 -h /www'
    stop_signal: SIGKILL
    ports: ["${PORT:-8080}:80"]
    deploy: { update_config: { monitor: 1s }, placement: { constraints: [node.hostname==h1] } }
  worker:
    image: shoal/busybox:1
    command: sh -c 'echo started >>/queue/starts; exec sleep 1d'
    stop_signal: SIGKILL
    dns: [RESOLVER]
    volumes: ["queue:/queue"]
    deploy: { update_config: { monitor: 1s }, placement: { constraints: [node.hostname==h0] } }
  agent:
    image: shoal/busybox:1
    command: httpd -f -p ${AGENT_PORT:-8099} -h /etc
    stop_signal: SIGKILL
    network_mode: host
    deploy: { mode: global, update_config: { monitor: 1s } }
volumes: { queue: {} }
"#;

fn create_project(bed: &Testbed, compose: &str) -> Result<()> {
    for name in ["shop/uploads", "media", "target"] {
        fs::create_dir_all(bed.directory().join(name))?;
    }
    fs::write(bed.directory().join("app.sock"), "")?;
    let compose = compose.replace("DIR", &bed.directory().to_string_lossy());
    Ok(fs::write(bed.directory().join("shop/compose.yaml"), compose)?)
}

#[test]
fn a_pinned_project_is_backed_up_without_labels_and_missing_data_fails_every_check() -> Result<()> {
    let bed = Testbed::cluster(1)?;
    create_project(&bed, PINNED)?;
    let run =
        |script: &str, code, text: &str| run_in_project(&bed, bed.host(0), script, code, text);
    let write = |word: &str| {
        let script = format!("for d in rows slot uploads; do echo {word} >/$d/file; done");
        run(&format!("shoal exec db sh -c '{script}'"), 0, "")
    };
    let dir = bed.directory().display();
    run("shoal deploy -y", 0, "")?;
    write("tea")?;
    run(&format!("shoal backup target add nas {dir}/target"), 0, "")?;
    for check in ["backup run", "backup run --stack shop", "backup verify", "status --check"] {
        let missing = format!("no backup has {dir}/media, because");
        run(&format!("! shoal {check}"), 0, &missing)?;
    }
    run("shoal backup fetch shop_rows | tar -xO", 0, "tea")?;
    run(
        "sed -i 's|team: shop|shoal.backup.exclude: /media|' compose.yaml && shoal deploy -y",
        0,
        "",
    )?;
    run("shoal backup run && shoal backup verify", 0, "intact")?;

    write("coffee")?;
    run("shoal restore --stack shop --as old -y", 0, "")?;
    run("shoal exec old_db cat /rows/file /slot/file /uploads/file | xargs", 0, "tea tea tea")?;
    for restore in ["volume restore shop_slot-1 --stop", "restore --stack shop -y"] {
        write("coffee")?;
        run(&format!("shoal {restore}"), 0, "")?;
        run("shoal exec db cat /rows/file /slot/file | xargs", 0, "tea tea")?;
    }
    run(
        "shoal backup run >../series && grep -q pinned/shop_ ../series && ! grep volume/ ../series",
        0,
        "",
    )?;
    run("! shoal status | grep 'no standby copy, because'", 0, "")?;

    for download in ["volume export", "backup fetch"] {
        run(
            &format!(
                "shoal {download} shop_rows -o ../rows.tar && shoal volume import copy ../rows.tar"
            ),
            0,
            "",
        )?;
        run("sed -i s/tea/tee/ ../rows.tar && shoal volume import copy ../rows.tar", 1, "digest")?;
        run("shoal volume export copy | tar -xO", 0, "tea")?;
    }
    bed.done()
}

#[test]
fn a_twin_reaches_only_itself_until_it_is_deployed() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    create_project(&bed, &WITH_WORKER.replace("RESOLVER", bed.host(1).address()))?;
    let run =
        |script: &str, code, text: &str| run_in_project(&bed, bed.host(0), script, code, text);
    let fetch =
        |service: &str, url: &str| format!("shoal exec {service} timeout 2 wget -qO- {url}");
    let wait_reached = |service: &str, url: &str| {
        wait_for(&format!("{service} to reach {url}"), TIMEOUT, || run(&fetch(service, url), 0, ""))
    };
    run("shoal deploy -y", 0, "")?;
    let target = bed.directory().join("target");
    run(&format!("shoal backup target add nas {} && shoal backup run", target.display()), 0, "")?;

    run("shoal restore --stack shop --as old --hold", 0, "held")?;
    run("shoal service resume old_web", 0, "")?;
    bed.wait_running("old_web", 1, TIMEOUT)?;
    bed.wait_running("old_worker", 0, TIMEOUT)?;
    bed.wait_running("old_agent", 0, TIMEOUT)?;
    run("shoal volume export old_queue | tar -xO | grep -c started", 0, "1\n")?;
    run("shoal service resume old_worker", 0, "")?;
    wait_reached("old_worker", "web")?;

    // A container's name servers are the addresses of its own host and of another one on its network.
    let list = "docker inspect -f '{{range .HostConfig.Dns}}{{.}} {{end}}'";
    let container = bed.running("old_worker").ids().pop_first().unwrap_or_default();
    let engine = bed.host(0).engine().url();
    run(&format!("DOCKER_HOST={engine} {list} {container} >../gateways"), 0, "")?;
    let gateways = fs::read_to_string(bed.directory().join("gateways"))?;
    let hosts = [bed.host(0).address(), bed.host(1).address()];
    let urls = |address: &str| [format!("{address}:8080"), format!("{address}:8099/passwd")];
    for url in hosts.into_iter().flat_map(urls) {
        wait_reached("shop_worker", &url)?;
    }
    ensure!(!gateways.trim().is_empty(), "the twin has no name server");
    for url in gateways.split_whitespace().chain(hosts).flat_map(urls) {
        run(&format!("! {}", fetch("old_worker", &url)), 0, "")?;
    }
    run("shoal exec old_worker nslookup -type=a mail.example; true", 0, "NXDOMAIN")?;

    run("shoal restore --stack shop --as old --hold -y", 0, "held")?;
    bed.wait_running("old_worker", 0, TIMEOUT)?;
    run("PORT=8081 AGENT_PORT=8098 shoal deploy -y -p old", 0, "is no longer isolated")?;
    wait_reached("old_worker", "web")?;
    wait_reached("old_worker", &format!("{}:8080", hosts[0]))?;
    run("shoal exec old_worker grep -c started /queue/starts", 0, "2\n")?;
    run("shoal down -y -p old --volumes && ! shoal network ls | grep old_", 0, "")?;
    bed.done()
}
