//! Devices and privileges, which `docker run` has and a service's spec has not: asked for by labels, granted by the nodes
//! whose operator allows it, and by no other. And generic resources, which engines declare.

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, secs, wait_for};

#[test]
fn devices_and_privileges_are_granted_where_the_operator_allows_it() -> Result<()> {
    let mut bed = Testbed::up(2)?;
    let allowed = ["--allow-privileged", "true", "--label", "fuse=true"];
    bed.host_mut(1).shoal_settings().flags.extend(allowed.map(str::to_owned));
    bed.shoal_up_all()?;
    let create = |name: &str, label: &str, constraint: &str| {
        bed.host(0).docker_by_shoal([
            "service",
            "create",
            "--detach",
            "--name",
            name,
            "--no-resolve-image",
            "--restart-condition",
            "none",
            "--stop-signal",
            "SIGKILL",
            "--container-label",
            label,
            "--constraint",
            constraint,
            BUSYBOX,
            "sleep",
            "1d",
        ])
    };
    let there = "engine.labels.fuse==true";
    create("device", "shoal.devices=/dev/fuse:/dev/there:rw,/dev/zero:/dev/nil:r", there)?;
    create("none", "team=a", there)?;
    for name in ["device", "none"] {
        bed.wait_running(name, 1, secs(60))?;
    }
    let exec = |name: &str, line: &str| -> Result<String> {
        let running = bed.running(name);
        let (host, container) = running.containers().next().context("nothing runs")?;
        bed.host(host).docker(["exec", &container.id, "sh", "-c", line])
    };
    // By their numbers they are the host's, and they work; the engine was told what each is for.
    let numbers =
        "stat -c '%t %T' /dev/there /dev/nil; dd if=/dev/nil bs=1 count=3 2>/dev/null | wc -c";
    ensure!(exec("device", numbers)? == "a e5\n1 5\n3\n", "{}", exec("device", numbers)?);
    let running = bed.running("device");
    let (host, container) = running.containers().next().context("nothing runs")?;
    let asked = ["inspect", "--format", "{{json .HostConfig.Devices}}", &container.id];
    let asked = bed.host(host).docker(asked)?;
    ensure!(
        asked.contains("\"CgroupPermissions\":\"rw\"")
            && asked.contains("\"CgroupPermissions\":\"r\""),
        "{asked}"
    );
    ensure!(exec("none", "stat /dev/there").is_err(), "anybody has the device");

    create("all", "shoal.privileged=true", there)?;
    // A machine that is itself in a container may not have all capabilities to give: then the service has to fail as a
    // plain container that asks for them does, and else to run.
    match bed.host(1).docker([
        "run",
        "--rm",
        "--privileged",
        BUSYBOX,
        "mount",
        "-t",
        "tmpfs",
        "none",
        "/tmp",
    ]) {
        Ok(_) => {
            bed.wait_running("all", 1, secs(60))?;
            exec("all", "mount -t tmpfs none /tmp")?;
        }
        Err(error) => {
            let error = format!("{error:#}");
            let (_, why) = error.rsplit_once("container process: ").context(error.clone())?;
            let why = why.split(':').next().unwrap_or(why).trim();
            wait_for("the task to fail for the same reason", secs(60), || says(&bed, "all", why))?;
        }
    }
    ensure!(exec("none", "mount -t tmpfs none /tmp").is_err(), "anybody may mount");

    // The other node does not grant it, says so in the task, and runs nothing of it.
    for (name, label) in [("d", "shoal.devices=/dev/fuse"), ("p", "shoal.privileged=true")] {
        create(name, label, "node.hostname==h0")?;
        wait_for("the task to be rejected", secs(60), || {
            says(&bed, name, "Rejected")?;
            says(&bed, name, "--allow-privileged")
        })?;
        ensure!(bed.containers(0, name)?.is_empty(), "a container was made");
    }
    bed.done()
}

const TRAINING: &str = "
version: '3.8'
services:
  train:
    image: IMAGE
    command: sleep 1d
    stop_signal: SIGKILL
    deploy:
      resources:
        reservations:
          generic_resources:
            - discrete_resource_spec: { kind: gpu, value: 1 }
            - discrete_resource_spec: { kind: seat, value: 2 }
";

#[test]
fn each_gpu_is_one_tasks_also_after_a_restart_of_shoal() -> Result<()> {
    let mut bed = Testbed::up(2)?;
    let has = "--node-generic-resource";
    bed.host_mut(1).stop_engine()?;
    bed.host_mut(1).start_engine_with(&[has, "gpu=GPU-a", has, "gpu=GPU-b", has, "seat=9"])?;
    bed.shoal_up_all()?;
    let node = bed.host(0).docker_by_shoal([
        "node",
        "inspect",
        "-f",
        "{{json .Description.Resources}}",
        "h1",
    ])?;
    ensure!(node.contains(r#"{"NamedResourceSpec":{"Kind":"gpu","Value":"GPU-b"}}"#), "{node}");
    let file = bed.directory().join("stack.yml");
    std::fs::write(&file, TRAINING.replace("IMAGE", BUSYBOX))?;
    bed.host(0).docker_by_shoal([
        "stack",
        "deploy",
        "--resolve-image=never",
        "-c",
        &file.to_string_lossy(),
        "ml",
    ])?;
    bed.wait_running("ml_train", 1, secs(60))?;
    bed.host_mut(1).kill_shoal()?;
    bed.host_mut(1).start_shoal()?;
    bed.host(0).docker_by_shoal(["service", "scale", "--detach", "ml_train=3"])?;
    bed.wait_running("ml_train", 2, secs(60))?;
    wait_for("the third to say why it waits", secs(60), || {
        says(&bed, "ml_train", "less than 1 gpu is free on 2 nodes")
    })?;
    let mut told = Vec::new();
    for (host, container) in bed.running("ml_train").containers() {
        let echo = "echo $DOCKER_RESOURCE_GPU $DOCKER_RESOURCE_SEAT";
        told.push(bed.host(host).docker(["exec", &container.id, "sh", "-c", echo])?);
    }
    told.sort();
    ensure!(told == ["GPU-a 2\n", "GPU-b 2\n"], "{told:?}");
    bed.done()
}

/// Whether `service ps` says it.
fn says(bed: &Testbed, service: &str, words: &str) -> Result<(), String> {
    let ps = bed.host(0).docker_by_shoal(["service", "ps", "--no-trunc", service]);
    let ps = ps.map_err(|error| format!("{error:#}"))?;
    if ps.contains(words) { Ok(()) } else { Err(ps) }
}
