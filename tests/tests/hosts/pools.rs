//! One member and a pool of two restricted hosts, with the unmodified docker CLI.

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, require, secs, wait_for, wait_for_text};

const SERVE: &str =
    "echo started; mkdir /www; cp /run/secrets/page /www/index.html; exec httpd -f -h /www";

#[test]
fn a_pool_runs_its_own_services_and_fails_over() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    bed.shoal_up(1)?;
    for host in 1..3 {
        let token = bed.host(0).shoal(["token", "--pool", "edge"])?.trim().to_owned();
        let member = format!("{}:{}", bed.host(0).address(), tests::shoal::PORT);
        bed.host_mut(host).shoal_settings().join(&member, &token);
        bed.host_mut(host).start_shoal()?;
    }
    bed.wait_members(&[0, 1, 2], secs(60))?;
    bed.wait_initial_sync()?;
    let page = bed.directory().join("page");
    std::fs::write(&page, "from the pool")?;
    let create = |flags: &str, script: &str| {
        let line = format!("service create --detach {flags} {BUSYBOX} sh -c");
        bed.host(0).docker_by_shoal_with(&Vec::from_iter(line.split(' ').chain([script])))
    };
    bed.host(0).docker_by_shoal(["secret", "create", "page", &page.to_string_lossy()])?;
    bed.host(0).docker_by_shoal([
        "network",
        "create",
        "-d",
        "overlay",
        "-o",
        "encrypted",
        "front",
    ])?;
    create("--name agent --mode global", "exec sleep 1d")?;
    create(
        "--name web --label shoal.pool=edge --replicas 2 --secret page --network front -p 8080:80",
        SERVE,
    )?;
    wait_for("one replica on each host of the pool", secs(90), || {
        (1..3).try_for_each(|host| bed.running_on(&[host], "web").is_exactly(1))
    })?;
    // A task with a volume is not rebalanced, so the replicated service has none.
    create(
        "--name cache --label shoal.pool=edge --mode global --mount source=cache,target=/cache",
        "exec sleep 1d",
    )?;
    bed.wait_running_on(&[1, 2], "cache", 2, secs(60))?;
    bed.wait_running_on(&[0], "agent", 1, secs(60))?;
    bed.wait_running("agent", 1, secs(60))?;

    let fetch = "for it in $(nslookup tasks.web | awk '/^Address: /{print $2}'); do timeout 3 wget -q -O - $it; done";
    wait_for("a replica to reach both replicas over the overlay network", secs(60), || {
        let pages = bed.host(0).shoal(["exec", "web.1", "sh", "-c", fetch]);
        let pages = pages.unwrap_or_else(|error| format!("{error:#}"));
        require(pages.matches("from the pool").count() == 2, pages)
    })?;
    let logs = wait_for("the logs of both hosts", secs(60), || {
        let logs = bed.host(0).docker_by_shoal(["service", "logs", "web"])?;
        ensure!(logs.contains("@h1") && logs.contains("@h2"), "{logs}");
        Ok(logs)
    })?;
    // The logs include a replica that was rebalanced, because it started before the hosts knew each other.
    ensure!(matches!(logs.matches("started").count(), 2 | 3), "{logs}");
    let refusal = bed.host(1).shoal_refuses(["service", "scale", "web=0"])?;
    ensure!(refusal.contains("restricted host"), "{refusal}");

    bed.crash(2)?;
    bed.wait_running_on(&[1], "web", 2, secs(60))?;
    let status = bed.host(0).shoal(["status"])?;
    ensure!(!status.contains("minority") && !status.contains("majority"), "{status}");
    // Without any member, the pool keeps serving, also after a restart of shoal.
    bed.crash(0)?;
    bed.host_mut(1).kill_shoal()?;
    bed.host_mut(1).start_shoal()?;
    let url = format!("http://{}:8080", bed.host(1).address());
    wait_for_text("from the pool", secs(60), || {
        bed.host(1).tool(&["curl", "-sS", "-m", "2", &url])
    })?;
    bed.wait_running_on(&[1], "web", 2, secs(60))?;
    bed.done()
}
