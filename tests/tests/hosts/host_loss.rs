//! Each host is lost and returns in turn, while containers on the others use names, a virtual IP, a published port and an
//! HTTP route.

use anyhow::{Context, Result};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, require, secs, wait_for, words};

/// It is ready only once it listens.
const SERVER: &str = "--name web --mode global --network back --publish 8080:80 \
    --container-label shoal.probe.ready=tcp://:80 --container-label shoal.probe.ready.period=1s \
    --label traefik.enable=true --label traefik.http.routers.web.rule=PathPrefix(`/`) \
    --label traefik.http.services.web.loadbalancer.server.port=80";

#[test]
fn clients_on_other_hosts_are_served_while_each_host_is_lost_and_returns() -> Result<()> {
    let flags = vec!["--http=0.0.0.0:8000".into()];
    let mut bed = Testbed::cluster_with(Options { flags, ..Options::hosts(3) })?;
    let network = "network create -d overlay --label shoal.domain=cluster.local back";
    bed.host(0).docker_by_shoal_with(&words(network, &[]))?;
    let create =
        format!("service create --detach --no-resolve-image {SERVER} {BUSYBOX} sh -c {{}}");
    let serve = "hostname >/www/index.html; exec httpd -f -p 80 -h /www";
    bed.host(0).docker_by_shoal_with(&words(&create, &[serve]))?;
    bed.wait_running("web", 3, secs(90))?;
    for lost in 0..3 {
        let others = [(lost + 1) % 3, (lost + 2) % 3];
        let mut clients = Vec::new();
        for host in others {
            clients.push(Client::on(&bed, host)?);
        }
        let check = |bed: &Testbed| {
            clients.iter().map(|client| client.check(bed)).collect::<Result<Vec<_>>>()
        };
        let wait_replicas = |bed: &Testbed, count: usize| {
            wait_for("all paths to work", secs(90), || {
                let found = check(bed)?;
                require(found == [count; 2], format!("{found:?} replicas"))
            })
        };
        wait_replicas(&bed, 3)?;
        bed.crash(lost)?;
        // Connections to the lost replica fail until the loss is detected.
        bed.wait_members(&others, secs(60))?;
        wait_replicas(&bed, 2)?;
        bed.restart(lost)?;
        // From here on, the first failed request fails the test.
        wait_for("the returned host's new replica", secs(90), || match check(&bed) {
            Ok(found) => require(found == [3; 2], format!("{found:?} replicas")).map(Ok),
            Err(error) => Ok(Err(error)),
        })??;
    }
    bed.done()
}

/// A replica that is used as a client.
struct Client {
    host: usize,
    container: String,
}

impl Client {
    fn on(bed: &Testbed, host: usize) -> Result<Self> {
        let container = bed.running_on(&[host], "web").ids().pop_first().context("no replica")?;
        Ok(Self { host, container })
    }

    /// Uses each path often enough to reach every replica. Returns the number of replicas in DNS.
    fn check(&self, bed: &Testbed) -> Result<usize> {
        let host = bed.host(self.host);
        let address = host.address();
        let script = format!(
            "nslookup -type=a tasks.web | grep -c ^Name
            nslookup -type=a missing.cluster.local 2>&1 | grep -q NXDOMAIN || echo no NXDOMAIN
            for target in web {address}:8080 {address}:8000; do
                for turn in 1 2 3; do timeout 10 wget -qO /dev/null http://$target/ 2>&1 || echo $target failed; done
            done"
        );
        let output = host.exec(&self.container, &script)?;
        output.trim().parse().with_context(|| format!("on {}: {output}", host.name()))
    }
}
