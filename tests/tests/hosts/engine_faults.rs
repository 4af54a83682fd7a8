//! An engine that is slow, hangs or returns errors disables no protection, and `shoal status` reports what fails.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tests::engine_proxy::{EngineFault, EngineProxy};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, holds_for, require, secs, wait_for, words};

const TIMEOUT: Duration = secs(120);

fn append_to(file: &str) -> String {
    format!("while :; do echo >>/data/{file}; sleep 0.1; done")
}

/// Creates a fenced service on h0 that writes the file `main` in a volume of the same name.
fn create_writer(bed: &Testbed, name: &str, container_label: &str) -> Result<()> {
    let mount = format!("type=volume,source={name},target=/data,volume-label=shoal.copies=1");
    let script = append_to("main");
    let create = "service create --detach --name {} --label shoal.partition=fenced --constraint node.hostname==h0 \
        --mount {} --container-label {} {} sh -c {}";
    bed.host(0)
        .docker_by_shoal_with(&words(create, &[name, &mount, container_label, BUSYBOX, &script]))
        .map(drop)
}

#[test]
fn all_containers_of_a_task_are_fenced_although_the_engine_is_slow() -> Result<()> {
    let mut bed = Testbed::with(Options::current(2))?;
    let proxy = EngineProxy::install(bed.host_mut(0))?;
    bed.shoal_up_all()?;
    proxy.set_faults(&[("/json HTTP", EngineFault::Delay(Duration::from_millis(700)))]);
    create_writer(&bed, "db", &format!("shoal.sidecar.log.command={}", append_to("sidecar")))?;
    create_writer(&bed, "setup", &format!("shoal.init.fill.command={}", append_to("init")))?;
    let root = bed.host(0).docker(["info", "--format", "{{.DockerRootDir}}"])?;
    let volumes = Path::new(root.trim()).join("volumes");
    let files = ["db/_data/main", "db/_data/sidecar", "setup/_data/init"];
    let sizes = || files.map(|file| volumes.join(file).metadata().map_or(0, |file| file.len()));
    let wait_for_writes = |before: [u64; 3]| {
        wait_for("all containers to write", TIMEOUT, || {
            let now = sizes();
            let has_grown = now.iter().zip(before).all(|(now, before)| *now > before);
            require(has_grown, format!("{now:?} after {before:?}"))
        })
    };
    wait_for_writes([0; 3])?;
    bed.wait_output(0, &["service", "ls"], "1/1", TIMEOUT)?;

    bed.partition(&[&[0], &[1]])?;
    for task in ["db.1", "setup.1"] {
        bed.wait_output(0, &["status"], &format!("task {task}: frozen on h0"), TIMEOUT)?;
    }
    let services = bed.host(0).shoal(["service", "ls"])?;
    let tasks = bed.host(0).shoal(["service", "ps", "db"])?;
    let frozen = sizes();
    holds_for("no container to write", secs(2), || {
        require(sizes() == frozen, format!("{:?} after {frozen:?}", sizes()))
    })?;
    ensure!(!services.contains("1/1"), "{services}");
    ensure!(tasks.contains("frozen: no majority"), "{tasks}");
    bed.heal()?;
    wait_for_writes(frozen)?;
    bed.wait_output(1, &["service", "ls"], "1/1", TIMEOUT)?;
    bed.done()
}

