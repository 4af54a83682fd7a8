//! Between hosts with public addresses, overlay networks are encrypted by default. Container traffic arrives intact and
//! cannot be read on the wire.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::load::{get, requests};
use tests::tap::Tap;
use tests::{Options, Testbed, require, secs, wait_for, words};

/// The plaintext that the packet captures search for.
const MARKER: &str = "THIS-IS-FOR-NOBODY-ELSE";
/// Serves a megabyte of the marker, so that full-size packets are tested too.
const SERVER: &str = "mkdir -p /www; yes THIS-IS-FOR-NOBODY-ELSE | dd of=/www/index.html bs=1k count=1024 iflag=fullblock; exec httpd -f -p 80 -h /www";

#[test]
fn encrypted_network_hides_payload_on_the_wire() -> Result<()> {
    let bed = Testbed::cluster_with(Options { public: true, ..Options::current(2) })?;
    let here = bed.host(0);
    here.docker_by_shoal(["network", "create", "-d", "overlay", "--attachable", "secret"])?;
    wait_options(&bed, "secret", true)?;
    let open = ["network", "create", "-d", "overlay", "--opt", "encrypted=false", "open"];
    here.docker_by_shoal(open)?;
    wait_options(&bed, "open", false)?;
    here.docker_by_shoal_with(&words(
        "service create --detach --name web --network secret --publish 8080:80 --mode global \
         --stop-signal SIGKILL {} sh -c {}",
        &[BUSYBOX, SERVER],
    ))?;
    bed.wait_running("web", 2, secs(90))?;
    // The ingress network exists without being created.
    wait_options(&bed, "ingress", true)?;
    here.docker_by_shoal_with(&words(
        "run -d --name client --network secret {} sleep 1d",
        &[BUSYBOX],
    ))?;
    let client = here.docker(["inspect", "-f", "{{.State.Pid}}", "client"])?;
    let client: i32 = client.trim().parse().context("the container's pid")?;

    let running = bed.running("web");
    let there = running.containers().into_iter().find(|(host, _)| *host == 1);
    let (_, there) = there.context("no replica on the other host")?;
    let format = "{{(index .NetworkSettings.Networks \"secret\").IPAddress}}";
    let address = bed.host(1).docker(["inspect", "-f", format, &there.id])?;
    let target: SocketAddr =
        format!("{}:80", address.trim()).parse().context("the replica's address")?;
    wait_for("the replica on the other host to respond", secs(60), || {
        let report = requests(client, target, 1)?;
        require(report.errors.is_empty(), format!("{:?}", report.errors))
    })?;

    // The marker is visible on the TUN device, but not on the wire, which carries the same traffic.
    let device = Tap::on_host(here, "shoal0", &[MARKER])?;
    let wire = Tap::on_host(here, "eth0", &[MARKER])?;
    let page = format!("{MARKER}\n").repeat(50_000);
    for _ in 0..3 {
        let (status, body) = get(client, target, "web", "/")?;
        ensure!(status == "200" && body == page[..1 << 20], "{status}, with {} bytes", body.len());
    }
    let (device, wire) = (device.close()?, wire.close()?);
    ensure!(device.matches[0] > 0, "nothing was seen on the device: {device:?}");
    ensure!(wire.bytes > 1_000_000, "nothing was seen on the wire: {wire:?}");
    ensure!(wire.matches[0] == 0, "plaintext was visible on the wire: {wire:?}");
    bed.done()
}

#[test]
fn an_existing_network_is_encrypted_for_a_host_with_a_public_address() -> Result<()> {
    let mut bed =
        Testbed::with(Options { public: true, private_network: true, ..Options::hosts(2) })?;
    for index in [0, 1] {
        bed.host_mut(index).shoal_settings().advertise = Some("eth1".to_owned());
    }
    bed.host_mut(0).start_shoal()?;
    let member = format!("{}:{}", bed.private_address(0)?, tests::shoal::PORT);
    let token = bed.host(0).shoal(["token"])?;
    bed.host_mut(1).shoal_settings().join(&member, token.trim());
    bed.host_mut(1).start_shoal()?;
    bed.wait_members(&[0, 1], secs(90))?;
    bed.host(0).shoal_with(&words(
        "service create --detach --name web --publish 8080:80 --constraint node.hostname==h1 \
         --stop-signal SIGKILL {} sh -c {}",
        &[BUSYBOX, SERVER],
    ))?;
    bed.wait_running("web", 1, secs(90))?;
    let tasks = bed.running("web").ids();
    ensure!(count_plain_packets(&bed)? > 0, "the private network should carry plain packets");

    bed.host_mut(1).stop_shoal()?;
    bed.host_mut(1).shoal_settings().advertise = Some("eth0".to_owned());
    bed.host_mut(1).start_shoal()?;
    let public = bed.host(1).address().to_owned();
    bed.wait_output(0, &["node", "ls", "--paths"], &public, secs(90))?;
    ensure!(count_plain_packets(&bed)? == 0, "plaintext was visible on the wire");
    ensure!(bed.running("web").ids() == tasks, "the task was restarted");
    bed.done()
}

/// Fetches the page through h0, once that works, and counts the packets on its interfaces that show the marker.
fn count_plain_packets(bed: &Testbed) -> Result<u64> {
    let host = bed.host(0);
    let fetch =
        || host.tool(&["curl", "-fsS", "--noproxy", "*", "-m", "10", "http://127.0.0.1:8080/"]);
    let taps = [Tap::on_host(host, "eth0", &[MARKER])?, Tap::on_host(host, "eth1", &[MARKER])?];
    ensure!(wait_for("the page", secs(90), fetch)?.contains(MARKER));
    taps.into_iter().map(|tap| Ok(tap.close()?.matches[0])).sum()
}

/// Waits until every host reports the network's expected encryption option and transport.
fn wait_options(bed: &Testbed, network: &str, encrypted: bool) -> Result<()> {
    for host in bed.hosts() {
        wait_for(&format!("{network} to be shown on {}", host.name()), secs(30), || {
            let format = "{{json .Options}}";
            let output = host.docker_by_shoal(["network", "inspect", "-f", format, network])?;
            let transport = if encrypted { "vxlan over tun and quic" } else { "vxlan" };
            let transport = format!("\"shoal.network.transport\":\"{transport}\"");
            let matches =
                output.contains(&transport) && output.contains("\"encrypted\":\"\"") == encrypted;
            require(matches, output)
        })?;
    }
    Ok(())
}
