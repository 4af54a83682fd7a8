//! Tests of the testbed itself, with plain Docker. Every other test relies on its faults being real.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tests::cgroup::Cgroup;
use tests::engine::{SERVICE_LABEL, TASK_LABEL};
use tests::process::Process;
use tests::{EventKind, Host, Options, Power, Testbed, require, secs, wait_for, wait_for_text};

/// Runs a container with the labels of a service replica.
fn run_replica(host: &Host, slot: u64) -> Result<String> {
    let service = format!("{SERVICE_LABEL}=web");
    let task = format!("{TASK_LABEL}=web.{slot}.k2x");
    host.docker(["run", "-d", "-l", &service, "-l", &task, tests::image::BUSYBOX, "sleep", "1000"])
}

fn reach(bed: &Testbed, from: usize, to: usize) -> Result<bool> {
    bed.host(from).reaches(bed.host(to))
}

/// Waits for connectivity, because a restored link needs a moment to resolve its neighbour.
fn wait_reach(bed: &Testbed, from: usize, to: usize) -> Result<()> {
    wait_for(&format!("h{from} to reach h{to}"), secs(15), || match reach(bed, from, to) {
        Ok(true) => Ok(()),
        other => bail!("{other:?}"),
    })
}

/// Returns the fraction of pings that get a reply.
fn reply_rate(host: &Host, to: &str, packets: u32) -> Result<f64> {
    let script = format!("busybox ping -q -c {packets} -i 0.01 -W 1 {to} | grep received");
    let output = host.tool(&["sh", "-c", &script])?;
    let received = output.split(',').nth(1).and_then(|part| part.split_whitespace().next());
    let received: f64 = received.context("ping's summary")?.parse()?;
    Ok(received / f64::from(packets))
}

#[test]
fn partitions_and_packet_loss_drop_packets() -> Result<()> {
    let mut bed = Testbed::up(2)?;
    wait_reach(&bed, 0, 1)?;
    wait_reach(&bed, 1, 0)?;

    bed.partition(&[&[0], &[1]])?;
    ensure!(!reach(&bed, 0, 1)? && !reach(&bed, 1, 0)?, "a partitioned host was reached");
    bed.heal()?;
    wait_reach(&bed, 0, 1)?;

    // Packets from h0 arrive but h1's replies do not, according to each kernel's counters.
    bed.partition_one_way(&[1], &[0])?;
    ensure!(ping_arrives(&bed, 0, 1)?, "the open direction is blocked too");
    ensure!(!ping_arrives(&bed, 1, 0)?, "the blocked direction is open");
    ensure!(!reach(&bed, 0, 1)?, "a reply arrived in the blocked direction");
    bed.heal()?;
    wait_reach(&bed, 1, 0)?;

    // Loss applies in both directions: 0.8 x 0.8 = 64% of the pings get a reply.
    bed.set_loss(20)?;
    let share = reply_rate(bed.host(0), bed.host(1).address(), 500)?;
    ensure!(
        (0.52..0.76).contains(&share),
        "with 20% loss each way, {share} of the pings came back"
    );
    bed.heal()?;
    let share = reply_rate(bed.host(0), bed.host(1).address(), 100)?;
    ensure!(share > 0.99, "after the heal, {share} of the pings came back");
    bed.done()
}

/// Sends one ping and returns whether the target's kernel received it, regardless of any reply.
fn ping_arrives(bed: &Testbed, from: usize, to: usize) -> Result<bool> {
    let received = |bed: &Testbed| echo_requests(bed.host(to));
    let before = received(bed)?;
    reach(bed, from, to)?;
    Ok(received(bed)? > before)
}

/// Returns the number of pings that a host has received since it booted.
fn echo_requests(host: &Host) -> Result<u64> {
    let text = host.tool(&["cat", "/proc/net/snmp"])?;
    let mut rows = text.lines().filter_map(|line| line.strip_prefix("Icmp: "));
    let (names, values) = (rows.next().context("no header")?, rows.next().context("no values")?);
    let column = names.split(' ').position(|name| name == "InEchos").context("InEchos")?;
    Ok(values.split(' ').nth(column).context("no value")?.parse()?)
}

