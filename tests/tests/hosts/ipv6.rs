//! Hosts whose IPv6 is switched off, hosts with both families, and hosts with only IPv6.
#![allow(clippy::print_stderr, reason = "the progress of long tests")]

use std::time::Duration;

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Families, Host, Options, Testbed, require, secs, wait_for, words};

const TIMEOUT: Duration = secs(90);
/// The page needs many full-size packets.
const SERVER: &str = "dd if=/dev/zero of=/www/index.html bs=1k count=256; exec httpd -f -h /www";
/// The effect of `sysctl --system` on a server whose provider has switched IPv6 off.
const SWITCH_OFF: &str = "echo 1 | tee /proc/sys/net/ipv6/conf/default/disable_ipv6 /proc/sys/net/ipv6/conf/all/disable_ipv6";
/// curl's result for a closed port.
const REFUSED: &str = "exit code 7";

#[test]
fn an_encrypted_network_works_where_ipv6_is_switched_off() -> Result<()> {
    let mut bed = Testbed::with(Options { public: true, ..Options::current(2) })?;
    for host in bed.hosts() {
        host.tool(&["sh", "-ec", SWITCH_OFF])?;
    }
    bed.shoal_up_all()?;
    let (here, there) = (bed.host(0), bed.host(1));
    here.shoal(["network", "create", "-o", "encrypted", "secret"])?;
    create(&bed, "web", "--mode global --network secret -p 8080:80")?;
    bed.wait_running("web", 2, TIMEOUT)?;
    wait_reachable(&bed, "secret")?;
    wait_response(there, &here.endpoint(8080), "any", "200")?;

    eprintln!("switching IPv6 off again, which removes the addresses of the encrypting devices");
    here.tool(&["sh", "-ec", SWITCH_OFF])?;
    wait_reachable(&bed, "secret")?;
    let addresses = here.tool(&["ip", "-6", "address", "show", "dev", "eth0"])?;
    ensure!(!addresses.contains("inet6"), "the uplink has got IPv6: {addresses}");

    eprintln!("enabling ufw with IPV6=no");
    here.ufw("status")?;
    here.tool(&["sed", "-i", "s/^IPV6=yes/IPV6=no/", "/run/ufw-etc/default/ufw"])?;
    here.ufw(&format!("allow from {}", there.address()))?;
    here.ufw("--force enable")?;
    let rules = here.tool(&["ip6tables", "-S"])?;
    ensure!(rules.contains("-P OUTPUT DROP"), "ufw does not block IPv6: {rules}");
    wait_reachable(&bed, "secret")?;
    bed.done()
}

#[test]
fn both_families_reach_public_ports_and_routes_while_the_switch_is_on() -> Result<()> {
    let flags = vec!["--http=:80".to_owned()];
    let bed =
        Testbed::cluster_with(Options { families: Families::Both, flags, ..Options::hosts(2) })?;
    let (server, client) = (bed.host(0), bed.host(1));
    let (ipv4, ipv6) = (server.address(), format!("[{}]", bed.ipv6_address(0)?));
    let remote = "--constraint node.hostname==h1";
    create(&bed, "web", &format!("{remote} -p 8080:80 -p 8081:80"))?;
    create(&bed, "db", &format!("{remote} -p 127.0.0.1:15432:80 -p {ipv4}:15433:80"))?;
    let mut labels =
        "--label traefik.enable=true --label traefik.http.services.site.loadbalancer.server.port=80".to_owned();
    for (name, allowed) in [("four", client.address().to_owned()), ("six", bed.ipv6_address(1)?)] {
        labels += &format!(
            " --label traefik.http.routers.{name}.rule=Host(`{name}`) \
             --label traefik.http.routers.{name}.middlewares={name} \
             --label traefik.http.middlewares.{name}.ipallowlist.sourcerange={allowed}"
        );
    }
    create(&bed, "site", &format!("{remote} {labels}"))?;
    let expect = |address: &str, port: u16, site: &str, expected: &str| {
        wait_response(client, &format!("{address}:{port}"), site, expected)
    };

    eprintln!("a new cluster accepts both families");
    for (address, allowed, denied) in [(ipv4, "four", "six"), (ipv6.as_str(), "six", "four")] {
        expect(address, 8080, "any", "200")?;
        expect(address, 8081, "any", "200")?;
        expect(address, 80, allowed, "200")?;
        expect(address, 80, denied, "403")?;
    }
    wait_response(server, "[::1]:8080", "any", "200")?;

    eprintln!("private ports stay closed");
    expect(ipv4, 15433, "any", "200")?;
    wait_response(server, "127.0.0.1:15432", "any", "200")?;
    for port in [15432, 15433] {
        let seen = request(client, &format!("{ipv6}:{port}"), "any")?;
        ensure!(seen == REFUSED, "the private port {port} is open over IPv6: {seen}");
    }

    eprintln!("a host process can still take a published port");
    let argv = ["busybox", "httpd", "-f", "-p", "[::]:8081", "-h", "/run"].map(String::from);
    server.spawn("httpd", &argv, &[])?;
    expect(&ipv6, 8081, "any", "404")?;

    for (setting, over_ipv6) in [("off", REFUSED), ("on", "200")] {
        eprintln!("switching IPv6 {setting} through the other host");
        client.shoal(["network", "ipv6", setting])?;
        for (address, site, expected) in [(ipv6.as_str(), "six", over_ipv6), (ipv4, "four", "200")]
        {
            expect(address, 8080, "any", expected)?;
            expect(address, 80, site, expected)?;
        }
    }
    bed.done()
}

