//! Data that follows its service: a container counts into a file of its volume, and goes on counting wherever it is started.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, secs, wait_for};

const SETTLE: Duration = secs(90);
const PER_SECOND: u64 = 20;
/// What a crash may cost: five seconds and one round, and what a busy machine is late.
const LOST: u64 = 15 * PER_SECOND;

/// Goes on from the last number that is there. `latest` is written after `all`: in no state of one moment it is ahead.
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
    let mut create = vec![
        "service",
        "create",
        "--detach",
        "--name",
        "db",
        "--replicas",
        &count,
        "--stop-grace-period",
        "1s",
        "--mount",
        &mount,
    ];
    create.extend(labels.iter().flat_map(|label| ["--label", label]));
    create.extend([BUSYBOX, "sh", "-c", COUNT]);
    bed.host(0).docker_by_shoal_with(&create)?;
    bed.wait_running("db", replicas, SETTLE)?;
    Ok(())
}

/// Where it runs.
fn writer(bed: &Testbed) -> Result<usize> {
    let count = bed.running("db");
    count.is_exactly(1).map_err(anyhow::Error::msg)?;
    Ok(count.containers().next().context("nowhere")?.0)
}

/// A file of a volume, as it is on a host's disk.
fn read(bed: &Testbed, host: usize, volume: &str, file: &str) -> Result<String> {
    let format = "{{.Mountpoint}}";
    let folder = bed.host(host).docker(["volume", "inspect", "--format", format, volume])?;
    bed.host(host).tool(&["cat", &format!("{}/{file}", folder.trim())])
}

/// Everything that was counted: without a gap, and not ahead of itself.
fn counted(bed: &Testbed, host: usize, volume: &str) -> Result<u64> {
    let latest: u64 = read(bed, host, volume, "latest")?.trim().parse()?;
    let all = read(bed, host, volume, "all")?;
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
fn data_follows_through_a_drain_and_a_crash() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    bed.shoal_up_all()?;
    create(&bed, 1, &["shoal.partition=available"])?;
    let first = writer(&bed)?;
    let copies = bed.wait_copied("numbers", 1, SETTLE)?;

    // What a crash would leave is foreseen, with its age.
    let (name, keeper) = (format!("h{first}"), format!("h{}", copies[0]));
    let foresees = |kill: &[&str], words: String| {
        wait_for("the plan to say it", SETTLE, || {
            let plan = bed.host(0).shoal_try(&[&["plan"], kill].concat(), SETTLE);
            let plan = plan.map_err(|error| format!("{error:#}"))?.stdout;
            if plan.contains(&words) { Ok(()) } else { Err(plan) }
        })
    };
    foresees(&["--kill", &name], format!("left its copy on {keeper} (whole, "))?;
    foresees(&["--kill", &name, "--kill", &keeper], "numbers there would be left no copy".into())?;

    // A planned move loses nothing.
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "drain", &name])?;
    let others: Vec<usize> = (0..3).filter(|host| *host != first).collect();
    bed.wait_running_on(&others, "db", 1, SETTLE)?;
    let second = writer(&bed)?;
    ensure!(copies == [second], "it went to h{second}, its copy was on {copies:?}");
    let before = counted(&bed, first, "numbers")?;
    wait_for("it to go on", SETTLE, || goes_on(&bed, second, before))?;
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "active", &name])?;

    // A crash loses the last seconds at most.
    bed.wait_copied("numbers", 1, SETTLE)?;
    let before = counted(&bed, second, "numbers")?;
    bed.crash(second)?;
    let others: Vec<usize> = (0..3).filter(|host| *host != second).collect();
    bed.wait_running_on(&others, "db", 1, SETTLE)?;
    let third = writer(&bed)?;
    let after = counted(&bed, third, "numbers")?;
    ensure!(after + LOST > before, "{after} is left of {before}");
    let said = bed.host(third).docker_by_shoal(["service", "ps", "--no-trunc", "db"])?;
    ensure!(said.contains("continues as it was up to"), "{said}");

    // What the lost host had alone is kept there.
    bed.restart(second)?;
    let mut kept = String::new();
    wait_for("what was written last to be kept", SETTLE, || {
        let said = bed.host(third).shoal(["conflicts", "ls"]).map_err(|e| format!("{e:#}"))?;
        let name = said.split_whitespace().find(|word| word.starts_with("numbers.kept-"));
        kept = name.map(|name| name.trim_end_matches(':').to_owned()).ok_or(said)?;
        Ok(())
    })?;
    let alone = counted(&bed, second, &kept)?;
    ensure!(alone >= before, "{alone} of {before} are kept");
    a_pruned_volume_comes_back(&bed, third)?;
    bed.done()
}

