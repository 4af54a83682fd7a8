//! Devices, privileges and generic resources. A service spec has no fields for the first two, so they are requested
//! with labels and granted only by nodes whose operator allows it. Generic resources are declared by the engines.

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::{Options, Testbed, require, secs, wait_for, wait_for_text, words};

use crate::tutorial::shell_setup;

#[test]
fn devices_and_privileges_require_operator_opt_in() -> Result<()> {
    let mut bed = Testbed::up(2)?;
    let allowed = ["--allow-privileged", "true", "--label", "fuse=true"];
    bed.host_mut(1).shoal_settings().flags.extend(allowed.map(str::to_owned));
    bed.shoal_up_all()?;
    let create = |name: &str, label: &str, constraint: &str| {
        bed.host(0).docker_by_shoal_with(&words(
            "service create --detach --name {} --no-resolve-image --restart-condition none \
             --stop-signal SIGKILL --container-label {} --constraint {} {} sleep 1d",
            &[name, label, constraint, BUSYBOX],
        ))
    };
    let on_h1 = "engine.labels.fuse==true";
    create("device", "shoal.devices=/dev/fuse:/dev/there:rw,/dev/zero:/dev/nil:r", on_h1)?;
    create("none", "team=a", on_h1)?;
    for name in ["device", "none"] {
        bed.wait_running(name, 1, secs(60))?;
    }
    let exec = |name: &str, line: &str| -> Result<String> {
        let running = bed.running(name);
        let (host, container) = running.first()?;
        bed.host(host).exec(&container.id, line)
    };
    // The devices have the host's device numbers and work, and the engine got their permissions.
    let numbers =
        "stat -c '%t %T' /dev/there /dev/nil; dd if=/dev/nil bs=1 count=3 2>/dev/null | wc -c";
    ensure!(exec("device", numbers)? == "a e5\n1 5\n3\n", "{}", exec("device", numbers)?);
    let running = bed.running("device");
    let (host, container) = running.first()?;
    let inspect = ["inspect", "--format", "{{json .HostConfig.Devices}}", &container.id];
    let devices = bed.host(host).docker(inspect)?;
    ensure!(
        devices.contains("\"CgroupPermissions\":\"rw\"")
            && devices.contains("\"CgroupPermissions\":\"r\""),
        "{devices}"
    );
    ensure!(exec("none", "stat /dev/there").is_err(), "a service without the label has the device");

    create("all", "shoal.privileged=true", on_h1)?;
    // A machine that is itself a container may be unable to grant all capabilities. The service must then fail in the
    // same way as a plain privileged container; otherwise it must run.
    match bed
        .host(1)
        .docker_with(&words("run --rm --privileged {} mount -t tmpfs none /tmp", &[BUSYBOX]))
    {
        Ok(_) => {
            bed.wait_running("all", 1, secs(60))?;
            exec("all", "mount -t tmpfs none /tmp")?;
        }
        Err(error) => {
            let error = format!("{error:#}");
            let (_, reason) = error.rsplit_once("container process: ").context(error.clone())?;
            let reason = reason.split(':').next().unwrap_or(reason).trim();
            wait_for_text(reason, secs(60), || tasks(&bed, "all"))?;
        }
    }
    ensure!(exec("none", "mount -t tmpfs none /tmp").is_err(), "an unprivileged service can mount");

    // The other node is not eligible, and creates no container.
    for (name, label) in [("d", "shoal.devices=/dev/fuse"), ("p", "shoal.privileged=true")] {
        create(name, label, "node.hostname==h0")?;
        wait_for("the task to be pending", secs(60), || {
            let tasks = tasks(&bed, name)?;
            require(tasks.contains("allow_privileged is missing"), tasks)
        })?;
        ensure!(bed.containers(0, name)?.is_empty(), "a container was created");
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
fn gpu_assignment_stays_exclusive_across_a_restart() -> Result<()> {
    let mut bed = Testbed::up(2)?;
    let flag = "--node-generic-resource";
    bed.host_mut(1).stop_engine()?;
    bed.host_mut(1).start_engine_with(&[flag, "gpu=GPU-a", flag, "gpu=GPU-b", flag, "seat=9"])?;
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
    bed.host(0).deploy_stack(&file.to_string_lossy(), "ml")?;
    bed.wait_running("ml_train", 1, secs(60))?;
    bed.host_mut(1).kill_shoal()?;
    bed.host_mut(1).start_shoal()?;
    bed.host(0).scale("ml_train", 3)?;
    bed.wait_running("ml_train", 2, secs(60))?;
    wait_for_text("less than 1 gpu is free on 2 nodes", secs(60), || tasks(&bed, "ml_train"))?;
    let mut assigned = Vec::new();
    for (host, container) in bed.running("ml_train").containers() {
        let echo = "echo $DOCKER_RESOURCE_GPU $DOCKER_RESOURCE_SEAT";
        assigned.push(bed.host(host).exec(&container.id, echo)?);
    }
    assigned.sort();
    ensure!(assigned == ["GPU-a 2\n", "GPU-b 2\n"], "{assigned:?}");
    bed.done()
}

const CDI_SPEC: &str = r#"{"cdiVersion": "0.5.0", "kind": "example.com/zero", "devices": [
    {"name": "one", "containerEdits": {"deviceNodes": [{"path": "/dev/example", "hostPath": "/dev/zero"}]}}
]}"#;

