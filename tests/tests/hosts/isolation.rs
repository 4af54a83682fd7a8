//! Services without a shared network reach only each other's published ports, and DNS servers answer only their own
//! containers. A running host can be forcibly removed from the cluster.

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, require, secs, wait_for, wait_for_text};

use crate::heal::wait_balanced;
use crate::private_ports;

/// Serves a published and an unpublished port.
const SERVER: &str =
    "hostname > /www/index.html; httpd -p 5432 -h /www; exec httpd -f -p 80 -h /www";

/// The only container of a service.
pub(crate) struct Task<'b> {
    bed: &'b Testbed,
    host: usize,
    id: String,
}

impl Task<'_> {
    pub(crate) fn run(&self, line: &str) -> Result<String> {
        self.bed.host(self.host).exec(&self.id, line)
    }

    pub(crate) fn fetch(&self, address: &str, port: u16) -> Result<String> {
        self.run(&format!("timeout 2 wget -qO- http://{address}:{port}/"))
    }

    /// Returns nslookup's output, regardless of its exit code.
    fn look_up(&self, arguments: &str) -> Result<String> {
        self.run(&format!("nslookup -type=a {arguments} 2>&1; true"))
    }

    /// Like [`Task::look_up`], but repeats a query that timed out.
    fn wait_dns_response(&self, arguments: &str) -> Result<String> {
        wait_for("a DNS response", secs(60), || {
            let output = self.look_up(arguments)?;
            ensure!(!output.contains("timed out"), "{output}");
            Ok(output)
        })
    }

    pub(crate) fn inspect(&self, format: &str) -> Result<String> {
        Ok(self.bed.host(self.host).docker(["inspect", "-f", format, &self.id])?.trim().to_owned())
    }

    pub(crate) fn address(&self, network: &str) -> Result<String> {
        self.inspect(&format!("{{{{.NetworkSettings.Networks.{network}.IPAddress}}}}"))
    }
}

pub(crate) fn start<'b>(
    bed: &'b Testbed,
    name: &str,
    host: usize,
    flags: &str,
) -> Result<Task<'b>> {
    let create = format!(
        "service create --detach --no-resolve-image --stop-signal SIGKILL --name {name} --constraint node.hostname==h{host} {flags}"
    );
    let args: Vec<&str> = create.split_whitespace().chain([BUSYBOX, "sh", "-c", SERVER]).collect();
    bed.host(0).docker_by_shoal_with(&args)?;
    bed.wait_running(name, 1, secs(90))?;
    let id = bed.running(name).ids().pop_first().context("no container")?;
    Ok(Task { bed, host, id })
}

#[test]
fn services_on_different_networks_are_isolated() -> Result<()> {
    let mut bed = Testbed::cluster_with(Options::current(2))?;
    for network in ["shop", "blog"] {
        bed.host(0).shoal(["network", "create", network])?;
    }
    bed.host(0).docker_by_shoal(["network", "create", "-d", "overlay", "--internal", "inner"])?;
    let blog = start(&bed, "blog", 0, "--network blog --publish 8081:80")?;
    let near = start(&bed, "near", 0, "--network shop --publish 8082:80")?;
    let far = start(&bed, "far", 1, "--network shop --publish 8083:80")?;

    wait_for("an unpublished port on a shared network", secs(60), || near.fetch("far", 5432))?;
    for other in [&near, &far] {
        let address = other.address("ingress")?;
        wait_for("a published port on the ingress network", secs(60), || blog.fetch(&address, 80))?;
        ensure!(blog.fetch(&address, 5432).is_err(), "an unpublished port is open at {address}");
    }
    wait_for("the routing mesh", secs(60), || blog.fetch(bed.host(0).address(), 8083))?;

    let query = format!("tasks.far {}", near.inspect("{{index .HostConfig.Dns 0}}")?);
    wait_for_text(&far.address("shop")?, secs(60), || near.look_up(&query))?;
    let foreign = blog.wait_dns_response(&query)?;
    ensure!(foreign.contains("REFUSED"), "{foreign}");

    // Nothing listens at this upstream resolver, so a forwarded query fails.
    let dns = format!("--dns {}", bed.host(1).address());
    let inner = start(&bed, "inner", 0, &format!("--network inner {dns}"))?;
    let both = start(&bed, "both", 0, &format!("--network inner --network blog {dns}"))?;
    wait_for("names on an internal network", secs(60), || inner.fetch("both", 5432))?;
    let query = format!("outside.example {}", inner.inspect("{{index .HostConfig.Dns 0}}")?);
    let (kept, forwarded) = (inner.wait_dns_response(&query)?, both.look_up(&query)?);
    ensure!(kept.contains("NXDOMAIN"), "{kept}");
    // The node may wait longer for that resolver than nslookup waits for the node.
    ensure!(["SERVFAIL", "timed out"].iter().any(|error| forwarded.contains(error)), "{forwarded}");
    private_ports::check(&mut bed)?;
    bed.done()
}

#[test]
fn force_removed_host_stops_its_tasks_and_stays_out() -> Result<()> {
    let bed = Testbed::cluster(3)?;
    bed.create(0, "web", 3, &[])?;
    wait_balanced(&bed, "web", 3)?;

    bed.host(0).docker_by_shoal(["node", "rm", "--force", "h2"])?;
    bed.wait_running_on(&[0, 1], "web", 3, secs(60))?;
    bed.wait_running_on(&[2], "web", 0, secs(60))?;
    let token = |host: usize| bed.host(host).shoal(["token"]);
    wait_for("h1 to know of the removal", secs(60), || {
        let listed = bed.host(1).docker_by_shoal(["node", "ls", "--format", "{{.Hostname}}"])?;
        require(!listed.contains("h2") && token(1)? == token(0)?, listed)
    })?;
    ensure!(token(1)? != token(2)?, "the removed host has the new token");
    bed.done()
}