#[test]
fn crashed_host_keeps_only_its_disk() -> Result<()> {
    let mut bed = Testbed::up(2)?;
    let watch = bed.watch();
    for slot in 1..=3 {
        run_replica(bed.host(0), slot)?;
    }
    run_replica(bed.host(1), 4)?;
    bed.wait_running("web", 4, secs(20))?;
    let count = bed.running("web");
    ensure!((count.on(0), count.on(1), count.imbalance()) == (3, 1, 2), "counted {count}");
    watch.wait_starts("web", 4)?;

    let before = bed.host(0).processes();
    // dockerd, containerd, three shims, three containers and the namespaces' holder at least.
    ensure!(before.len() >= 9, "only {} processes on h0", before.len());
    let other: Vec<Process> = bed.host(1).processes();
    bed.crash(0)?;
    ensure!(bed.host(0).power() == Power::Off);
    ensure!(before.iter().all(|process| !process.is_alive()), "a process survived the crash");
    ensure!(other.iter().all(Process::is_alive), "the crash reached the other host");
    for container in count.containers().filter(|(on, _)| *on == 0).map(|(_, item)| item) {
        // The engine had no time to notice that its containers died, as when power fails.
        let file = bed.engine_files()?.join("h0/containers").join(&container.id);
        let state = std::fs::read_to_string(file.join("config.v2.json"))?;
        ensure!(
            state.contains("\"Running\":true"),
            "the engine recorded a container exit: {state}"
        );
    }
    ensure!(!reach(&bed, 1, 0)?, "a crashed host responds");
    ensure!(bed.host(0).docker(["info"]).is_err(), "a crashed engine responds");
    bed.wait_running("web", 1, secs(10))?;

    let address = bed.host(0).address().to_string();
    bed.readdress(0)?;
    ensure!(bed.host(0).address() != address);
    bed.restart_together(&[0])?;
    wait_reach(&bed, 1, 0)?;
    // The engine remembers its containers, but nothing restarted them.
    ensure!(bed.running("web").total() == 1, "{}", bed.running("web"));
    let remembered = bed.containers(0, "web")?;
    ensure!(remembered.len() == 3, "the engine forgot its containers: {remembered:?}");
    ensure!(remembered.iter().all(|item| !item.running));
    bed.host(0).docker(["start", &remembered[0].id])?;
    bed.wait_running("web", 2, secs(20))?;
    bed.done()
}

#[test]
fn frozen_host_is_unresponsive_and_resumes() -> Result<()> {
    let mut bed = Testbed::up(2)?;
    let counter = "i=0; while :; do i=$((i+1)); echo $i > /m; mv /m /n; sleep 0.05; done";
    let id = bed.host(0).docker(["run", "-d", tests::image::BUSYBOX, "sh", "-c", counter])?;
    let id = id.trim();
    let read = |bed: &Testbed| bed.host(0).docker(["exec", id, "cat", "/n"]);
    wait_for("the counter", secs(10), || read(&bed))?;

    bed.freeze(0)?;
    ensure!(bed.host(0).engine().ping(secs(1)).is_err(), "a frozen engine responds");
    let processes = bed.host(0).processes();
    ensure!(processes.iter().all(Process::is_stopped), "a process of the host is still running");
    bed.thaw(0)?;
    bed.host(0).engine().ping(secs(10))?;
    let first: u64 = read(&bed)?.trim().parse()?;
    wait_for("the counter to advance", secs(10), || {
        let now = read(&bed)?;
        let now: u64 = now.trim().parse().context(now)?;
        require(now > first, format!("{now} after {first}"))
    })?;

    bed.host(0).hang_engine()?;
    ensure!(bed.host(0).engine().ping(secs(1)).is_err(), "a hung engine responds");
    ensure!(reach(&bed, 1, 0)?, "only the engine hangs, not the host");
    bed.host(0).unhang_engine()?;
    bed.host(0).engine().ping(secs(10))?;
    bed.done()
}

#[test]
fn an_engine_killed_under_live_restore_finds_its_containers_again() -> Result<()> {
    let mut bed = Testbed::with(Options { live_restore: true, ..Options::hosts(1) })?;
    let watch = bed.watch();
    run_replica(bed.host(0), 1)?;
    let before = bed.running("web").ids();
    bed.host_mut(0).kill_engine()?;
    bed.host_mut(0).start_engine()?;
    bed.wait_running("web", 1, secs(20))?;
    ensure!(bed.running("web").ids() == before);
    run_replica(bed.host(0), 2)?;
    // Event recording continues across the engine restart, and shows that the first container was not restarted.
    watch.wait_starts("web", 2)?;
    ensure!(watch.of("web", EventKind::Died).is_empty(), "{:?}", watch.events());
    bed.done()
}