/// Somebody tidies the writer's engine up while the service is stopped. What is empty there must not become the data.
fn a_pruned_volume_comes_back(bed: &Testbed, host: usize) -> Result<()> {
    bed.wait_copied("numbers", 1, SETTLE)?;
    let before = counted(bed, host, "numbers")?;
    let first = read(bed, host, "numbers", "first")?;
    bed.host(host).docker_by_shoal(["service", "scale", "--detach", "db=0"])?;
    wait_for("the volume to be removed", SETTLE, || {
        // The anchor container protects it, until somebody removes that too.
        let stopped = bed.running("db").is_exactly(0);
        let users = bed.host(host).docker(["ps", "--all", "--quiet", "--filter", "volume=numbers"]);
        for user in stopped.and(users.map_err(|e| format!("{e:#}")))?.lines() {
            let _ = bed.host(host).docker(["rm", "--force", user]);
        }
        bed.host(host).docker(["volume", "rm", "numbers"]).map_err(|e| format!("{e:#}"))
    })?;
    for other in (0..3).filter(|other| *other != host) {
        let pause = ["node", "update", "--availability", "pause", &format!("h{other}")];
        bed.host(host).docker_by_shoal(pause)?;
    }
    bed.host(host).docker_by_shoal(["service", "scale", "--detach", "db=1"])?;
    bed.wait_running_on(&[host], "db", 1, SETTLE)?;
    wait_for("it to go on", SETTLE, || goes_on(bed, host, before))?;
    ensure!(read(bed, host, "numbers", "first")? == first, "it began anew");
    Ok(())
}

/// As it is by default from three hosts on: `fenced`.
#[test]
fn fenced_data_has_one_writer_and_goes_on_within_seconds() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    bed.shoal_up_all()?;
    create(&bed, 1, &[])?;
    let first = writer(&bed)?;
    bed.wait_copied("numbers", 1, SETTLE)?;
    let container = bed.running("db").ids();

    // Without its shoal a host cannot know whether others went on: the container stands still, and goes on with the next shoal.
    bed.host_mut(first).kill_shoal()?;
    wait_for("it to stand still", SETTLE, || still(&bed, first))?;
    bed.host_mut(first).start_shoal()?;
    let before = counted(&bed, first, "numbers")?;
    wait_for("it to go on", SETTLE, || goes_on(&bed, first, before))?;
    ensure!(bed.running("db").ids() == container, "it was not to be stopped");

    // Cut off it stands still before another host goes on.
    let others: Vec<usize> = (0..3).filter(|host| *host != first).collect();
    bed.cut(&[&others, &[first]])?;
    bed.wait_running_on(&others, "db", 1, SETTLE)?;
    let alone = counted(&bed, first, "numbers")?;
    let second = bed.running_on(&others, "db").containers().next().context("nowhere")?.0;
    let before = counted(&bed, second, "numbers")?;
    wait_for("the other to go on", SETTLE, || goes_on(&bed, second, before))?;
    let later = counted(&bed, first, "numbers")?;
    ensure!(alone == later, "it wrote {alone} to {later} while h{second} did");
    bed.heal()?;
    bed.wait_running_on(&others, "db", 1, SETTLE)?;
    bed.wait_running("db", 1, SETTLE)?;
    let before = counted(&bed, second, "numbers")?;
    wait_for("it to go on", SETTLE, || goes_on(&bed, second, before))?;
    bed.done()
}

