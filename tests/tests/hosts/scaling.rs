//! Autoscaling on real hosts. The rate of CPU-bound requests rises, stays high through a deploy, a partition and a host
//! crash, and then drops to zero.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::load::{get, in_netns};
use tests::worker::{self, desired_replicas};
use tests::{Options, Testbed, holds_for, require, secs, wait_for};

const TIMEOUT: Duration = secs(120);

#[test]
fn autoscaling_tracks_request_load() -> Result<()> {
    let flags = vec![worker::INGRESS_FLAG.into()];
    let mut bed = Testbed::cluster_with(Options { flags, ..Options::hosts(3) })?;
    // The coordinator will be crashed and the test queries h0, so recreate the service until they differ.
    let coordinator = loop {
        worker::create(bed.host(0), "1..6")?;
        match bed.coordinator_of("web")? {
            0 => _ = bed.host(0).docker_by_shoal(["service", "rm", "web"])?,
            coordinator => break coordinator,
        }
    };
    bed.wait_running("web", 1, TIMEOUT)?;
    let clients = Clients::start(&bed)?;
    // Under light load one replica is enough, and the autoscaler learns the cost of a request.
    clients.set_active(1);
    std::thread::sleep(secs(40));
    ensure!(desired_replicas(&bed, 1)? == 1, "{}", explain(&bed)?);

    clients.set_active(30);
    wait_for("more replicas", TIMEOUT, || at_least(&bed, 3))?;
    // Three times this load would exceed the maximum replica count.
    let plan = bed.wait_output(2, &["plan", "--load", "3x"], "but its maximum is 6", TIMEOUT)?;
    ensure!(plan.contains("web would need"), "{plan}");
    // A deploy that specifies one replica does not undo the scale-up.
    let update = ["service", "update", "--detach", "--replicas", "1", "--env-add", "V=2", "web"];
    bed.wait_synced()?;
    // The update is out of sequence if the autoscaler writes between the CLI's two requests.
    let text = wait_for("the update", TIMEOUT, || bed.host(1).docker_by_shoal(update))?;
    bed.wait_synced()?;
    ensure!(desired_replicas(&bed, 2)? >= 3, "{text}: {}", explain(&bed)?);
    ensure!(
        explain(&bed)?.contains("it autoscales between 1 and 6 replicas"),
        "{}",
        explain(&bed)?
    );
    // Neither does a network partition, on either side.
    let before = desired_replicas(&bed, 1)?;
    bed.wait_synced()?;
    bed.partition(&[&[0, 1], &[2]])?;
    for index in 0..3 {
        let lowered = || {
            let now = desired_replicas(&bed, index)?;
            require(now >= before, format!("h{index} lowered {before} to {now}"))
        };
        holds_for("the replica count", secs(5), lowered)?;
    }
    bed.heal()?;
    wait_for("the same replica count after healing", TIMEOUT, || at_least(&bed, before))?;
    // Neither does the loss of the coordinator.
    bed.crash(coordinator)?;
    wait_for("the replicas of the lost host", TIMEOUT, || at_least(&bed, 3))?;

    clients.set_active(0);
    wait_for("fewer replicas", secs(600), || {
        let now = desired_replicas(&bed, 0)?;
        require(now <= 2, format!("{now} desired"))
    })?;
    ensure!(clients.served.load(Ordering::Relaxed) > 20, "too few requests succeeded");
    bed.done()
}

#[test]
fn autoscaling_tracks_memory_and_queue_and_stops_at_zero() -> Result<()> {
    let bed = Testbed::cluster(2)?;
    let create = |name: &str, flags: &[&str], script: &str| {
        let create = ["service", "create", "--detach", "--name", name, "--stop-signal=SIGKILL"];
        let labels = ["--label=shoal.scale.warmup=0s"];
        bed.host(0).docker_by_shoal_with(
            &[&create[..], &labels, flags, &[BUSYBOX, "sh", "-c", script]].concat(),
        )
    };
    let queue = [
        "--label=shoal.scale=1..6",
        "--label=shoal.scale.metric=queue",
        "--label=shoal.scale.per-replica=10",
        "--health-cmd=echo shoal.load=25",
        "--health-interval=2s",
    ];
    create("worker", &queue, "exec sleep 1d")?;
    let memory =
        ["--label=shoal.scale=1..2", "--label=shoal.scale.metric=memory", "--reserve-memory=10m"];
    create("cache", &memory, "head -c 20000000 /dev/zero >/dev/shm/data; exec sleep 1d")?;
    bed.wait_running("worker", 3, TIMEOUT)?;
    bed.wait_running("cache", 2, TIMEOUT)?;
    bed.wait_output(1, &["explain", "worker"], "its load was 25.0", TIMEOUT)?;

    bed.host(1).scale("worker", 0)?;
    bed.wait_running("worker", 0, TIMEOUT)?;
    holds_for("the service to stay stopped", secs(5), || bed.running("worker").is_exactly(0))?;
    bed.host(1).shoal(["service", "scale", "--detach", "worker=2..2"])?;
    bed.wait_running("worker", 2, TIMEOUT)?;
    let output = bed.host(0).shoal_try(
        &["service", "update", "--detach", "--label-rm=shoal.scale", "worker"],
        TIMEOUT,
    )?;
    ensure!(output.stderr.contains("is no longer autoscaled"), "{output:?}");
    bed.done()
}

fn explain(bed: &Testbed) -> Result<String> {
    bed.host(0).shoal(["explain", "web"])
}

/// Checks that at least `replicas` are desired and running.
fn at_least(bed: &Testbed, replicas: u64) -> Result<()> {
    let desired = desired_replicas(bed, 0)?;
    let running = bed.running("web").total() as u64;
    require(
        desired >= replicas && running >= replicas,
        format!("{desired} desired, {running} running"),
    )
}

/// An adjustable number of clients that each send sequential requests to the first host.
struct Clients {
    now: Arc<AtomicU64>,
    served: Arc<AtomicU64>,
}

const MAX_CLIENTS: u64 = 30;

impl Clients {
    fn start(bed: &Testbed) -> Result<Self> {
        let pid = bed.host(0).engine_pid()?;
        let target = SocketAddr::new(bed.host(0).address().parse()?, worker::PORT);
        let (now, served) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        for client_index in 0..MAX_CLIENTS {
            let (now, served) = (Arc::downgrade(&now), Arc::clone(&served));
            in_netns(pid, move || {
                // The clients stop when the test ends.
                while let Some(now) = now.upgrade() {
                    if client_index >= now.load(Ordering::Relaxed) {
                        std::thread::sleep(Duration::from_millis(100));
                        continue;
                    }
                    let sent_at = Instant::now();
                    let response = get(pid, target, "any", worker::PATH);
                    served.fetch_add(
                        u64::from(response.is_ok_and(|(s, _)| s == "200")),
                        Ordering::Relaxed,
                    );
                    // A single client keeps a replica busy for at most 20% of the time, however slow the machine is.
                    let alone = now.load(Ordering::Relaxed) == 1;
                    let pause = if alone { sent_at.elapsed() * 4 } else { Duration::ZERO };
                    std::thread::sleep(pause.max(Duration::from_millis(300)));
                }
            })?;
        }
        Ok(Self { now, served })
    }

    fn set_active(&self, count: u64) {
        self.now.store(count, Ordering::Relaxed);
    }
}
