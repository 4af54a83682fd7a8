//! Replicated volumes. A container appends a counter to a file in its volume, and must continue the sequence on
//! whichever host it starts.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, require, secs, wait_for, wait_for_text, words};

const TIMEOUT: Duration = secs(90);
const PER_SECOND: u64 = 20;
/// Numbers that a crash may lose: the five-second interval, one round, and the delays of a busy machine.
const MAX_LOST: u64 = 15 * PER_SECOND;

/// Continues from the last stored number. `latest` is written after `all`, so it is never ahead in a consistent
/// snapshot.
const COUNT: &str = "cd /data; touch all; [ -s first ] || hostname >first; n=$(tail -n 1 all); n=${n:-0}; \
    while :; do n=$((n+1)); echo $n >>all; echo $n >next; mv next latest; sleep 0.05; done";

fn create(bed: &Testbed, copies: u32, labels: &[&str]) -> Result<()> {
    create_many(bed, (1, "numbers"), copies, labels)
}

fn create_many(
    bed: &Testbed,
    (replicas, source): (usize, &str),
    copies: u32,
    labels: &[&str],
) -> Result<()> {
    let mount =
        format!("type=volume,source={source},target=/data,volume-label=shoal.copies={copies}");
    let count = replicas.to_string();
    let mut create = words(
        "service create --detach --name db --replicas {} --stop-grace-period 1s --mount {}",
        &[&count, &mount],
    );
    create.extend(labels.iter().flat_map(|label| ["--label", label]));
    create.extend([BUSYBOX, "sh", "-c", COUNT]);
    bed.host(0).docker_by_shoal_with(&create)?;
    bed.wait_running("db", replicas, TIMEOUT)
}

/// Returns the host that runs the service.
fn writer(bed: &Testbed) -> Result<usize> {
    let count = bed.running("db");
    count.is_exactly(1)?;
    Ok(count.first()?.0)
}

/// Returns the last number, after checking that the sequence has no gaps and that `latest` is not ahead of it.
fn last_number(bed: &Testbed, host: usize, volume: &str) -> Result<u64> {
    let latest: u64 = bed.host(host).read_volume_file(volume, "latest")?.trim().parse()?;
    let all = bed.host(host).read_volume_file(volume, "all")?;
    let mut last = 0;
    for line in all.lines() {
        let number: u64 = line.parse().with_context(|| format!("{line:?} after {last}"))?;
        ensure!(number == last + 1, "{number} follows {last} on h{host}");
        last = number;
    }
    ensure!(latest <= last, "{latest} was written after {last}");
    Ok(last)
}

#[test]
fn volume_data_survives_a_drain_and_a_crash() -> Result<()> {
    let mut bed = Testbed::cluster_with(Options::current(3))?;
    create(&bed, 1, &["shoal.partition=available"])?;
    let first = writer(&bed)?;
    let copies = bed.wait_copied("numbers", 1, TIMEOUT)?;

    // The what-if plan shows which copy would survive a crash, and its age.
    let (name, standby) = (format!("h{first}"), format!("h{}", copies[0]));
    let plan_reports = |kill: &[&str], expected: String| {
        wait_for_text(&expected, TIMEOUT, || {
            Ok(bed.host(0).shoal_try(&[&["plan"], kill].concat(), TIMEOUT)?.stdout)
        })
    };
    plan_reports(&["--kill", &name], format!("left with its copy on {standby} (in sync, "))?;
    plan_reports(
        &["--kill", &name, "--kill", &standby],
        "numbers would be left with no copy".into(),
    )?;

    // A planned move loses nothing.
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "drain", &name])?;
    let others: Vec<usize> = (0..3).filter(|host| *host != first).collect();
    bed.wait_running_on(&others, "db", 1, TIMEOUT)?;
    let second = writer(&bed)?;
    ensure!(copies == [second], "the task moved to h{second}, its copy was on {copies:?}");
    let before = last_number(&bed, first, "numbers")?;
    wait_for("the counter to advance", TIMEOUT, || is_advancing(&bed, second, before))?;
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "active", &name])?;

    // A crash loses only the last few seconds.
    bed.wait_standby("numbers", second, TIMEOUT)?;
    let before = last_number(&bed, second, "numbers")?;
    bed.crash(second)?;
    let others: Vec<usize> = (0..3).filter(|host| *host != second).collect();
    bed.wait_running_on(&others, "db", 1, TIMEOUT)?;
    let third = writer(&bed)?;
    let after = last_number(&bed, third, "numbers")?;
    ensure!(after + MAX_LOST > before, "{after} is left of {before}");
    wait_for_text("continues as it was up to", TIMEOUT, || {
        bed.host(third).docker_by_shoal(["service", "ps", "--no-trunc", "db"])
    })?;

    // The next task has lost nothing.
    bed.host(0).docker_by_shoal(["service", "update", "--force", "--detach", "db"])?;
    wait_for("a task without the note", TIMEOUT, || {
        let tasks = bed.host(third).docker_by_shoal(["service", "ps", "--no-trunc", "db"])?;
        require(tasks.contains(" Running ") && !tasks.contains("continues as it was"), tasks)
    })?;
    bed.wait_running_on(&[third], "db", 1, TIMEOUT)?;

    // Writes that only the crashed host has become a conflict copy there.
    bed.restart(second)?;
    let conflict_copy = wait_for("a conflict copy of the last writes", TIMEOUT, || {
        let output = bed.host(third).shoal(["conflicts", "ls"])?;
        let name = output.split_whitespace().find(|word| word.starts_with("numbers.kept-"));
        name.map(|name| name.trim_end_matches(':').to_owned()).context(output)
    })?;
    let alone = last_number(&bed, second, &conflict_copy)?;
    ensure!(alone >= before, "{alone} of {before} are in the conflict copy");
    pruned_volume_is_restored(&mut bed, third)?;
    bed.done()
}