/// A planned move like a drain, but nobody has to ask for it.
#[test]
fn a_host_that_stands_empty_is_handed_a_replica_with_all_its_data() -> Result<()> {
    let quick = Options { profile: Some("local".to_owned()), ..Options::hosts(3) };
    let mut bed = Testbed::with(quick)?;
    bed.shoal_up_all()?;
    create_many(&bed, (3, "numbers-{{.Task.Slot}}"), 2, &[])?;
    for slot in 1..=3 {
        bed.wait_copied(&format!("numbers-{slot}"), 2, SETTLE)?;
    }
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "drain", "h2"])?;
    bed.wait_running_on(&[0, 1], "db", 3, SETTLE)?;
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "active", "h2"])?;
    wait_for("one replica on each host", SETTLE * 2, || {
        let one = |host: usize| bed.running_on(&[host], "db").is_exactly(1);
        (0..3).try_for_each(one)
    })?;
    for (host, container) in bed.running("db").containers() {
        let slot = container.slot.context("it is of a service")?;
        counted(&bed, host, &format!("numbers-{slot}"))?;
    }
    let kept = bed.host(0).shoal(["conflicts", "ls"])?;
    ensure!(!kept.contains("kept-"), "what one host wrote did not come to the next: {kept}");
    bed.done()
}

/// One host has a small disk for volumes. It keeps nothing of a copy that is too large, and another host gets it.
#[test]
fn a_copy_that_has_no_room_leaves_the_disk_as_it_was() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    let small = bed.host(1).directory().join("docker/volumes").display().to_string();
    let disk = bed.host(1).directory().join("small.ext4").display().to_string();
    let mount = format!(
        "truncate -s 64M '{disk}'; mkfs.ext4 -q -F -m 0 '{disk}'; mount -o loop '{disk}' '{small}'"
    );
    bed.host(1).tool(&["sh", "-c", &mount])?;
    let free = |bed: &Testbed| -> Result<u64> {
        let said = bed.host(1).tool(&["stat", "--file-system", "--format", "%a", &small])?;
        Ok(said.trim().parse()?)
    };
    let before = free(&bed)?;
    bed.shoal_up_all()?;
    let drain = ["node", "update", "--availability", "drain", "h1"];
    bed.host(0).docker_by_shoal(drain)?;
    let mount = "type=volume,source=numbers,target=/data,volume-label=shoal.copies=1";
    // Packed it is next to nothing.
    let fill = "cd /data; yes shoal | head -c 100000000 >text; touch written; exec sleep 1d";
    let create = ["service", "create", "--detach", "--name", "db", "--mount", mount];
    let place = ["--constraint", "node.hostname!=h2", "--stop-signal", "SIGKILL"];
    let run = [BUSYBOX, "sh", "-c", fill];
    bed.host(0).docker_by_shoal_with(&[&create[..], &place, &run].concat())?;
    wait_for("all to be written", SETTLE, || {
        read(&bed, 0, "numbers", "written").map(drop).map_err(|error| format!("{error:#}"))
    })?;
    bed.host(0).docker_by_shoal(["node", "update", "--availability", "active", "h1"])?;
    bed.wait_said(2, &["volume", "ls"], "has no room for a copy", SETTLE)?;
    wait_for("the room to be given back", SETTLE, || {
        let now = free(&bed).map_err(|error| format!("{error:#}"))?;
        if now * 10 > before * 9 { Ok(()) } else { Err(format!("{now} of {before} blocks")) }
    })?;
    bed.host(0).docker_by_shoal([
        "service",
        "update",
        "--detach",
        "--constraint-rm",
        "node.hostname!=h2",
        "db",
    ])?;
    ensure!(bed.wait_copied("numbers", 1, SETTLE)? == [2]);
    bed.done()
}

