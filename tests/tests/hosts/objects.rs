//! Secrets, configs and templates through the real docker CLI. They reach the containers and survive the loss of shoal,
//! an engine or a host, and secrets never reach a disk in plaintext.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tests::image::BUSYBOX;
use tests::tap::Tap;
use tests::{Options, Testbed, require, secs, wait_for, wait_for_text, words};

const TIMEOUT: Duration = secs(60);
/// Plaintext that must not be found anywhere.
const SECRET: &str = "correct-horse-battery-staple-7d1f";
const ROTATED: &str = "another-horse-altogether-93ac";
/// The same two values in base64, as the API carries them.
const SECRET_64: &str = "Y29ycmVjdC1ob3JzZS1iYXR0ZXJ5LXN0YXBsZS03ZDFm";
const ROTATED_64: &str = "YW5vdGhlci1ob3JzZS1hbHRvZ2V0aGVyLTkzYWM=";
/// A control value sent in plaintext between hosts, to prove that the capture would detect a leak.
const PLAINTEXT: &str = "this-is-for-everybody-51c2";

#[test]
fn secrets_and_configs_reach_containers_without_leaking() -> Result<()> {
    // Log at the most verbose level, to catch leaks. Rebalancing would replace containers that must stay.
    let flags = ["--log", "trace", "--rebalance=false"].map(str::to_owned).to_vec();
    let mut bed = Testbed::with(Options { live_restore: true, flags, ..Options::hosts(3) })?;
    let secrets = [SECRET, SECRET_64, ROTATED, ROTATED_64];
    let tap = Tap::between_hosts(&bed, &[secrets.as_slice(), &[PLAINTEXT]].concat())?;
    bed.shoal_up_all()?;
    let dir = bed.directory().to_owned();
    let secret = file(&dir, "secret", SECRET)?;
    bed.host(0).docker_by_shoal(["secret", "create", "key", &secret])?;
    // Remove the input file, or the search for plaintext would find it.
    fs::remove_file(&secret)?;
    let site = file(&dir, "site", "edition one")?;
    bed.host(1).docker_by_shoal(["config", "create", "site", &site])?;
    let greeting =
        "{{env \"WHO\"}} on {{.Node.Hostname}}: {{config \"/etc/site\"}}, {{.Service.Name}}";
    let greeting = file(&dir, "greeting", greeting)?;
    let made = ["config", "create", "--template-driver", "golang", "greeting", &greeting];
    bed.host(2).docker_by_shoal(made)?;
    bed.wait_synced()?;

    files_match_the_spec(&bed)?;
    bed.wait_settled()?;
    templates_are_expanded_or_rejected(&bed)?;
    objects_in_use_cannot_be_removed(&bed)?;
    a_config_is_replaced_in_place(&bed, &dir)?;
    assert_no_plaintext(&bed)?;
    restarts_leave_the_files_alone(&mut bed)?;
    a_secret_is_rotated(&bed, &dir)?;
    secret_survives_host_loss(&mut bed)?;
    assert_no_plaintext(&bed)?;
    removed_tasks_leave_no_files(&bed)?;
    secrets_are_encrypted_in_transit(&bed, tap)?;
    bed.done()
}

/// The secrets were replicated to all hosts more than once, and must never have crossed the network in plaintext.
fn secrets_are_encrypted_in_transit(bed: &Testbed, tap: Tap) -> Result<()> {
    let send = format!(
        "import socket; socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(b'{PLAINTEXT}', ('{}', 9))",
        bed.host(1).address()
    );
    bed.host(0).tool(&["python3", "-c", &send])?;
    let capture = tap.close()?;
    let (open, leaks) = capture.matches.split_last().context("no search texts")?;
    ensure!(*open > 0, "the plaintext control was not captured: {capture:?}");
    ensure!(capture.bytes > 100_000, "too little traffic was captured: {capture:?}");
    ensure!(leaks.iter().all(|packets| *packets == 0), "a secret could be read: {capture:?}");
    Ok(())
}

fn file(dir: &Path, name: &str, content: &str) -> Result<String> {
    let path = dir.join(name);
    fs::write(&path, content)?;
    Ok(path.to_string_lossy().into_owned())
}

