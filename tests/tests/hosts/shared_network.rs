//! A media stack whose downloader has only the network of a VPN client, through `network_mode: service:vpn`.

use std::fs;

use anyhow::{Result, ensure};
use tests::{Host, Testbed, secs, wait_for};

use crate::deploy::run_in_project;

/// The stand-in for the VPN client takes a while to become healthy and to shut down. The file `/gate/open` exists only between those
/// two phases, and the downloader notes whenever it has a route without it.
const COMPOSE: &str = r#"
name: shop
services:
  vpn:
    image: shoal/busybox:1
    command: sh -c 'trap "rm /gate/open; sleep 3; exit" TERM; rm -f /gate/open; sleep 3; touch /gate/open; sleep 1d & wait'
    environment: ["V=${V:-1}"]
    ports: ["8080:8080"]
    volumes: ["./vpn:/config", "gate:/gate"]
    healthcheck: { test: test -e /gate/open, interval: 1s, retries: 10 }
    deploy: { update_config: { monitor: 1s } }
  torrent:
    image: shoal/busybox:1
    network_mode: service:vpn
    depends_on: { vpn: { condition: service_healthy } }
    command:
      - sh
      - -c
      - echo started; httpd -p 8080 -h /config; while :; do [ -e /gate/open ] || ip route | grep . >>/config/leaks; usleep 200000; done
    restart: "no"
    stop_signal: SIGKILL
    volumes: ["./torrent:/config", "gate:/gate"]
  indexer:
    image: shoal/busybox:1
    command: sleep 1d
    stop_signal: SIGKILL
volumes:
  gate: { driver_opts: { type: tmpfs, device: tmpfs } }
"#;
const GET: &str = "timeout 3 wget -qO- http://vpn:8080/queue";

/// Waits until another service and the published port both reach the downloader, in the namespace of the VPN's present task.
fn wait_until_served(bed: &Testbed, host: &Host) -> Result<()> {
    wait_for("the downloader to serve", secs(150), || {
        let namespace = |service| host.shoal(["exec", service, "readlink", "/proc/self/ns/net"]);
        ensure!(namespace("shop_vpn")? == namespace("shop_torrent")?, "the namespaces differ");
        run_in_project(bed, host, &format!("shoal exec shop_indexer {GET}"), 0, "film")?;
        let published = format!("timeout 3 wget -qO- http://{}/queue", host.endpoint(8080));
        run_in_project(bed, host, &format!("shoal exec shop_indexer {published}"), 0, "film")
    })
    .map(drop)
}

#[test]
fn a_downloader_has_only_the_network_of_its_vpn_through_an_adoption_restarts_and_a_crash()
-> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    let directory = bed.directory().join("shop");
    fs::create_dir_all(directory.join("torrent"))?;
    fs::create_dir(directory.join("vpn"))?;
    fs::write(directory.join("torrent/queue"), "film")?;
    fs::write(directory.join("compose.yaml"), COMPOSE)?;
    let host = bed.host(0);
    let run = |script: &str, text| run_in_project(&bed, host, script, 0, text);
    run(&format!("export DOCKER_HOST={}; compose up -d --wait", host.engine().url()), "")?;

    run("shoal deploy -y --adopt --timeout 120s", "has only the network of vpn")?;
    wait_until_served(&bed, host)?;
    run("shoal logs torrent", "started")?;
    run("shoal run torrent wget -qO- http://127.0.0.1:8080/queue", "film")?;

    run("V=2 shoal deploy -y", "")?;
    wait_until_served(&bed, host)?;
    run("shoal service scale shop_vpn=0", "")?;
    wait_for("the downloader to wait", secs(60), || {
        run("! shoal exec torrent true && shoal ps shop_torrent", "shop_vpn")
    })?;
    run("shoal service scale shop_vpn=1", "")?;
    wait_until_served(&bed, host)?;
    run("shoal exec torrent sh -c 'echo leaks: $(cat /config/leaks).'", "leaks: .")?;

    let vpn = host.docker(["ps", "-q", "--filter", "name=shop_vpn"])?;
    host.docker(["restart", "-t", "0", vpn.trim()])?;
    wait_until_served(&bed, host)?;

    bed.wait_copied("shop_dir-torrent", 1, secs(120))?;
    bed.crash(0)?;
    let host = bed.host(1);
    wait_until_served(&bed, host)?;

    bed.restart(0)?;
    bed.wait_members(&[0, 1, 2], secs(120))?;
    let host = bed.host(0);
    run_in_project(&bed, host, "shoal down -y --to-compose", 0, "")?;
    let back = format!("compose up -d --wait && compose exec -T indexer {GET}");
    let back = format!("export DOCKER_HOST={}; {back}", host.engine().url());
    run_in_project(&bed, host, &back, 0, "film")?;
    bed.done()
}