#[test]
fn engine_errors_are_reported_and_the_calls_are_repeated() -> Result<()> {
    let mut bed = Testbed::with(Options { profile: Some("local".into()), ..Options::hosts(1) })?;
    let proxy = EngineProxy::install(bed.host_mut(0))?;
    bed.shoal_up_all()?;
    let host = bed.host(0);
    let file = bed.directory().join("site").display().to_string();
    std::fs::write(&file, "first")?;
    host.docker_by_shoal(["config", "create", "site", &file])?;
    let script = "trap 'cat /site; echo' HUP; echo started; while :; do sleep 0.2; done";
    let create =
        "service create --detach --name web --stop-signal SIGKILL --config site {} sh -c {}";
    host.docker_by_shoal_with(&words(create, &[BUSYBOX, script]))?;
    bed.wait_output(0, &["service", "logs", "web"], "started", TIMEOUT)?;

    proxy.set_faults(&[("/kill", EngineFault::Error)]);
    std::fs::write(&file, "second")?;
    host.shoal(["config", "update", "site", &file, "--signal", "HUP"])?;
    bed.wait_output(0, &["service", "ps", "--no-trunc", "web"], "injected fault", TIMEOUT)?;
    proxy.set_faults(&[]);
    bed.wait_output(0, &["service", "logs", "web"], "second", TIMEOUT)?;

    proxy.set_faults(&[("/containers/", EngineFault::Error)]);
    host.docker_by_shoal(["service", "rm", "web"])?;
    for text in ["cannot stop task web.1", "cannot list containers: injected fault"] {
        bed.wait_output(0, &["status"], text, TIMEOUT)?;
    }
    proxy.set_faults(&[]);
    bed.wait_running("web", 0, TIMEOUT)?;
    wait_for("the warnings to end", TIMEOUT, || match host.shoal(["status"]) {
        Ok(status) if !status.contains("injected fault") => Ok(()),
        other => bail!("{other:?}"),
    })?;
    default_log_limits_yield_to_those_of_the_engine(&mut bed)?;
    bed.done()
}

fn default_log_limits_yield_to_those_of_the_engine(bed: &mut Testbed) -> Result<()> {
    let wait_for_options = |bed: &Testbed, expected: &str| {
        wait_for("the log options", TIMEOUT, || {
            let container = bed.running("logs").ids().pop_first().unwrap_or_default();
            let format = "--format={{.HostConfig.LogConfig.Config}}";
            let options = bed.host(0).docker(["inspect", format, &container])?;
            require(options.trim() == expected, &options)
        })
    };
    bed.create(0, "logs", 1, &[])?;
    wait_for_options(bed, "map[max-file:5 max-size:20m]")?;
    let spec = bed.host(0).docker_by_shoal(["service", "inspect", "logs"])?;
    ensure!(!spec.contains("max-size"), "{spec}");
    bed.host_mut(0).stop_engine()?;
    bed.host_mut(0).start_engine_with(&["--log-opt", "max-size=1g"])?;
    wait_for_options(bed, "map[max-size:1g]")?;
    let names = bed.host(0).docker(["ps", "--all", "--format={{.Names}}"])?;
    require(!names.contains("probe"), &names)
}

#[test]
fn a_minority_ends_its_fenced_replicas_although_its_engine_hangs() -> Result<()> {
    let mut bed =
        Testbed::cluster_with(Options { profile: Some("local".into()), ..Options::current(2) })?;
    bed.create(
        0,
        "worker",
        1,
        &["--label=shoal.partition=fenced", "--constraint=node.hostname==h0"],
    )?;
    bed.wait_output(0, &["service", "ls"], "1/1", TIMEOUT)?;
    let container = bed.running("worker").ids().pop_first().context("it is not running")?;
    let pid = bed.host(0).docker(["inspect", "--format", "{{.State.Pid}}", &container])?;
    let executable = format!("/proc/{}/exe", pid.trim());
    ensure!(std::fs::read_link(&executable).is_ok(), "its process is not visible");

    bed.host(0).hang_engine()?;
    bed.partition(&[&[0], &[1]])?;
    wait_for("its process to end", TIMEOUT, || match std::fs::read_link(&executable) {
        Ok(program) => bail!("{} is running", program.display()),
        Err(_) => Ok(()),
    })?;
    bed.wait_output(0, &["status"], "engine stopped responding", TIMEOUT)?;
    let refusal = bed.host(0).shoal_refuses(["node", "handover"])?;
    ensure!(refusal.contains("the engine is not responding"), "{refusal}");
    bed.host(0).unhang_engine()?;
    bed.done()
}
