//! Stack files with uncommon features: a secret from a plugin, tiny subnets, an SCTP port, and networks that cannot be
//! created as specified.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use tests::image::BUSYBOX;
use tests::{Testbed, secs, wait_for, wait_for_text};

const TIMEOUT: Duration = secs(90);
const PLUGIN: [&str; 3] = ["/usr/bin/python3", "-c", include_str!("secret_plugin.py")];
const STACK: &str = r#"
version: "3.9"
services:
  web:
    image: shoal/busybox:1
    command: sh -c "hostname > /www/index.html; exec httpd -f -p 80 -h /www"
    hostname: "web-{{.Task.Slot}}"
    stop_signal: SIGKILL
    deploy: { replicas: 3, placement: { max_replicas_per_node: 1 }, resources: { limits: { pids: -1 } } }
    networks: [few, open]
    secrets: [key]
    ports: ["38412:2905/sctp", { published: 8080, target: 80, protocol: TCP }]
networks:
  few: { ipam: { config: [{ subnet: 10.255.0.16/28 }] } }
  open: { attachable: true, ipam: { config: [{ subnet: 10.77.1.32/27 }] } }
secrets:
  key: { driver: echo, labels: { path: shop/db } }
"#;
/// Its first subnet overlaps one in [`STACK`].
const OTHER_STACK: &str = r#"
services:
  web:
    image: shoal/busybox:1
    command: sh -c "echo here > /www/index.html; exec httpd -f -p 80 -h /www"
    stop_signal: SIGKILL
    deploy: { replicas: 3, placement: { max_replicas_per_node: 1 } }
    networks: { taken: { aliases: [one] }, plugged: { aliases: [two] } }
networks:
  taken: { ipam: { config: [{ subnet: 10.77.1.0/24 }] } }
  plugged: { driver: weave, ipam: { driver: infoblox } }
"#;

#[test]
fn a_stack_with_a_secret_driver_tiny_subnets_and_sctp_runs() -> Result<()> {
    let bed = Testbed::cluster(3)?;
    install_plugins(&bed)?;
    let file = bed.directory().join("stack.yml");
    fs::write(&file, STACK)?;
    let file = file.to_string_lossy();
    // The second deploy finds that everything already exists.
    for host in [0, 1] {
        bed.host(host).deploy_stack(&file, "rare")?;
        bed.wait_running("rare_web", 3, TIMEOUT)?;
        bed.wait_synced()?;
    }
    tasks_get_secrets_from_the_plugin(&bed)?;
    all_reach_each_other_within_their_subnets(&bed)?;
    unavailable_networks_are_substituted(&bed)?;
    assert_plugin_error(
        &bed,
        "sealed",
        "echo",
        "the plugin echo returned an error: the vault is sealed",
    )?;
    assert_plugin_error(
        &bed,
        "absent",
        "none/such:1",
        "the plugin none/such:1 is not installed on this host",
    )?;
    for host in [0, 1] {
        bed.host(host).docker(["plugin", "disable", "echo"])?;
    }
    assert_plugin_error(&bed, "off", "echo", "the plugin echo is disabled on this host")?;
    bed.done()
}

/// Installs the plugin as a managed plugin on two engines, using the host's Python. On the third host it runs as a
/// standalone process.
fn install_plugins(bed: &Testbed) -> Result<()> {
    let dir = bed.directory().join("plugin");
    fs::create_dir_all(dir.join("rootfs/usr"))?;
    for name in ["lib", "lib64"] {
        symlink(format!("usr/{name}"), dir.join("rootfs").join(name))?;
    }
    let usr =
        json!({"source": "/usr", "destination": "/usr", "type": "bind", "options": ["bind", "ro"]});
    let config = json!({
        "entrypoint": PLUGIN,
        "interface": {"socket": "echo.sock", "types": ["docker.secretprovider/1.0"]},
        "mounts": [usr],
    });
    fs::write(dir.join("config.json"), config.to_string())?;
    for host in [0, 1] {
        bed.host(host).docker(["plugin", "create", "echo", &dir.to_string_lossy()])?;
        bed.host(host).docker(["plugin", "enable", "echo"])?;
    }
    bed.host(2).spawn("plugin", &PLUGIN.map(String::from), &[]).map(drop)
}

