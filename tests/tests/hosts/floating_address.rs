//! A machine outside the cluster uses a floating address through a drain and a crash.

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, require, secs, wait_for, words};

const CLIENT: usize = 2;
const SERVER: &str = "service create --detach --no-resolve-image --name web --mode global --publish 8080:80 \
    --stop-signal SIGKILL --label traefik.enable=true --label traefik.http.routers.web.rule=PathPrefix(`/`) \
    --label traefik.http.services.web.loadbalancer.server.port=80 {} sh -c {}";

#[test]
fn ports_routes_and_the_api_follow_a_floating_address() -> Result<()> {
    let flags = vec!["--http=:8000".into(), "--api-tls=:2376".into()];
    let mut bed = Testbed::with(Options { flags, ..Options::hosts(3) })?;
    bed.shoal_up(2)?;
    let (member, client) = (bed.host(0), bed.host(CLIENT));
    let address = format!("{}.200", member.address().rsplit_once('.').context("no address")?.0);
    let serve = "echo hello >/www/index.html; exec httpd -f -p 80 -h /www";
    member.docker_by_shoal_with(&words(SERVER, &[BUSYBOX, serve]))?;
    member.shoal(["user", "add", "ann", "--no-invite"])?;
    member.shoal(["user", "token", "ann"])?;
    let ca = member.shoal(["trust", "ca"])?;
    let refusal = member.shoal_refuses(["address", "add", bed.host(1).address()])?;
    ensure!(refusal.contains("member h1"), "{refusal}");

    let foreign = format!("{address}/32");
    client.tool(&["ip", "address", "add", &foreign, "dev", "eth0"])?;
    let refusal = member.shoal_refuses(["address", "add", "--detach", &address])?;
    ensure!(refusal.contains("the machine with the MAC address"), "{refusal}");
    ensure!(!member.shoal(["address", "ls"])?.contains(&address), "the address has stayed");
    client.tool(&["ip", "address", "del", &foreign, "dev", "eth0"])?;
    bed.host(1).tool(&["ip", "route", "add", "198.51.100.0/24", "via", &address])?;
    let refusal = member.shoal_refuses(["address", "add", "--detach", &address])?;
    ensure!(refusal.contains("is a gateway of h1"), "{refusal}");
    bed.host(1).tool(&["ip", "route", "del", "198.51.100.0/24"])?;
    member.shoal(["address", "add", "--detach", &address])?;
    let first = wait_served(&bed, &address, &ca, &[0, 1])?;

    let (second, name) = (1 - first, bed.host(first).name());
    member.docker_by_shoal(["node", "update", "--availability", "drain", &name])?;
    wait_served(&bed, &address, &ca, &[second])?;
    bed.host(first).docker_by_shoal(["node", "update", "--availability", "active", &name])?;
    bed.crash(second)?;
    wait_served(&bed, &address, &ca, &[first])?;

    bed.host_mut(first).kill_shoal()?;
    wait_for("the address to expire", secs(60), || {
        require(bed.holders_of(&address)?.is_empty(), "it is assigned")
    })?;
    bed.done()
}

/// Waits until the client is served and one of `expected` is the only holder, and returns it.
fn wait_served(bed: &Testbed, address: &str, ca: &str, expected: &[usize]) -> Result<usize> {
    let script = r#"set -e; curl="curl -sS --noproxy $0 --connect-timeout 2 --max-time 8"
        $curl --fail "http://$0:8080/"
        $curl --fail "http://$0:8000/"
        echo "$1" | $curl --cacert /proc/self/fd/0 "https://$0:2376/_ping""#;
    wait_for("the address to answer", secs(90), || {
        let holders = bed.holders_of(address)?;
        ensure!(holders.len() == 1 && expected.contains(&holders[0]), "held by {holders:?}");
        bed.host(CLIENT).tool(&["sh", "-c", script, address, ca])?;
        Ok(holders[0])
    })
}
