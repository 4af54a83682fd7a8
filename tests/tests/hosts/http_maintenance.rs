//! The maintenance page of a stack and its request log, on two real hosts.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::load::get;
use tests::{Options, Testbed, require, secs, wait_for, words};

const TIMEOUT: Duration = secs(90);
const SERVER: &str = "mkdir /www; echo open > /www/index.html; exec httpd -f -p 81 -h /www";

#[test]
fn all_hosts_show_the_page_and_log_their_requests() -> Result<()> {
    let flags = vec!["--http=0.0.0.0:8000".into()];
    let mut bed = Testbed::cluster_with(Options { flags, ..Options::hosts(2) })?;
    bed.host(0).docker_by_shoal_with(&words(
        "service create --detach --name shop_web --stop-signal SIGKILL --label com.docker.stack.namespace=shop \
         --label traefik.enable=true --label traefik.http.routers.web.rule=Host(`shop.example`) \
         --label traefik.http.routers.web.observability.accesslogs=true \
         --label traefik.http.services.web.loadbalancer.server.port=81 {} sh -c {}",
        &[BUSYBOX, SERVER],
    ))?;
    wait_for_response(&bed, "200", "open")?;

    bed.host(1).shoal(["maintenance", "on", "-p", "shop", "--message", "Back at noon"])?;
    wait_for_response(&bed, "503", "Back at noon")?;
    let status = bed.host(0).shoal(["status"])?;
    ensure!(status.contains("stack shop shows its maintenance page"), "{status}");
    wait_for("both hosts' requests in the log", TIMEOUT, || {
        let log = bed.host(0).shoal(["logs", "--requests", "-p", "shop"])?;
        let has_lines = bed.hosts().iter().all(|host| {
            let prefix = format!("shop_web@{} | ", host.name());
            ["200", "503"].iter().all(|status| {
                let request = format!(" GET http://shop.example/?key=* {status} ");
                log.lines().any(|line| line.contains(&prefix) && line.contains(&request))
            })
        });
        require(has_lines && !log.contains("hunter2"), log)
    })?;

    bed.host(0).docker_by_shoal([
        "service",
        "update",
        "--detach",
        "--env-add",
        "V=2",
        "shop_web",
    ])?;
    bed.host_mut(1).kill_shoal()?;
    bed.host_mut(1).start_shoal()?;
    wait_for_response(&bed, "503", "Back at noon")?;
    bed.host(0).shoal(["maintenance", "off", "-p", "shop"])?;
    wait_for_response(&bed, "200", "open")?;
    bed.done()
}

#[expect(clippy::print_stderr, reason = "shows the progress of the test")]
fn wait_for_response(bed: &Testbed, expected: &str, text: &str) -> Result<()> {
    let from = bed.host(0).engine_pid()?;
    for host in bed.hosts() {
        let description = format!("{expected} with '{text}' from {}", host.name());
        eprintln!("waiting for {description}");
        let target = SocketAddr::new(host.address().parse()?, 8000);
        wait_for(&description, TIMEOUT, || {
            let (status, body) = get(from, target, "shop.example", "/?key=hunter2")?;
            require(status == expected && body.contains(text), format!("{status} {body}"))
        })?;
    }
    Ok(())
}