fn files_match_the_spec(bed: &Testbed) -> Result<()> {
    bed.host(0).docker_by_shoal_with(&words(
        "service create --detach --name web --replicas 6 --stop-signal SIGKILL \
         --env WHO=web-{{.Task.Slot}} --secret source=key,target=key,uid=7,gid=8,mode=0400 \
         --config source=site,target=/etc/site --config source=greeting,target=/srv/greeting {} \
         sh -c {}",
        &[BUSYBOX, "trap 'cat /etc/site > /tmp/heard' HUP; sleep 1d & while true; do wait; done"],
    ))?;
    bed.wait_running("web", 6, TIMEOUT)?;
    for (host, container) in bed.running("web").containers() {
        let id = container.id.as_str();
        let slot = container.slot.context("no slot")?;
        let exec = |line: &str| bed.host(host).exec(id, line);
        ensure!(exec("cat /run/secrets/key")? == SECRET, "{}", exec("cat /run/secrets/key")?);
        let stat = exec("stat -c '%u %g %a' /run/secrets/key /etc/site")?;
        ensure!(stat.trim() == "7 8 400\n0 0 444", "{stat}");
        ensure!(
            exec("stat -f -c %T /run/secrets/key")?.trim() == "tmpfs",
            "the secret is not on tmpfs"
        );
        ensure!(exec("echo x > /run/secrets/key").is_err(), "a secret can be written to");
        let greeting = exec("cat /srv/greeting")?;
        let expected = format!("web-{slot} on h{host}: edition one, web");
        ensure!(greeting == expected, "'{greeting}' is not '{expected}'");
    }
    Ok(())
}

fn templates_are_expanded_or_rejected(bed: &Testbed) -> Result<()> {
    bed.host(1).docker_by_shoal_with(&words(
        "service create --detach --name words --replicas 2 --stop-signal SIGKILL --label com.example.tier=front \
         --hostname {{.Service.Name}}-{{.Task.Slot}} --env {} --env {} \
         --mount type=volume,source=v{{.Task.Slot}},target=/data/{{.Task.Slot}} {} sleep 1d",
        &[
            "TIER={{index .Service.Labels \"com.example.tier\"}}",
            "NODE={{.Node.ID}} {{.Node.Hostname}} {{.Node.Platform.OS}}",
            BUSYBOX,
        ],
    ))?;
    bed.wait_running("words", 2, TIMEOUT)?;
    for (host, container) in bed.running("words").containers() {
        let slot = container.slot.context("no slot")?;
        let line = format!("hostname; echo $TIER; echo $NODE; ls -d /data/{slot}");
        let output = bed.host(host).exec(&container.id, &line)?;
        let node = container.labels.get("shoal.node.id").context("no node id")?;
        let expected = format!("words-{slot}\nfront\n{node} h{host} linux\n/data/{slot}\n");
        ensure!(output == expected, "{output} is not {expected}");
        bed.host(host).docker(["volume", "inspect", &format!("v{slot}")])?;
    }
    let refused = bed.host(0).docker_by_shoal_with(&words(
        "service create -d --name wrong --env A={{.Task.Slto}} {}",
        &[BUSYBOX],
    ));
    let reason = format!("{:#}", refused.err().context("an unknown template field was accepted")?);
    ensure!(reason.contains("ContainerSpec.Env[0]") && reason.contains("Slto"), "{reason}");
    // This error only appears on the task's node: the config exists, but its template refers to a missing secret.
    let config = ["config", "create", "--template-driver", "golang", "lost", "-"];
    let api = bed.host(0).shoal_api().url();
    let argv = [["docker", "-H", &api].as_slice(), &config].concat();
    tests::run::tool_with_input(&argv, b"{{secret \"none\"}}")?;
    bed.host(0).docker_by_shoal_with(&words(
        "service create -d --name lost --restart-condition none --config lost {} sleep 1d",
        &[BUSYBOX],
    ))?;
    wait_for("the task to be rejected", TIMEOUT, || {
        let ps = bed.host(2).docker_by_shoal(["service", "ps", "--no-trunc", "lost"])?;
        require(ps.contains("Rejected") && ps.contains("secret target none not found"), ps)
    })?;
    bed.host(0).docker_by_shoal(["service", "rm", "lost", "words"])?;
    bed.host(0).docker_by_shoal(["config", "rm", "lost"])?;
    Ok(())
}

fn objects_in_use_cannot_be_removed(bed: &Testbed) -> Result<()> {
    for (kind, name) in [("secret", "key"), ("config", "site")] {
        let refused = bed.host(2).docker_by_shoal([kind, "rm", name]);
        let reason = format!("{:#}", refused.err().context("an object in use was removed")?);
        ensure!(
            reason.contains(&format!("{kind} '{name}' is in use by the following service: web")),
            "{reason}"
        );
    }
    Ok(())
}

fn a_config_is_replaced_in_place(bed: &Testbed, dir: &Path) -> Result<()> {
    let before = bed.running("web").ids();
    let two = file(dir, "site", "edition two, which is longer")?;
    let output = bed.host(2).shoal(["config", "update", "site", &two, "--signal", "HUP"])?;
    ensure!(output.contains("web"), "{output}");
    wait_for("all replicas to reload the config", TIMEOUT, || {
        for (host, container) in bed.running("web").containers() {
            let reloaded = bed.host(host).docker(["exec", &container.id, "cat", "/tmp/heard"])?;
            ensure!(reloaded == "edition two, which is longer", "h{host} read {reloaded}");
        }
        Ok(())
    })?;
    for (host, container) in bed.running("web").containers() {
        wait_for_text("edition two", TIMEOUT, || {
            bed.host(host).exec(&container.id, "cat /srv/greeting")
        })?;
    }
    ensure!(bed.running("web").ids() == before, "a container was replaced");
    Ok(())
}