fn tasks_get_secrets_from_the_plugin(bed: &Testbed) -> Result<()> {
    let running = bed.running("rare_web");
    ensure!(running.imbalance() == 0, "not every plugin was used: {:?}", running.per_host());
    for (host, container) in running.containers() {
        let given = bed.host(host).docker(["exec", &container.id, "cat", "/run/secrets/key"])?;
        let request: Value = serde_json::from_str(&given)?;
        let slot = container.slot.context("no slot")?;
        let task = request["TaskID"].as_str().context("no task id")?;
        for (field, expected) in [
            ("/SecretName", json!("rare_key")),
            ("/SecretLabels/path", json!("shop/db")),
            ("/ServiceLabels/com.docker.stack.namespace", json!("rare")),
            ("/ServiceHostname", json!(format!("web-{slot}"))),
            ("/TaskName", json!(format!("rare_web.{slot}.{task}"))),
            ("/TaskImage", json!(BUSYBOX)),
        ] {
            ensure!(
                request.pointer(field) == Some(&expected),
                "{field} is not {expected}: {request}"
            );
        }
        let mut ports = request["ServiceEndpointSpec"]["Ports"].as_array().into_iter().flatten();
        ensure!(ports.any(|port| port["Protocol"] == 2 && port["TargetPort"] == 2905), "{request}");
    }
    Ok(())
}

fn all_reach_each_other_within_their_subnets(bed: &Testbed) -> Result<()> {
    let running = bed.running("rare_web");
    let mut targets = vec!["web".to_owned(), format!("{}:8080", bed.host(0).address())];
    for (host, container) in running.containers() {
        for (network, prefix, range) in [("few", "10.255.0.", 17..31), ("open", "10.77.1.", 33..63)]
        {
            let format = format!("{{{{.NetworkSettings.Networks.rare_{network}.IPAddress}}}}");
            let address = bed.host(host).docker(["inspect", "-f", &format, &container.id])?;
            let last = address.trim().strip_prefix(prefix).and_then(|last| last.parse::<u8>().ok());
            ensure!(last.is_some_and(|last| range.contains(&last)), "{address} on {network}");
            targets.push(address.trim().to_owned());
        }
    }
    let script = format!(
        "set -ex; for at in {}; do timeout 3 wget -qO- http://$at; done",
        targets.join(" ")
    );
    for (host, container) in running.containers() {
        wait_for("all targets to respond", TIMEOUT, || {
            bed.host(host).exec(&container.id, &script)
        })?;
        let plain =
            ["run", "--rm", "--network", "rare_open", BUSYBOX, "wget", "-qO-", "http://web"];
        wait_for_text("web-", TIMEOUT, || bed.host(host).docker_by_shoal(plain))?;
        // Actual SCTP traffic is tested by `tests/run --kernel`.
        let ports =
            bed.host(host).tool(&["nft", "-n", "list", "map", "ip", "shoal", "published"])?;
        ensure!(ports.contains("132 . 38412"), "{ports}");
    }
    Ok(())
}

fn unavailable_networks_are_substituted(bed: &Testbed) -> Result<()> {
    let file = bed.directory().join("other.yml");
    fs::write(&file, OTHER_STACK)?;
    let file = file.to_string_lossy();
    bed.host(2).deploy_stack(&file, "other")?;
    bed.wait_running("other_web", 3, TIMEOUT)?;
    let script = "set -e; for n in 1 2 3; do for at in one two; do timeout 3 wget -qO- http://$at; done; done";
    for (host, container) in bed.running("other_web").containers() {
        wait_for("all targets to respond", TIMEOUT, || bed.host(host).exec(&container.id, script))?;
    }
    let output = bed.host(0).shoal_try(&["status"], TIMEOUT)?.stdout;
    for text in ["instead of 10.77.1.0/24", "the plugin 'weave'", "the IPAM driver 'infoblox'"] {
        ensure!(output.contains(text), "{output}");
    }
    Ok(())
}

fn assert_plugin_error(bed: &Testbed, name: &str, plugin: &str, reason: &str) -> Result<()> {
    let host = bed.host(0);
    host.docker_by_shoal(["secret", "create", "--driver", plugin, name])?;
    let create = format!(
        "service create -d --no-resolve-image --name {name} --secret {name} --constraint node.hostname==h0 {BUSYBOX} sleep 1d"
    );
    host.docker_by_shoal_with(&create.split(' ').collect::<Vec<_>>())?;
    wait_for_text(reason, TIMEOUT, || host.docker_by_shoal(["service", "ps", "--no-trunc", name]))?;
    ensure!(bed.running(name).total() == 0, "{name} runs without its secret");
    Ok(())
}