/// Nobody chooses a partition policy, and the hosts join with the token.
#[test]
fn a_standby_that_is_cut_off_never_replaces_the_writer_of_a_growing_cluster() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    bed.shoal_up(1)?;
    create(&bed, 1, &[])?;
    let task = bed.running("db").ids();
    for (members, reason) in [(2, "force-promote numbers --node h1"), (3, "no majority")] {
        bed.join_with_token(members - 1)?;
        let all = Vec::from_iter(0..members);
        bed.wait_members(&all, TIMEOUT)?;
        let standby = bed.wait_standby("numbers", 0, TIMEOUT)?;
        wait_for("the failover to be manual only with two hosts", TIMEOUT, || {
            let volumes = bed.host(standby).shoal(["volume", "ls"])?;
            require(volumes.contains("manual failover") == (members == 2), volumes)
        })?;
        let others = Vec::from_iter((0..3).filter(|host| *host != standby));
        bed.partition(&[&others, &[standby]])?;
        bed.wait_output(standby, &["status"], reason, TIMEOUT)?;
        let before = last_number(&bed, 0, "numbers")?;
        bed.heal()?;
        bed.wait_members(&all, TIMEOUT)?;
        wait_for("the counter to advance", TIMEOUT, || is_advancing(&bed, 0, before))?;
        ensure!(bed.running("db").ids() == task, "the task was replaced among {members} hosts");
    }
    bed.wait_standby("numbers", 0, TIMEOUT)?;
    bed.crash(0)?;
    bed.wait_running_on(&[1, 2], "db", 1, TIMEOUT)?;
    bed.done()
}

/// An operator deletes the volume on the writer's engine while the service is stopped. The resulting empty volume must
/// not replace the data.
fn pruned_volume_is_restored(bed: &mut Testbed, host: usize) -> Result<()> {
    bed.wait_copied("numbers", 1, TIMEOUT)?;
    let before = last_number(bed, host, "numbers")?;
    let first = bed.host(host).read_volume_file("numbers", "first")?;
    bed.host(host).scale("db", 0)?;
    bed.wait_running("db", 0, TIMEOUT)?;
    // The anchor container protects the volume, and a running shoal would replace it at once.
    bed.host_mut(host).stop_shoal()?;
    wait_for("the volume to be removed", TIMEOUT, || {
        let users = bed.host(host).docker(["ps", "--all", "--quiet", "--filter", "volume=numbers"]);
        for user in users?.lines() {
            let _ = bed.host(host).docker(["rm", "--force", user]);
        }
        bed.host(host).docker(["volume", "rm", "numbers"])
    })?;
    bed.host_mut(host).start_shoal()?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;
    for other in (0..3).filter(|other| *other != host) {
        let pause = ["node", "update", "--availability", "pause", &format!("h{other}")];
        bed.host(host).docker_by_shoal(pause)?;
    }
    bed.wait_synced()?;
    bed.host(host).scale("db", 1)?;
    bed.wait_running_on(&[host], "db", 1, TIMEOUT)?;
    wait_for("the counter to advance", TIMEOUT, || is_advancing(bed, host, before))?;
    ensure!(
        bed.host(host).read_volume_file("numbers", "first")? == first,
        "the task started from an empty volume"
    );
    Ok(())
}

