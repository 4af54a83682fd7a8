//! Engines that answer every request four seconds late: a deploy, the drain of a database and a backup all complete.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::engine_proxy::{EngineFault, EngineProxy};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, require, secs, wait_for};

const TIMEOUT: Duration = secs(360);
/// Continues the sequence of numbers in its volume, and reports the last one when it is stopped.
const COUNTER: &str = "n=$(tail -n 1 /data/n); trap 'echo $n >/out/last; exit' TERM; echo $n >/out/first; \
    while :; do n=$((n+1)); echo $n >>/data/n; sleep 0.2; done";

#[test]
fn a_stack_is_deployed_and_its_database_is_drained_and_backed_up() -> Result<()> {
    let mut bed = Testbed::with(Options::hosts(3))?;
    let mut proxies = Vec::new();
    for host in 0..3 {
        proxies.push(EngineProxy::install(bed.host_mut(host))?);
    }
    bed.shoal_up_all()?;
    let root = bed.directory().to_owned();
    let dir = root.display();
    for name in ["out", "target", "shop"] {
        fs::create_dir(root.join(name))?;
    }
    let stack = serde_json::json!({
        "services": {
            "web": {
                "image": BUSYBOX, "command": "sleep 1d", "stop_signal": "SIGKILL", "secrets": ["password"],
                "deploy": { "replicas": 2 },
            },
            "db": {
                "image": BUSYBOX, "command": ["sh", "-c", COUNTER.replace('$', "$$")],
                "volumes": ["data:/data", format!("{dir}/out:/out")],
                "deploy": { "labels": { "shoal.backup.exclude": "/out" } },
            },
        },
        "x-shoal": { "host_paths": [format!("{dir}/out")] },
        "secrets": { "password": { "file": "./password" } },
        "volumes": { "data": { "labels": { "shoal.copies": "1" } } },
    });
    fs::write(root.join("shop/compose.yaml"), stack.to_string())?;
    fs::write(root.join("shop/password"), "secret")?;
    let shoal = |line: &str| {
        let output = bed.host(0).shoal_try(&Vec::from_iter(line.split(' ')), TIMEOUT)?;
        ensure!(output.status.success(), "shoal {line}: {output:?}");
        Ok(output.stdout)
    };
    shoal(&format!("backup target add nas {dir}/target"))?;

    let watch = bed.watch();
    for proxy in &proxies {
        proxy.set_faults(&[("HTTP", EngineFault::Delay(secs(4)))]);
    }
    bed.wait_output(0, &["status"], "engine is slow", TIMEOUT)?;
    shoal(&format!("deploy --yes -f {dir}/shop/compose.yaml"))?;
    bed.wait_copied("shop_data", 1, TIMEOUT)?;
    let writer = bed.running("shop_db").first()?.0;
    let moved_web = bed.running_on(&[writer], "shop_web").total();

    shoal(&format!("node drain --wait h{writer}"))?;
    let read = |name: &str| {
        anyhow::Ok(fs::read_to_string(root.join("out").join(name))?.trim().parse::<usize>()?)
    };
    let resumed = wait_for("the database on another host", TIMEOUT, || read("first"))?;
    ensure!(resumed == read("last")?, "the drain has lost writes");

    shoal("backup run")?;
    shoal(&format!("backup fetch shop_data -o {dir}/data.tar"))?;
    let saved = bed.host(0).tool(&["tar", "-xOf", &format!("{dir}/data.tar"), "./n"])?;
    let count = saved.lines().count();
    ensure!(count >= resumed && saved.lines().eq((1..=count).map(|n| n.to_string())), "{saved}");

    let starts = ["shop_db", "shop_web"].map(|service| watch.starts(service).len());
    ensure!(starts == [2, 2 + moved_web], "{:?}", watch.events());
    let tasks =
        bed.host(0).docker_by_shoal(["service", "ps", "--no-trunc", "shop_db", "shop_web"])?;
    ensure!(!tasks.contains("Failed") && !tasks.contains("Rejected"), "{tasks}");
    let events = shoal("events")?;
    ensure!(!events.contains("failed") && !events.contains("not responding"), "{events}");

    proxies.iter().for_each(|proxy| proxy.set_faults(&[]));
    wait_for("the warning to end", TIMEOUT, || {
        let status = bed.host(0).shoal(["status"]).context("status")?;
        require(!status.contains("engine is slow"), status)
    })?;
    bed.done()
}
