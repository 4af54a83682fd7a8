//! An engine that is slow, hangs or returns errors disables no protection, and `shoal status` reports what fails.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use tests::engine_proxy::{EngineFault, EngineProxy};
use tests::image::BUSYBOX;
use tests::{Testbed, holds_for, secs, wait_for, words};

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
    let mut bed = Testbed::up(2)?;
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
            if has_grown { Ok(()) } else { Err(format!("{now:?} after {before:?}")) }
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
        if sizes() == frozen { Ok(()) } else { Err(format!("{:?} after {frozen:?}", sizes())) }
    })?;
    ensure!(!services.contains("1/1"), "{services}");
    ensure!(tasks.contains("frozen: no majority"), "{tasks}");
    bed.heal()?;
    wait_for_writes(frozen)?;
    bed.wait_output(1, &["service", "ls"], "1/1", TIMEOUT)?;
    bed.done()
}
