//! Hosts with a public and a private interface form their cluster on the private one, and their networks suit its
//! routes and its MTU.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::load::get;
use tests::{Host, Options, Testbed, require, secs, shoal, wait_for, wait_for_text, words};

/// That of a VPN such as Tailscale.
const LINK_MTU: &str = "1280";
const CONTAINER_MTU: &str = "1110";
const SERVER: &str = "mkdir -p /www; dd if=/dev/zero bs=1k count=1024 | tr '\\0' x >/www/index.html; exec httpd -f -p 80 -h /www";
/// Routes of h1 that leave only 10.248.0.0/14 of the default pool.
const ROUTES: [&str; 6] = [
    "10.0.0.0/9",
    "10.9.3.0/24",
    "10.128.0.0/10",
    "10.192.0.0/11",
    "10.224.0.0/12",
    "10.240.0.0/13",
];
/// Closes the cluster's ports on the public interface, and spares the engine the wait for a name server.
const FIREWALL: &str = "add table inet provider; \
    add chain inet provider input { type filter hook input priority -10; }; \
    add rule inet provider input iifname eth0 meta l4proto { tcp, udp } th dport { 7946, 4790, 4792 } drop; \
    add chain inet provider output { type filter hook output priority -10; }; \
    add rule inet provider output oifname eth0 meta l4proto { tcp, udp } th dport 53 reject";

#[test]
#[expect(clippy::print_stdout, reason = "the test shows its progress")]
fn a_cluster_on_the_private_network_avoids_its_routes_and_fits_its_mtu() -> Result<()> {
    let mut bed =
        Testbed::with(Options { public: true, private_network: true, ..Options::hosts(2) })?;
    let private = [bed.private_address(0)?, bed.private_address(1)?];
    for host in bed.hosts() {
        // The gateway does not exist, so nothing leaves the testbed.
        let gateway = format!("{}.1", host.address().rsplit_once('.').context("no address")?.0);
        host.tool(&["ip", "route", "add", "default", "via", &gateway])?;
        host.tool(&["nft", FIREWALL])?;
    }

    println!("an interface that is not up yet is a temporary error");
    bed.host(0).tool(&["ip", "link", "set", "eth1", "down"])?;
    bed.host_mut(0).shoal_settings().advertise = Some("eth1".to_owned());
    let early = bed.host(0).run_shoal_up()?;
    let (status, error) = (early.status, early.error_text());
    ensure!(status.code() == Some(1) && error.contains("is down"), "{status}: {error}");

    println!("h0 advertises an interface, and h1 a range");
    for host in bed.hosts() {
        host.tool(&["ip", "link", "set", "eth1", "mtu", LINK_MTU, "up"])?;
    }
    for route in ROUTES {
        bed.host(1).tool(&["ip", "route", "add", route, "dev", "eth1", "table", "52"])?;
    }
    bed.host_mut(1).shoal_settings().advertise = Some(format!("{}/24", private[1]));
    bed.host_mut(0).start_shoal()?;
    let token = bed.host(0).shoal(["token"])?;
    bed.host_mut(1).shoal_settings().join(&format!("{}:{}", private[0], shoal::PORT), token.trim());
    bed.host_mut(1).start_shoal()?;
    bed.wait_members(&[0, 1], secs(60))?;
    let (here, there) = (bed.host(0), bed.host(1));
    let members = here.shoal(["node", "ls", "--format", "json"])?;
    ensure!(private.iter().all(|address| members.contains(address)), "{private:?}: {members}");

    println!("the status names a route that overlaps a network, and new ranges avoid the routes");
    here.docker_by_shoal(["network", "create", "-d", "overlay", "--subnet=10.9.0.0/16", "early"])?;
    let overlap = "10.9.3.0/24, a subnet or route of h1, overlaps network early";
    wait_for_text(overlap, secs(60), || warnings(here))?;
    here.docker_by_shoal_with(&words(
        "network create -d overlay --attachable --opt encrypted secret",
        &[],
    ))?;
    let format = "{{(index .IPAM.Config 0).Subnet}}";
    let range = here.docker_by_shoal(["network", "inspect", "-f", format, "secret"])?;
    let first: Ipv4Addr = range.split_once('/').context("no range")?.0.parse()?;
    ensure!(matches!(first.octets(), [10, 248..=251, ..]), "the range is {range}");
    there.tool(&["ip", "route", "add", &format!("{first}/30"), "dev", "eth1"])?;
    wait_for_text("overlaps network secret", secs(60), || warnings(here))?;
    there.tool(&["ip", "route", "del", &format!("{first}/30")])?;

    println!("an encrypted network carries large responses without fragments");
    here.docker_by_shoal_with(&words(
        "service create --detach --no-resolve-image --name web --network secret --mode global \
         --stop-signal SIGKILL {} sh -c {}",
        &[BUSYBOX, SERVER],
    ))?;
    bed.wait_running("web", 2, secs(90))?;
    let inspect = |host: &Host, format: &str| -> Result<String> {
        let id = host.docker(["ps", "-q", "--filter", "name=web"])?;
        Ok(host.docker(["inspect", "-f", format, id.trim()])?.trim().to_owned())
    };
    for host in bed.hosts() {
        let mtu = host.exec(&inspect(host, "{{.Id}}")?, "cat /sys/class/net/eth0/mtu")?;
        ensure!(mtu.trim() == CONTAINER_MTU, "the container on {} has the MTU {mtu}", host.name());
    }
    let client: i32 = inspect(here, "{{.State.Pid}}")?.parse()?;
    let server = inspect(there, "{{(index .NetworkSettings.Networks \"secret\").IPAddress}}")?;
    let server: SocketAddr = format!("{server}:80").parse()?;
    wait_for("a large response from the other host", secs(90), || {
        let (status, body) = get(client, server, "web", "/")?;
        require(status == "200" && body.len() == 1 << 20, format!("{status}, {} bytes", body.len()))
    })?;
    for host in bed.hosts() {
        let counters = host.tool(&["nstat", "-asz", "IpFragCreates", "Ip6FragCreates"])?;
        let mut counts = counters.lines().filter(|line| line.starts_with("Ip")).peekable();
        ensure!(counts.peek().is_some(), "no counters: {counters}");
        let is_zero = counts.all(|line| line.split_whitespace().nth(1) == Some("0"));
        ensure!(is_zero, "{} has sent fragments: {counters}", host.name());
    }
    wait_for("the warning about the removed route to end", secs(60), || {
        let status = warnings(here)?;
        require(!status.contains("network secret"), status)
    })?;
    bed.done()
}

/// Returns the status as JSON, in which the warnings are not wrapped.
fn warnings(host: &Host) -> Result<String> {
    Ok(host.shoal_try(&["status", "--format", "json"], secs(60))?.stdout)
}
