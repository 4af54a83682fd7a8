//! A host that joins serves the ports of a Compose project only on loopback, until a plan has listed them for it.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::{Families, Host, Options, Testbed, secs, wait_for};

use crate::deploy::run_in_project;

const TIMEOUT: Duration = secs(120);
const PORTS: [u16; 2] = [8080, 8081];
const COMPOSE: &str = r#"
services:
  web:
    image: shoal/busybox:1
    command: sh -c 'hostname >/www/index.html; exec httpd -f -h /www'
    stop_signal: SIGKILL
    ports: ["8080:80", { mode: host, published: "8081", target: 80 }]
    deploy: { mode: global }
"#;

fn fetch(from: &Host, address: &str, port: u16) -> Result<String> {
    from.tool(&["curl", "-gfsS", "--noproxy", "*", "-m", "2", &format!("http://{address}:{port}/")])
}

fn wait_open(from: &Host, address: &str) -> Result<()> {
    PORTS.into_iter().try_for_each(|port| {
        let what = format!("{address}:{port} to be open for {}", from.name());
        wait_for(&what, TIMEOUT, || fetch(from, address, port)).map(drop)
    })
}

fn addresses_of(bed: &Testbed, host: usize) -> Result<[String; 2]> {
    Ok([bed.host(host).address().to_owned(), format!("[{}]", bed.ipv6_address(host)?)])
}

fn expect_only_on_loopback(bed: &Testbed) -> Result<()> {
    wait_open(bed.host(1), "127.0.0.1")?;
    for address in addresses_of(bed, 1)? {
        for port in PORTS {
            ensure!(fetch(bed.host(0), &address, port).is_err(), "{address}:{port} is open");
        }
    }
    Ok(())
}

#[test]
fn a_new_host_opens_the_ports_of_a_project_only_after_a_deploy() -> Result<()> {
    let mut bed = Testbed::with(Options { families: Families::Both, ..Options::hosts(2) })?;
    fs::create_dir(bed.directory().join("shop"))?;
    fs::write(bed.directory().join("shop/compose.yaml"), COMPOSE)?;
    bed.shoal_up(1)?;
    run_in_project(&bed, bed.host(0), "shoal deploy -y", 0, "deployed stack shop")?;
    for address in addresses_of(&bed, 0)? {
        wait_open(bed.host(1), &address)?;
    }

    let (member, token) = (bed.host(0).endpoint(tests::shoal::PORT), bed.host(0).shoal(["token"])?);
    bed.host_mut(1).shoal_settings().join(&member, token.trim());
    bed.host_mut(1).start_shoal()?;
    bed.wait_running("shop_web", 2, TIMEOUT)?;
    let tasks = bed.running("shop_web").ids();
    expect_only_on_loopback(&bed)?;
    bed.wait_output(0, &["status"], "only on loopback on h1", TIMEOUT)?;
    let replica = fetch(bed.host(1), "127.0.0.1", 8081)?;
    wait_for("the first host to forward to the new one", TIMEOUT, || {
        tests::require(fetch(bed.host(1), bed.host(0).address(), 8080)? == replica, "it is local")
    })?;

    let listed = "+ open ports on h1: 8080/tcp of shop_web, 8081/tcp of shop_web";
    run_in_project(&bed, bed.host(0), "shoal deploy </dev/null", 1, listed)?;
    bed.host_mut(1).stop_shoal()?;
    bed.host_mut(1).start_shoal()?;
    expect_only_on_loopback(&bed)?;

    run_in_project(&bed, bed.host(0), "shoal deploy -y", 0, listed)?;
    for address in addresses_of(&bed, 1)? {
        wait_open(bed.host(0), &address)?;
    }
    ensure!(bed.running("shop_web").ids() == tasks, "a task was restarted");
    ensure!(!bed.host(0).shoal(["status"])?.contains("loopback"));
    bed.done()
}
