//! Hosts behind NAT routers: docs/guides/sites.md, hole punching, and the faults of routers and relays.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::mesh::{self, Mesh};
use tests::{Nat, Options, Site, Testbed, load, require, secs, wait_for, wait_for_text};

use crate::tutorial::{blocks, run_console, section};

const PAGE: &str = include_str!("../../../docs/guides/sites.md");
const TIMEOUT: Duration = secs(90);

#[test]
fn the_guide_works_as_written() -> Result<()> {
    let mut bed = Testbed::with(Options {
        public: true,
        sites: vec![Site::new(Nat::Cone, &[1]), Site::new(Nat::Symmetric, &[2])],
        flags: vec!["--backup-images=false".into()],
        ..Options::hosts(3)
    })?;
    let page = PAGE.replace("cloud.example.com", bed.host(0).address());
    let block = |heading: &str, language: &'static str, index: usize| {
        let found = blocks(section(&page, heading)?, language).nth(index);
        found.with_context(|| format!("'{heading}' lacks a {language} block"))
    };
    for (index, zone) in ["cloud", "home", "office"].into_iter().enumerate() {
        let host = bed.host_mut(index);
        let settings = host.directory().join("shoal.toml");
        fs::write(&settings, block("Join the hosts", "toml", 0)?.replace("home", zone))?;
        host.shoal_settings().flags.push(format!("--config={}", settings.display()));
        host.docker(["tag", BUSYBOX, "busybox:1.37"])?;
        host.start_shoal()?;
    }
    run_console(&bed, 0, block("Join the hosts", "console", 0)?)?;
    for host in [1, 2] {
        run_console(&bed, host, block("Join the hosts", "console", 1)?)?;
    }
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    bed.wait_output(1, &["node", "ls", "--paths"], "via h0", TIMEOUT)?;
    run_console(&bed, 1, block("Check the paths", "console", 0)?)?;

    fs::write(bed.directory().join("compose.yaml"), block("Deploy a stack", "yaml", 0)?)?;
    run_console(&bed, 0, block("Deploy a stack", "console", 0)?)?;
    bed.wait_running("site_web", 3, TIMEOUT)?;
    bed.wait_running("site_files", 1, TIMEOUT)?;
    bed.wait_settled()?;
    for host in 0..3 {
        run_console(&bed, host, block("Use the services", "console", 0)?)?;
        wait_for_text("response:200", TIMEOUT, || {
            Ok(bed.host(host).shoal_try(&["service", "logs", "site_files"], TIMEOUT)?.stderr)
        })?;
        wait_served_locally(&bed, host)?;
    }
    mesh::transfer_image(&bed, 1, 2)?;
    for host in [1, 2] {
        let read = || bed.host(host).read_volume_file("site_data", "note.txt");
        wait_for_text("my own disks", TIMEOUT, read)?;
    }

    run_console(&bed, 1, block("Plan for failures", "console", 0)?)?;
    bed.done()
}

#[test]
fn traffic_survives_router_faults_and_the_loss_of_relays() -> Result<()> {
    let (home, office, mobile) = (2, 3, 4);
    let sites = [(Nat::Cone, home), (Nat::Cone, office), (Nat::Symmetric, mobile)];
    let mut bed = Testbed::cluster_with(Options {
        public: true,
        sites: sites.map(|(nat, host)| Site::new(nat, &[host])).to_vec(),
        profile: Some("wan".into()),
        flags: vec!["--backup-images=false".into()],
        ..Options::hosts(5)
    })?;
    let mesh = Mesh::deploy(&bed)?;
    wait_connected(&bed, &mesh, &bed.running_hosts())?;

    bed.reboot_router(mobile)?;
    bed.readdress_router(office)?;
    wait_connected(&bed, &mesh, &bed.running_hosts()).context("after the routers' faults")?;

    let relay = wait_for("a relay", TIMEOUT, || {
        mesh::relay_between(&bed, home, mobile)?.context("the path is direct")
    })?;
    bed.crash(relay)?;
    wait_connected(&bed, &mesh, &bed.running_hosts()).context("after the crash of a relay")?;

    // Only a direct path can outlast both public hosts.
    mesh::wait_direct(&bed, home, office)?;
    mesh::wait_direct(&bed, office, home)?;
    bed.crash(1 - relay)?;
    wait_connected(&bed, &mesh, &[home, office]).context("without any relay")?;
    let restarted = mesh.restarted(&bed);
    ensure!(restarted.is_empty(), "these servers were restarted: {restarted:?}");
    bed.done()
}

/// Waits until the guide's `web` answers all requests to a host from the replica on that host.
fn wait_served_locally(bed: &Testbed, index: usize) -> Result<()> {
    let host = bed.host(index);
    let target = SocketAddr::new(host.address().parse()?, 8080);
    wait_for(&format!("h{index} to prefer its zone"), TIMEOUT, || {
        let report = load::requests(host.engine_pid()?, target, 30)?;
        let is_local = report.responses.keys().all(|body| body.trim().ends_with(&host.name()));
        require(is_local && report.errors.is_empty(), format!("{report:?}"))
    })
}

fn wait_connected(bed: &Testbed, mesh: &Mesh, hosts: &[usize]) -> Result<()> {
    for (from, to) in Mesh::pairs(hosts) {
        wait_for(&format!("h{from} to reach h{to}"), TIMEOUT, || {
            mesh.ping(bed, from, to)?;
            mesh.published_port(bed, from, to)
        })?;
    }
    Ok(())
}