/// An image of shoal with the libraries that it was linked to here.
fn import_shoal(bed: &Testbed, program: &str) -> Result<()> {
    let root = bed.directory().join("own");
    let linked = std::process::Command::new("ldd").arg(program).output()?;
    let linked = String::from_utf8(linked.stdout)?;
    let libraries = linked.split_whitespace().filter(|word| word.starts_with('/'));
    for (from, to) in libraries.map(|path| (path, path)).chain([(program, "/shoal")]) {
        let to = root.join(to.trim_start_matches('/'));
        std::fs::create_dir_all(to.parent().context("a folder")?)?;
        std::fs::copy(from, to)?;
    }
    let tarball = bed.directory().join("own.tar").display().to_string();
    bed.host(0).tool(&["tar", "-C", &root.display().to_string(), "-cf", &tarball, "."])?;
    let entry = "ENTRYPOINT [\"/shoal\"]";
    bed.host(0).docker(["import", "--change", entry, &tarball, "shoal:own"])?;
    Ok(())
}

/// The engine ends all that runs in a container with it. Who has the writers stand still must go on.
#[test]
fn fenced_data_has_one_writer_also_where_shoal_runs_in_a_container() -> Result<()> {
    let bed = Testbed::up(1)?;
    let host = bed.host(0);
    let up = host.shoal_up_argv()?;
    import_shoal(&bed, &up[0])?;
    let folder = host.directory().display().to_string();
    let folder = format!("{folder}:{folder}");
    let mut run = vec!["run", "--detach", "--name", "shoal", "--network", "host", "--pid", "host"];
    run.extend(["--cgroupns", "host", "--security-opt", "seccomp=unconfined"]);
    // Not all that `--privileged` stands for is to be had on every test machine.
    run.extend(
        ["SYS_ADMIN", "NET_ADMIN", "NET_RAW", "SYS_PTRACE"]
            .iter()
            .flat_map(|one| ["--cap-add", *one]),
    );
    run.extend(["-v", &folder, "-v", "/sys/fs/cgroup:/sys/fs/cgroup", "shoal:own"]);
    run.extend(up[1..].iter().map(String::as_str));
    host.docker_with(&run)?;
    wait_for("shoal to answer", SETTLE, || host.shoal(["status"]).map_err(|e| format!("{e:#}")))?;
    create(&bed, 1, &["shoal.partition=fenced"])?;
    let container = bed.running("db").ids();
    host.docker(["stop", "--time", "1", "shoal"])?;
    wait_for("it to stand still", SETTLE, || still(&bed, 0))?;
    let before = counted(&bed, 0, "numbers")?;
    host.docker(["start", "shoal"])?;
    wait_for("it to go on", SETTLE, || goes_on(&bed, 0, before))?;
    ensure!(bed.running("db").ids() == container, "it was not to be stopped");
    host.docker(["rm", "--force", "shoal"])?;
    // It has left the groups by which a host of this bed is ended.
    // The brackets keep the script from finding itself.
    let end = format!(
        "for one in /proc/[0-9]*; do tr '\\0' ' ' <$one/cmdline 2>/dev/null | \
         grep -q '[l]ease-keeper {}' && kill ${{one#/proc/}}; done; true",
        host.directory().display()
    );
    host.tool(&["sh", "-c", &end])?;
    bed.done()
}

fn goes_on(bed: &Testbed, host: usize, before: u64) -> Result<(), String> {
    let now = counted(bed, host, "numbers").map_err(|error| format!("{error:#}"))?;
    if now > before { Ok(()) } else { Err(format!("{now} after {before}")) }
}

fn still(bed: &Testbed, host: usize) -> Result<(), String> {
    let before = counted(bed, host, "numbers").map_err(|error| format!("{error:#}"))?;
    std::thread::sleep(secs(1));
    goes_on(bed, host, before).map_or(Ok(()), |()| Err("it goes on".to_owned()))
}