#[test]
fn hosts_with_only_ipv6_have_plain_and_encrypted_networks_with_the_defaults() -> Result<()> {
    let flags = vec!["--http=:80".to_owned()];
    let options = Options { families: Families::Ipv6, public: true, flags, ..Options::hosts(2) };
    let bed = Testbed::cluster_with(options)?;
    let (here, there) = (bed.host(0), bed.host(1));
    here.shoal(["network", "create", "-o", "encrypted", "secret"])?;
    here.shoal(["network", "create", "-o", "encrypted=false", "plain"])?;
    create(&bed, "web", "--mode global --network secret --network plain")?;
    create(
        &bed,
        "site",
        "--constraint node.hostname==h1 -p 8080:80 --label traefik.enable=true \
         --label traefik.http.routers.site.rule=Host(`site`)",
    )?;
    bed.wait_running("web", 2, TIMEOUT)?;
    for network in ["secret", "plain"] {
        wait_reachable(&bed, network)?;
    }
    for port in [8080, 80] {
        wait_response(there, &here.endpoint(port), "site", "200")?;
    }
    bed.done()
}

fn create(bed: &Testbed, name: &str, flags: &str) -> Result<()> {
    let command = format!(
        "service create --detach --name {name} --stop-signal SIGKILL {flags} {BUSYBOX} sh -c {{}}"
    );
    bed.host(0).shoal_with(&words(&command, &[SERVER])).map(drop)
}

/// Waits until the replica of `web` on h0 gets the page of the one on h1.
fn wait_reachable(bed: &Testbed, network: &str) -> Result<()> {
    eprintln!("waiting for traffic on network {network}");
    wait_for(&format!("network {network} to connect the hosts"), TIMEOUT, || {
        let [client, server] = [0, 1].map(|host| bed.running_on(&[host], "web"));
        let format = format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
        let address = bed.host(1).docker(["inspect", "-f", &format, &server.first()?.1.id])?;
        let fetch = format!("timeout 5 wget -qO /dev/null http://{}/", address.trim());
        match bed.host(0).exec(&client.first()?.1.id, &fetch) {
            Ok(_) => Ok(()),
            Err(error) => Err(error.context(bed.host(0).shoal(["status"])?)),
        }
    })
}

/// Returns the status of the response, or curl's exit code if there is none.
fn request(from: &Host, endpoint: &str, site: &str) -> Result<String> {
    let (url, header) = (format!("http://{endpoint}/"), format!("Host: {site}"));
    let curl = words(
        "curl -gs -m 5 --noproxy * -o /dev/null -w {} -H {} {}",
        &["%{http_code}", &header, &url],
    );
    let output = from.run(&curl, secs(30))?;
    Ok(match output.status.code() {
        Some(0) => output.stdout,
        code => format!("exit code {}", code.unwrap_or(-1)),
    })
}

fn wait_response(from: &Host, endpoint: &str, site: &str, expected: &str) -> Result<()> {
    wait_for(&format!("{expected} for {} from {site} at {endpoint}", from.name()), TIMEOUT, || {
        let seen = request(from, endpoint, site)?;
        require(seen == expected, seen)
    })
}
