//! Replicas that follow their load, on real hosts: requests that each take processor time come five times as often, through
//! a deploy and the crash of a host, and then cease.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::load::{answer, inside};
use tests::worker::{self, wanted};
use tests::{Testbed, holds_for, secs, wait_for};

const SETTLE: Duration = secs(120);

#[test]
fn replicas_follow_the_requests() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    for index in 0..3 {
        bed.host_mut(index).shoal_settings().flags = vec![worker::ENTRY.into()];
    }
    bed.shoal_up_all()?;
    // Who decides about it is to be lost, and this test asks the first host.
    let steward = loop {
        worker::create(bed.host(0), "1..6")?;
        match steward(&bed)? {
            0 => _ = bed.host(0).docker_by_shoal(["service", "rm", "web"])?,
            steward => break steward,
        }
    };
    bed.wait_running("web", 1, SETTLE)?;
    let visitors = Visitors::start(&bed)?;
    // Little to do: one is enough, and what a request takes is learnt.
    visitors.come(1);
    std::thread::sleep(secs(40));
    ensure!(wanted(&bed, 1)? == 1, "{}", why(&bed)?);

    visitors.come(30);
    wait_for("more replicas", SETTLE, || at_least(&bed, 3))?;
    // Three times as much is more than these may become.
    let plan = bed.host(2).shoal(["plan", "--load", "3x"])?;
    ensure!(plan.contains("web would need") && plan.contains("and may have 6"), "{plan}");
    // A deploy that knows of one replica does not undo it.
    let update = ["service", "update", "--detach", "--replicas", "1", "--env-add", "V=2", "web"];
    let said = bed.host(1).docker_by_shoal(update)?;
    ensure!(wanted(&bed, 2)? >= 3, "{said}: {}", why(&bed)?);
    ensure!(why(&bed)?.contains("its replicas follow the load, from 1 to 6"), "{}", why(&bed)?);
    // Nor does a cut in the middle of it, on either side.
    let before = wanted(&bed, 1)?;
    bed.cut(&[&[0, 1], &[2]])?;
    for index in 0..3 {
        let lowered = || match wanted(&bed, index).map_err(|error| format!("{error:#}")) {
            Ok(now) if now < before => Err(format!("h{index} lowered {before} to {now}")),
            Ok(_) => Ok(()),
            Err(error) => Err(error),
        };
        holds_for("nothing to be lowered", secs(5), lowered)?;
    }
    bed.heal()?;
    wait_for("one cluster with as many replicas", SETTLE, || at_least(&bed, before))?;
    // Nor does the loss of whoever decides.
    bed.crash(steward)?;
    wait_for("the replicas of the lost host", SETTLE, || at_least(&bed, 3))?;

    visitors.come(0);
    wait_for("fewer replicas", secs(600), || {
        let now = wanted(&bed, 0).map_err(|error| format!("{error:#}"))?;
        if now <= 2 { Ok(()) } else { Err(format!("{now} wanted")) }
    })?;
    ensure!(visitors.served.load(Ordering::Relaxed) > 20, "hardly anything was answered");
    bed.done()
}

#[test]
fn replicas_follow_memory_and_a_reported_queue_and_zero_stops_them() -> Result<()> {
    let mut bed = Testbed::up(2)?;
    bed.shoal_up_all()?;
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
    bed.wait_running("worker", 3, SETTLE)?;
    bed.wait_running("cache", 2, SETTLE)?;
    bed.wait_said(1, &["explain", "worker"], "its load was 25.0", SETTLE)?;

    bed.host(1).docker_by_shoal(["service", "scale", "--detach", "worker=0"])?;
    bed.wait_running("worker", 0, SETTLE)?;
    holds_for("the service to stay stopped", secs(5), || bed.running("worker").is_exactly(0))?;
    bed.host(1).shoal(["service", "scale", "--detach", "worker=2..2"])?;
    bed.wait_running("worker", 2, SETTLE)?;
    let output = bed.host(0).shoal_try(
        &["service", "update", "--detach", "--label-rm=shoal.scale", "worker"],
        SETTLE,
    )?;
    ensure!(output.stderr.contains("is no longer autoscaled"), "{output:?}");
    bed.done()
}

/// The host that decides about the service.
fn steward(bed: &Testbed) -> Result<usize> {
    let ask = |words: [&str; 5]| bed.host(0).docker_by_shoal(words);
    let service = ask(["service", "inspect", "--format", "{{.ID}}", "web"])?.trim().parse()?;
    let mut nodes = Vec::new();
    for index in 0..3 {
        let id = ask(["node", "inspect", "--format", "{{.ID}}", &format!("h{index}")])?;
        nodes.push(id.trim().parse()?);
    }
    let steward = placement::steward(service, nodes.iter().copied());
    nodes.iter().position(|node| Some(*node) == steward).context("nobody decides")
}

fn why(bed: &Testbed) -> Result<String> {
    bed.host(0).shoal(["explain", "web"])
}

/// So many are wanted, and as many run.
fn at_least(bed: &Testbed, replicas: u64) -> Result<(), String> {
    let wanted = wanted(bed, 0).map_err(|error| format!("{error:#}"))?;
    let running = bed.running("web").total() as u64;
    if wanted >= replicas && running >= replicas {
        Ok(())
    } else {
        Err(format!("{wanted} wanted, {running} run"))
    }
}

/// People who ask the first host, one request after the other, so many at a time.
struct Visitors {
    now: Arc<AtomicU64>,
    served: Arc<AtomicU64>,
}

const MOST: u64 = 30;

impl Visitors {
    fn start(bed: &Testbed) -> Result<Self> {
        let pid = bed.host(0).dockerd().context("no engine runs")?.pid;
        let target = SocketAddr::new(bed.host(0).address().parse()?, worker::PORT);
        let (now, served) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
        for one in 0..MOST {
            let (now, served) = (Arc::downgrade(&now), Arc::clone(&served));
            inside(pid, move || {
                // They leave when the test ends.
                while let Some(now) = now.upgrade() {
                    if one >= now.load(Ordering::Relaxed) {
                        std::thread::sleep(Duration::from_millis(100));
                        continue;
                    }
                    let asked = Instant::now();
                    let answered = answer(pid, target, "any", worker::PATH);
                    served.fetch_add(
                        u64::from(answered.is_ok_and(|(s, _)| s == "200")),
                        Ordering::Relaxed,
                    );
                    // Whoever comes alone keeps a replica busy for a fifth of the time at most, however slow the machine is.
                    let alone = now.load(Ordering::Relaxed) == 1;
                    let rests = if alone { asked.elapsed() * 4 } else { Duration::ZERO };
                    std::thread::sleep(rests.max(Duration::from_millis(300)));
                }
            })?;
        }
        Ok(Self { now, served })
    }

    fn come(&self, many: u64) {
        self.now.store(many, Ordering::Relaxed);
    }
}