/// Checks that the secrets are in no file of any host (data, engine, logs) and in no output of an engine or shoal.
fn assert_no_plaintext(bed: &Testbed) -> Result<()> {
    let files = wait_for("a search that sees every file", TIMEOUT, || search(bed))?;
    ensure!(files.is_empty(), "a secret is in {files}");
    for host in bed.running_hosts() {
        let host = bed.host(host);
        let store = fs::read(host.shoal_data().join("store.redb"))?;
        ensure!(store.len() > 1000 && !contains(&store, SECRET), "the store contains the secret");
        for id in host.docker(["ps", "-aq", "--no-trunc"])?.lines() {
            let shown = match host.docker(["inspect", id]) {
                Err(error) if format!("{error:#}").to_lowercase().contains("no such") => continue,
                shown => shown?,
            };
            ensure!(
                !shown.contains(SECRET) && !shown.contains(ROTATED),
                "inspect shows the secret"
            );
        }
        let shown = host.docker_by_shoal(["secret", "inspect", "key"])?;
        let events = host.docker_by_shoal(["events", "--since", "1h", "--until", "0s"])?;
        ensure!(!shown.contains(SECRET) && !events.contains(SECRET), "{shown} {events}");
    }
    Ok(())
}

/// Returns the testbed's files that contain a secret. Fails if `grep` could not read every file, which happens while a
/// restarted host removes containers that others have taken over.
fn search(bed: &Testbed) -> Result<String> {
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").arg("-rlF").arg([SECRET, SECRET_64, ROTATED, ROTATED_64].join("\n"));
    let found = grep.arg(bed.directory()).arg(bed.engine_files()?).output()?;
    let files = String::from_utf8_lossy(&found.stdout).into_owned();
    if files.is_empty() && found.status.code() != Some(1) {
        bail!(String::from_utf8_lossy(&found.stderr).into_owned());
    }
    Ok(files)
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

fn restarts_leave_the_files_alone(bed: &mut Testbed) -> Result<()> {
    let before = bed.running("web").ids();
    bed.host_mut(0).kill_shoal()?;
    bed.host_mut(1).stop_engine()?;
    bed.host_mut(0).start_shoal()?;
    bed.host_mut(1).start_engine()?;
    bed.wait_members(&[0, 1, 2], secs(60))?;
    bed.assert_stable("web", &before, secs(8))?;
    assert_all_read(bed, SECRET)
}

fn assert_all_read(bed: &Testbed, secret: &str) -> Result<()> {
    for (host, container) in bed.running("web").containers() {
        let read = bed.host(host).docker(["exec", &container.id, "cat", "/run/secrets/key"])?;
        ensure!(read == secret, "the secret on h{host} is {read}");
    }
    Ok(())
}

fn a_secret_is_rotated(bed: &Testbed, dir: &Path) -> Result<()> {
    let secret = file(dir, "secret", ROTATED)?;
    bed.host(1).docker_by_shoal(["secret", "create", "key2", &secret])?;
    fs::remove_file(&secret)?;
    bed.wait_synced()?;
    bed.host(2).docker_by_shoal_with(&words(
        "service update --quiet --update-parallelism 3 --update-monitor 1s --secret-rm key \
         --secret-add source=key2,target=key web",
        &[],
    ))?;
    bed.wait_running("web", 6, TIMEOUT)?;
    wait_for("all replicas to have the new secret", TIMEOUT, || assert_all_read(bed, ROTATED))
}

fn secret_survives_host_loss(bed: &mut Testbed) -> Result<()> {
    bed.crash(2)?;
    bed.wait_running("web", 6, TIMEOUT)?;
    assert_all_read(bed, ROTATED)?;
    bed.restart(2)?;
    bed.wait_members(&[0, 1, 2], secs(60))
}

fn removed_tasks_leave_no_files(bed: &Testbed) -> Result<()> {
    ensure!(!task_files(bed).is_empty(), "no task files found, so the check would be vacuous");
    bed.host(1).docker_by_shoal(["service", "rm", "web"])?;
    wait_for("the task files to be removed", TIMEOUT, || match task_files(bed) {
        left if left.is_empty() => Ok(()),
        left => bail!("{left:?}"),
    })?;
    bed.host(1).docker_by_shoal(["secret", "rm", "key", "key2"])?;
    bed.host(1).docker_by_shoal(["config", "rm", "site", "greeting"])?;
    Ok(())
}

/// Returns the in-memory secret and config files of the tasks on all hosts.
fn task_files(bed: &Testbed) -> Vec<PathBuf> {
    let mut left = Vec::new();
    for host in bed.running_hosts() {
        let find = ["busybox", "find", "/run/shoal-files", "-type", "f"];
        let output = bed.host(host).tool(&find).unwrap_or_default();
        left.extend(output.lines().map(PathBuf::from));
    }
    left
}