#[test]
fn disk_can_be_filled_made_read_only_and_survives_a_reboot() -> Result<()> {
    let mut bed = Testbed::with(Options { disk_mib: Some(16), ..Options::hosts(1) })?;
    let file = bed.host(0).directory().join("shoal/file");
    let file = file.to_string_lossy().into_owned();
    let write = |bed: &Testbed, text: &str| {
        let script = format!("echo {text} > '{file}' && sync '{file}'");
        bed.host(0).run(&["sh", "-c", &script], secs(10))
    };
    ensure!(write(&bed, "kept")?.status.success());

    bed.host(0).fill_disk()?;
    let full = bed.host(0).run(&["sh", "-c", &format!("seq 99999 > '{file}'")], secs(10))?;
    ensure!(full.error_text().contains("No space left"), "{full:?}");
    bed.host(0).free_disk()?;
    ensure!(write(&bed, "kept")?.status.success());

    // With a file open for writing, as a running store has.
    let hold = format!("exec 3>>'{file}'; echo open; exec sleep 1000");
    let holder = bed.host(0).spawn("holder", &["sh", "-c", &hold].map(String::from), &[])?;
    wait_for_text("open", secs(60), || Ok(std::fs::read_to_string(bed.host(0).log("holder"))?))?;
    bed.host(0).make_disk_read_only()?;
    let refused = write(&bed, "lost")?;
    ensure!(!refused.status.success(), "a read-only disk was written to");
    ensure!(bed.host(0).make_disk_writable().is_err(), "a disk in use was repaired");
    holder.signal(Signal::SIGKILL)?;
    wait_for("the file to be closed", secs(60), || require(!holder.is_alive(), "open"))?;
    bed.host(0).make_disk_writable()?;
    ensure!(bed.host(0).tool(&["cat", &file])?.trim() == "kept");

    bed.crash(0)?;
    bed.restart(0)?;
    ensure!(bed.host(0).tool(&["cat", &file])?.trim() == "kept", "the disk lost a synced file");
    bed.host(0).truncate("file", 2)?;
    bed.host(0).overwrite("file", 1, b"X")?;
    ensure!(bed.host(0).tool(&["cat", &file])? == "kX");
    bed.done()
}

#[test]
fn killed_owner_leaves_nothing_behind() -> Result<()> {
    // Not SIGINT: shells make background jobs ignore it, and this test may run as one.
    for signal in [Signal::SIGTERM, Signal::SIGKILL] {
        let mut owner = Command::new(env!("CARGO_BIN_EXE_testbed"))
            .args(["hold", "1"])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let mut lines = BufReader::new(owner.stdout.take().context("no stdout")?).lines();
        let first = lines.next().context("no testbed started")??;
        let directory = PathBuf::from(first.split(' ').next_back().unwrap_or_default());
        ensure!(lines.any(|line| line.is_ok_and(|line| line.starts_with("running until"))));
        let record = directory.join("bed.json");
        let record: serde_json::Value = serde_json::from_slice(&std::fs::read(record)?)?;
        let holder = record["hosts"][0]["namespaces"]["holder"].clone();
        let holder: Process = serde_json::from_value(holder)?;
        ensure!(holder.is_alive());

        nix::sys::signal::kill(Pid::from_raw(i32::try_from(owner.id())?), signal)?;
        owner.wait()?;
        wait_for("the guard to remove the testbed", secs(60), || {
            require(!directory.exists(), format!("{} exists", directory.display()))
        })?;
        ensure!(!holder.is_alive(), "the host's namespaces are still held");
        let name = directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let group = Cgroup::named(&name.replace("shoal-bed-", "shoal-"))?;
        ensure!(group.existing_dirs().is_empty(), "cgroups are left: {:?}", group.existing_dirs());
    }
    Ok(())
}

#[test]
fn a_power_cut_loses_only_the_writes_that_were_not_synced() -> Result<()> {
    let mut bed = Testbed::with(Options { power_cuts: true, ..Options::hosts(1) })?;
    bed.host(0).docker(["volume", "create", "data"])?;
    let directories = ["shoal", "docker/volumes/data/_data"]
        .map(|name| bed.host(0).directory().join(name).to_string_lossy().into_owned());
    let write = r#"cd "$0"; echo kept >synced; sync synced .; echo lost >unsynced"#;
    for directory in &directories {
        bed.host(0).tool(&["sh", "-ec", write, directory])?;
    }
    bed.crash(0)?;
    bed.restart(0)?;
    for directory in &directories {
        let found = bed.host(0).tool(&["sh", "-c", r#"cat "$0"/*synced"#, directory])?;
        ensure!(found == "kept\n", "{directory} has {found:?}");
    }
    bed.done()
}
