//! Container commands reach a task on another host, with the real docker client and with `shoal exec`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use tests::image::BUSYBOX;
use tests::run::{self, Output};
use tests::{Testbed, secs, wait_for, wait_for_text};

/// Runs a shell script whose `docker` and `shoal` talk to the node on h0.
fn shell(bed: &Testbed, script: &str) -> Result<Output> {
    let mut command = Command::new("bash");
    command.args(["-o", "pipefail", "-c", script]).current_dir(bed.directory());
    command.env("DOCKER_HOST", bed.host(0).shoal_api().url()).env_remove("SHOAL_HOST");
    command.env("SHOAL", tests::shoal::find_binary().context("shoal is not built")?);
    run::run(&mut command, b"", secs(120))
}

fn prints(bed: &Testbed, script: &str, code: i32, expected: &str) -> Result<()> {
    let output = shell(bed, script)?;
    let text = format!("{}{}", output.stdout, output.stderr);
    ensure!(output.status.code() == Some(code) && text.contains(expected), "{script}: {output:?}");
    Ok(())
}

#[test]
fn container_commands_reach_a_task_on_another_host() -> Result<()> {
    let mut bed = Testbed::cluster(2)?;
    let main = "echo hello; until [ -e /tmp/go ]; do sleep 0.5; done; echo later; exec sleep 1d";
    let create = ["service", "create", "--detach", "--name", "web", "--replicas", "2"];
    let flags = ["--constraint", "node.hostname==h1", "--hostname", "slot{{.Task.Slot}}"];
    bed.host(0).shoal_with(&[&create[..], &flags, &[BUSYBOX, "sh", "-c", main]].concat())?;
    bed.wait_running("web", 2, secs(60))?;
    let running = bed.running("web");
    let (_, second) =
        running.containers().find(|placed| placed.1.slot == Some(2)).context("no slot 2")?;
    let (id, name) = (&second.id[..12], second.name.trim_start_matches('/'));
    for replica in ["web.1", "web.2"] {
        wait_for("h0 to know the container", secs(60), || {
            bed.host(0).shoal(["exec", replica, "true"])
        })?;
    }

    for target in [id, name, "web.2"] {
        prints(&bed, &format!("docker exec {target} hostname"), 0, "slot2")?;
    }
    prints(&bed, "docker inspect -f '{{.Config.Hostname}}' web.1", 0, "slot1")?;
    prints(&bed, "docker top web.2", 0, "/tmp/go")?;
    prints(&bed, "docker stats --no-stream web.2", 0, name)?;
    prints(&bed, "docker exec web.2 sh -c 'echo failed >&2; exit 7'", 7, "failed")?;
    prints(&bed, &format!("docker kill {id}"), 1, "on host h1")?;
    prints(&bed, "docker exec --privileged web.2 true", 1, "--allow-privileged")?;
    prints(&bed, "docker exec web.3 true", 1, "No such container: web.3")?;
    bed.host(1).docker(["run", "-d", "--name", "own", "--network=none", BUSYBOX, "sleep", "1d"])?;
    prints(&bed, "docker exec own true", 1, "No such container: own")?;

    // Send more than the flow-control windows hold, in both directions. EOF on stdin must reach the command.
    let file = "head -c 5000000 /dev/urandom >sent";
    let copy = "docker cp sent web.2:/tmp/f && docker cp web.2:/tmp/f back && cmp sent back";
    prints(&bed, &format!("{file} && {copy}"), 0, "")?;
    prints(&bed, "docker exec -i web.2 cat <sent | cmp sent", 0, "")?;
    prints(&bed, "$SHOAL exec web.2 cat <sent | cmp sent", 0, "")?;

    // The second line is only written once the first has arrived through the open stream.
    let follow = "exec 3< <(exec docker logs -f web.2); follower=$!; read -u 3 first
        docker exec web.2 touch /tmp/go; read -u 3 second; kill $follower; echo $first $second";
    prints(&bed, follow, 0, "hello later")?;

    // `script` provides the terminal. Engines before API 1.42 get its size after the command has started.
    let size = r#"sh -c 'until stty size 2>&1 | grep \"31 97\"; do sleep 0.1; done; exit 5'"#;
    for client in ["docker exec -it", "$SHOAL exec"] {
        let terminal = format!(r#"script -qec "stty rows 31 cols 97; {client} web.2 {size}""#);
        let open_input = "rm -f keys; mkfifo keys";
        prints(&bed, &format!("{open_input}; {terminal} /dev/null <>keys"), 5, "31 97")?;
    }

    prints(&bed, "$SHOAL exec web hostname", 0, "slot1")?;
    prints(
        &bed,
        "$SHOAL exec -u 7 -w /tmp -e A=b web.h1 sh -c 'echo $A $PWD $(id -u)'",
        0,
        "b /tmp 7",
    )?;
    prints(
        &bed,
        "$SHOAL exec web.2 sh -c 'echo out; echo err >&2; exit 9' 2>&1 >/dev/null | tr a-z A-Z",
        9,
        "ERR",
    )?;
    prints(&bed, "$SHOAL exec web.3 true", 1, "web.3 has no running task")?;
    prints(&bed, "$SHOAL exec wbe true", 1, "service wbe not found")?;
    ensure!(bed.host(1).docker_by_shoal(["exec", "web.2", "hostname"])?.trim() == "slot2");

    // A session outlives the idle timeout of connections, and ends with an error when its host is lost.
    let session = "$SHOAL exec web.2 sh -c 'sleep 12; echo awake; sleep 1d' >session 2>&1; echo exit $? >>session";
    shell(&bed, &format!("({session}) >/dev/null 2>&1 &"))?;
    let wait_output = |bed: &Testbed, expected: &str| {
        wait_for_text(expected, secs(60), || {
            Ok(std::fs::read_to_string(bed.directory().join("session"))?)
        })
    };
    wait_output(&bed, "awake")?;
    bed.crash(1)?;
    let text = wait_output(&bed, "exit 1")?;
    ensure!(text.contains("the session on host h1 ended early"), "{text}");
    prints(&bed, &format!("docker logs {id}"), 1, "the container is on host h1")?;
    bed.done()
}