const MONITOR: &str = "
name: lab
services:
  monitor:
    image: IMAGE
    pull_policy: never
    command: sleep 1d
    stop_signal: SIGKILL
    devices: [example.com/zero=one]
    runtime: other
    pid: host
    scale: 2
";

#[test]
#[allow(clippy::print_stdout, reason = "the test reports its progress")]
fn a_cdi_device_selects_its_host_and_a_hung_job_ends_at_its_limit() -> Result<()> {
    let mut bed = Testbed::with(Options::current(2))?;
    let install = format!("mkdir -p /run/cdi; echo '{CDI_SPEC}' >/run/cdi/example.json");
    bed.host(1).tool(&["sh", "-c", &install])?;
    bed.host_mut(1).stop_engine()?;
    bed.host_mut(1).start_engine_with(&["--add-runtime", "other=runc"])?;
    for host in 0..2 {
        let flags = &mut bed.host_mut(host).shoal_settings().flags;
        flags.extend(["--allow-privileged", "true"].map(str::to_owned));
    }
    bed.shoal_up_all()?;
    let create = |name: &str, flags: &str| {
        let line = format!(
            "service create --detach --name {name} --no-resolve-image --stop-signal SIGKILL {flags} {BUSYBOX} sleep 1d"
        );
        bed.host(0).docker_by_shoal_with(&Vec::from_iter(line.split(' ')))
    };
    println!("starting a job that hangs");
    create("hung", "--mode replicated-job --label shoal.timeout=20s")?;
    bed.wait_running("hung", 1, secs(60))?;

    println!("deploying a service with a CDI device, a runtime and the host's processes");
    std::fs::write(bed.directory().join("compose.yaml"), MONITOR.replace("IMAGE", BUSYBOX))?;
    let deploy = format!("{}; shoal deploy -y", shell_setup(&bed, bed.host(0))?);
    let output = bed.host(0).run(&["sh", "-c", &deploy], secs(180))?;
    ensure!(output.status.success(), "the deploy failed: {}{}", output.stdout, output.error_text());
    bed.wait_running("lab_monitor", 2, secs(60))?;
    let script =
        "stat -c '%t %T' /dev/example; cat /proc/[0-9]*/comm 2>/dev/null | grep -m1 -x dockerd";
    for (host, container) in bed.running("lab_monitor").containers() {
        ensure!(host == 1, "a replica runs on h{host}, which lacks the device");
        let seen = bed.host(host).exec(&container.id, script)?;
        ensure!(seen == "1 5\ndockerd\n", "the device and the host's engine appear as {seen:?}");
        let runtime =
            bed.host(host).docker(["inspect", "-f", "{{.HostConfig.Runtime}}", &container.id])?;
        ensure!(runtime.trim() == "other", "the runtime is {runtime}");
    }

    println!("requesting a device that no host has");
    create("absent", "--container-label shoal.devices=example.com/zero=two")?;
    wait_for_text("example.com/zero=two is missing on 2 nodes", secs(60), || {
        tasks(&bed, "absent")
    })?;

    println!("waiting for the job's time limit");
    wait_for_text("longer than its deadline", secs(60), || tasks(&bed, "hung"))?;
    bed.wait_running("hung", 0, secs(60))?;
    bed.done()
}

fn tasks(bed: &Testbed, service: &str) -> Result<String> {
    bed.host(0).docker_by_shoal(["service", "ps", "--no-trunc", service])
}