/// `fenced` is the default with three or more hosts.
#[test]
fn fenced_volume_has_one_writer_and_fails_over_quickly() -> Result<()> {
    let mut bed = Testbed::cluster_with(Options::current(3))?;
    create(&bed, 1, &[])?;
    let first = writer(&bed)?;
    let standby = bed.wait_copied("numbers", 1, TIMEOUT)?[0];
    // The first round may precede the first write.
    wait_for("the standby to have numbers", TIMEOUT, || last_number(&bed, standby, "numbers"))?;
    let container = bed.running("db").ids();

    // Without shoal, a host cannot know whether another has taken over, so the container is frozen until shoal returns.
    bed.host_mut(first).kill_shoal()?;
    wait_for("the container to be frozen", TIMEOUT, || is_frozen(&bed, first))?;
    bed.host_mut(first).start_shoal()?;
    let before = last_number(&bed, first, "numbers")?;
    wait_for("the counter to advance", TIMEOUT, || is_advancing(&bed, first, before))?;
    ensure!(bed.running("db").ids() == container, "the container was replaced");

    // A partitioned writer is frozen before another host takes over.
    let others: Vec<usize> = (0..3).filter(|host| *host != first).collect();
    bed.partition(&[&others, &[first]])?;
    bed.wait_running_on(&others, "db", 1, TIMEOUT)?;
    let alone = last_number(&bed, first, "numbers")?;
    let second = bed.running_on(&others, "db").first()?.0;
    let before = last_number(&bed, second, "numbers")?;
    wait_for("the new writer's counter to advance", TIMEOUT, || {
        is_advancing(&bed, second, before)
    })?;
    let later = last_number(&bed, first, "numbers")?;
    ensure!(alone == later, "the old writer wrote {alone} to {later} while h{second} was writing");
    bed.heal()?;
    bed.wait_running_on(&others, "db", 1, TIMEOUT)?;
    bed.wait_running("db", 1, TIMEOUT)?;
    let before = last_number(&bed, second, "numbers")?;
    wait_for("the counter to advance", TIMEOUT, || is_advancing(&bed, second, before))?;
    bed.done()
}

/// Rebalancing is a planned move like a drain, but happens automatically.
#[test]
fn rebalancing_moves_a_replica_with_all_its_data() -> Result<()> {
    let quick = Options { profile: Some("local".to_owned()), ..Options::hosts(3) };
    let bed = Testbed::cluster_with(quick)?;
    create_many(&bed, (3, "numbers-{{.Task.Slot}}"), 2, &["shoal.rebalance=true"])?;
    for slot in 1..=3 {
        bed.wait_copied(&format!("numbers-{slot}"), 2, TIMEOUT)?;
    }
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "drain", "h2"])?;
    bed.wait_running_on(&[0, 1], "db", 3, TIMEOUT)?;
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "active", "h2"])?;
    wait_for("one replica on each host", TIMEOUT * 2, || {
        let item = |host: usize| bed.running_on(&[host], "db").is_exactly(1);
        (0..3).try_for_each(item)
    })?;
    bed.wait_output(0, &["service", "ps", "--no-trunc", "db"], "to rebalance the load", TIMEOUT)?;
    for (host, container) in bed.running("db").containers() {
        let slot = container.slot.context("the container has no slot")?;
        last_number(&bed, host, &format!("numbers-{slot}"))?;
    }
    let conflicts = bed.host(0).shoal(["conflicts", "ls"])?;
    ensure!(!conflicts.contains("kept-"), "writes did not reach the next host: {conflicts}");
    bed.done()
}

/// One host has a small disk for volumes. It discards a copy that does not fit, and another host gets the copy instead.
#[test]
fn copy_that_does_not_fit_is_discarded() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    let small = bed.host(1).directory().join("docker/volumes").display().to_string();
    let disk = bed.host(1).directory().join("small.ext4").display().to_string();
    let mount = format!(
        "truncate -s 64M '{disk}'; mkfs.ext4 -q -F -m 0 '{disk}'; mount -o loop '{disk}' '{small}'"
    );
    bed.host(1).tool(&["sh", "-c", &mount])?;
    let free = |bed: &Testbed| -> Result<u64> {
        let output = bed.host(1).tool(&["stat", "--file-system", "--format", "%a", &small])?;
        Ok(output.trim().parse()?)
    };
    let before = free(&bed)?;
    bed.shoal_up_all()?;
    let drain = ["node", "update", "--availability", "drain", "h1"];
    bed.host(0).docker_by_shoal(drain)?;
    bed.wait_synced()?;
    let mount = "type=volume,source=numbers,target=/data,volume-label=shoal.copies=1";
    // Highly compressible, so the transfer is far smaller than the file.
    let fill = "cd /data; yes shoal | head -c 100000000 >text; touch written; exec sleep 1d";
    let create = ["service", "create", "--detach", "--name", "db", "--mount", mount];
    let placement = ["--constraint", "node.hostname!=h2", "--stop-signal", "SIGKILL"];
    let run = [BUSYBOX, "sh", "-c", fill];
    bed.host(0).docker_by_shoal_with(&[&create[..], &placement, &run].concat())?;
    wait_for("the file to be written", TIMEOUT, || {
        bed.host(0).read_volume_file("numbers", "written").map(drop)
    })?;
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "active", "h1"])?;
    bed.wait_output(2, &["volume", "ls"], "has no space for a copy", TIMEOUT)?;
    wait_for("the disk space to be freed", TIMEOUT, || {
        let now = free(&bed)?;
        require(now * 10 > before * 9, format!("{now} of {before} blocks"))
    })?;
    bed.host(0).docker_by_shoal_with(&words(
        "service update --detach --constraint-rm node.hostname!=h2 db",
        &[],
    ))?;
    ensure!(bed.wait_copied("numbers", 1, TIMEOUT)? == [2]);
    bed.done()
}

/// Builds an image with the shared libraries of the shoal binary. The binary is large, so the container mounts it.
fn import_shoal(bed: &Testbed, program: &str) -> Result<()> {
    let root = bed.directory().join("own");
    // The binary of a release has no shared libraries.
    std::fs::create_dir(&root)?;
    let linked = std::process::Command::new("ldd").arg(program).output()?;
    let linked = String::from_utf8(linked.stdout)?;
    let libraries = linked.split_whitespace().filter(|word| word.starts_with('/'));
    for from in libraries {
        let to = root.join(from.trim_start_matches('/'));
        std::fs::create_dir_all(to.parent().context("no parent directory")?)?;
        std::fs::copy(from, to)?;
    }
    let tarball = bed.directory().join("own.tar").display().to_string();
    bed.host(0).tool(&["tar", "-C", &root.display().to_string(), "-cf", &tarball, "."])?;
    let entry = "ENTRYPOINT [\"/shoal\"]";
    bed.host(0).docker(["import", "--change", entry, &tarball, "shoal:own"])?;
    Ok(())
}

/// The engine kills all of a container's processes when it stops. The lease keeper, which freezes the writers, must
/// survive that.
#[test]
fn fencing_works_when_shoal_runs_in_a_container() -> Result<()> {
    let bed = Testbed::with(Options::current(1))?;
    let host = bed.host(0);
    let up = host.shoal_up_argv()?;
    import_shoal(&bed, &up[0])?;
    let dir = host.directory().display().to_string();
    let dir = format!("{dir}:{dir}");
    let binary = format!("{}:/shoal:ro", up[0]);
    let mut run = vec!["run", "--detach", "--name", "shoal", "--network", "host", "--pid", "host"];
    run.extend(["--cgroupns", "host", "--security-opt", "seccomp=unconfined"]);
    // Not every test machine can grant everything that `--privileged` implies.
    run.extend(
        ["SYS_ADMIN", "NET_ADMIN", "NET_RAW", "SYS_PTRACE"]
            .iter()
            .flat_map(|item| ["--cap-add", *item]),
    );
    run.extend(["-v", &binary, "-v", &dir, "-v", "/sys/fs/cgroup:/sys/fs/cgroup", "shoal:own"]);
    run.extend(up[1..].iter().map(String::as_str));
    host.docker_with(&run)?;
    wait_for("shoal to respond", TIMEOUT, || host.shoal(["status"]))?;
    create(&bed, 1, &["shoal.partition=fenced"])?;
    wait_for("the first number", TIMEOUT, || is_advancing(&bed, 0, 0))?;
    let container = bed.running("db").ids();
    host.docker(["stop", "--time", "1", "shoal"])?;
    wait_for("the container to be frozen", TIMEOUT, || is_frozen(&bed, 0))?;
    let before = last_number(&bed, 0, "numbers")?;
    host.docker(["start", "shoal"])?;
    wait_for("the counter to advance", TIMEOUT, || is_advancing(&bed, 0, before))?;
    ensure!(bed.running("db").ids() == container, "the container was replaced");
    host.docker(["rm", "--force", "shoal"])?;
    // The lease keeper has left the host's cgroup, so the testbed would not kill it. The brackets stop the script from
    // matching itself.
    let end = format!(
        "grep -las '[l]ease-keeper.{}' /proc/[0-9]*/cmdline | cut -d / -f 3 | xargs kill; true",
        host.directory().display()
    );
    host.tool(&["sh", "-c", &end])?;
    bed.done()
}

fn is_advancing(bed: &Testbed, host: usize, before: u64) -> Result<()> {
    let now = last_number(bed, host, "numbers")?;
    require(now > before, format!("{now} after {before}"))
}

fn is_frozen(bed: &Testbed, host: usize) -> Result<()> {
    let before = last_number(bed, host, "numbers")?;
    tests::holds_for("the counter to stand still", secs(1), || {
        let now = last_number(bed, host, "numbers")?;
        require(now == before, format!("{now} after {before}"))
    })
}
