//! Starting and joining: admission by token, node identity, invalid settings, address changes and leaving.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tests::{Host, Testbed, require, secs, shoal::PORT, wait_for, wait_for_text};

use crate::heal::wait_settled;

const TIMEOUT: Duration = secs(60);

#[test]
fn nodes_join_move_and_leave() -> Result<()> {
    let mut bed = Testbed::up(4)?;
    bed.host_mut(0).start_shoal()?;
    let token = bed.host(0).shoal(["token"])?.trim().to_string();
    joining_requires_the_token(&mut bed, &token)?;
    joins_through_any_member(&mut bed, &token)?;
    invalid_settings_are_reported(&bed)?;

    bed.create(2, "web", 6, &[])?;
    wait_settled(&bed, "web", 6)?;
    readdressed_host_keeps_its_identity(&mut bed)?;
    leaving_node_hands_over_replicas(&mut bed)?;
    rotation_invalidates_the_old_token(&mut bed, &token)?;
    revoked_host_cannot_use_its_token(&mut bed)?;
    bed.done()
}

fn address(bed: &Testbed, host: usize) -> String {
    format!("{}:{PORT}", bed.host(host).address())
}

fn joining_requires_the_token(bed: &mut Testbed, token: &str) -> Result<()> {
    // `--join` without a token is rejected at startup, because the node would form a separate cluster.
    let (to, name) = (address(bed, 0), "h3");
    bed.host_mut(3).shoal_settings().joins = vec![to];
    let exited = bed.host(3).run_shoal_up()?;
    ensure!(exited.status.code() == Some(2), "{exited:?}");
    ensure!(exited.error_text().contains("token"), "{}", exited.error_text());

    // With another cluster's token, the node is refused, logs the reason and does not become a member.
    bed.host_mut(2).start_shoal()?;
    let other = bed.host(2).shoal(["token"])?.trim().to_string();
    bed.host_mut(2).stop_shoal()?;
    std::fs::remove_dir_all(bed.host(2).shoal_data())?;
    ensure!(other != token, "two clusters have the same token");
    bed.host_mut(3).shoal_settings().token = Some(other);
    bed.host_mut(3).launch_shoal()?;
    let log = bed.host(3).log("shoal");
    wait_for_text("does not accept this node's token", secs(30), || {
        Ok(std::fs::read_to_string(&log)?)
    })?;
    let members = bed.host(0).shoal_json(["node", "ls"])?;
    ensure!(members.as_array().map(Vec::len) == Some(1), "{name} became a member: {members}");
    // A malformed token is rejected at startup.
    bed.host_mut(3).stop_shoal()?;
    let wrong = token.replace(['a', 'b', 'c', '1', '2'], "x");
    bed.host_mut(3).shoal_settings().token = Some(wrong);
    let exited = bed.host(3).run_shoal_up()?;
    ensure!(exited.status.code() == Some(2), "{exited:?}");
    ensure!(exited.error_text().contains("token"), "{}", exited.error_text());
    ensure!(!exited.error_text().contains(token), "the error leaks the real token");
    // Remove the state of the refused attempts, because a first start is tested next.
    let _ = std::fs::remove_dir_all(bed.host(3).shoal_data());
    Ok(())
}

fn joins_through_any_member(bed: &mut Testbed, token: &str) -> Result<()> {
    // Each host joins through the previous one; the last also lists an unreachable address. h1 uses a single-use token,
    // which stays valid for its own restarts but not for any other host.
    let ticket = bed.host(0).shoal(["token", "--single-use"])?.trim().to_string();
    for host in 1..4 {
        if host == 2 {
            bed.wait_members(&[0, 1], TIMEOUT)?;
            let first = address(bed, 0);
            bed.host_mut(host).shoal_settings().join(&first, &ticket);
            let exited = bed.host(host).run_shoal_up()?;
            ensure!(
                !exited.status.success() && exited.error_text().contains("rejected the ticket")
            );
        }
        let mut joins = vec![address(bed, host - 1)];
        if host == 3 {
            joins.insert(0, "10.255.255.1:7946".into());
        }
        let settings = bed.host_mut(host).shoal_settings();
        settings.joins = joins;
        settings.token = Some(if host == 1 { ticket.clone() } else { token.to_string() });
        bed.host_mut(host).start_shoal()?;
    }
    bed.wait_members(&[0, 1, 2, 3], TIMEOUT)?;
    ensure!(bed.host(3).shoal(["token"])?.trim() == token, "any member prints the token");
    for host in 0..4 {
        bed.wait_output(host, &["status"], "4 of 4 members alive", TIMEOUT)?;
    }
    Ok(())
}

/// An invalid setting exits with code 2, and the error names it as it was given, whether as a flag or an environment
/// variable.
fn invalid_settings_are_reported(bed: &Testbed) -> Result<()> {
    for (flag, value, named) in [
        ("--listen", "nonsense", "listen"),
        ("--profile", "moon", "profile"),
        ("--join", "nowhere:x", "join"),
        ("--runtime", "podman", "runtime"),
        ("--label", "=novalue", "label"),
        ("--api", "tcp://0.0.0.0:1", "api"),
        ("--data-dir", "relative", "data"),
    ] {
        let mut args = bed.host(1).shoal_up_argv()?;
        match args.iter().position(|word| word == flag) {
            Some(at) => args[at + 1] = value.into(),
            None => args.extend([flag.into(), value.into()]),
        }
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let exited = bed.host(1).run(&args, secs(30))?;
        let printed = exited.error_text();
        ensure!(exited.status.code() == Some(2), "{flag} {value}: {:?} {printed}", exited.status);
        ensure!(printed.contains(named) && printed.contains(value), "{flag} {value}: {printed}");
    }
    let mut args = vec!["env".to_string(), "SHOAL_REBALANCE=maybe".into()];
    args.extend(bed.host(1).shoal_up_argv()?);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let exited = bed.host(1).run(&args, secs(30))?;
    ensure!(exited.status.code() == Some(2), "{exited:?}");
    ensure!(exited.error_text().contains("SHOAL_REBALANCE"), "{}", exited.error_text());
    Ok(())
}

/// Runs `shoal leave`, and waits for the node's process to exit.
fn leave(host: &Host) -> Result<()> {
    let process = host.shoal_process().context("shoal is not running")?;
    host.shoal(["leave"])?;
    wait_for("its process to exit", TIMEOUT, || require(!process.is_alive(), "alive"))
}

fn id_of(bed: &Testbed, via: usize, name: &str) -> Result<(String, String)> {
    let members = bed.host(via).shoal_json(["node", "ls"])?;
    let all = members.as_array().context("expected a list")?;
    let member = all.iter().find(|item| item["name"] == name).context("not a member")?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_string();
    Ok((text(&member["id"]), text(&member["addr"])))
}

fn readdressed_host_keeps_its_identity(bed: &mut Testbed) -> Result<()> {
    // h0 has no `--join` address: after its own address changes, it finds the others from its stored members.
    for host in [2, 0] {
        let name = bed.host(host).name();
        let (id, old) = id_of(bed, 1, &name)?;
        bed.crash(host)?;
        bed.wait_running("web", 6, TIMEOUT)?;
        bed.readdress(host)?;
        ensure!(address(bed, host) != old, "{name} has kept its address");
        bed.restart(host)?;
        bed.wait_members(&[0, 1, 2, 3], TIMEOUT)?;
        for via in 0..4 {
            wait_for_text(&address(bed, host), TIMEOUT, || Ok(id_of(bed, via, &name)?.1))?;
            ensure!(
                id_of(bed, via, &name)?.0 == id,
                "{name} has a different id at its new address"
            );
            let members = bed.host(via).shoal_json(["node", "ls"])?;
            ensure!(members.as_array().map(Vec::len) == Some(4), "{members}");
        }
        bed.wait_running("web", 6, TIMEOUT)?;
    }
    Ok(())
}

fn leaving_node_hands_over_replicas(bed: &mut Testbed) -> Result<()> {
    // Each host eventually has one or two replicas. The leaving one needs some to hand over.
    wait_for("h1 to have replicas to hand over", secs(120), || {
        let count = bed.running("web");
        require(count.on(1) >= 1 && count.is_exactly(6).is_ok(), count)
    })?;
    let before = wait_settled(bed, "web", 6)?;
    let stay = bed.running_on(&[0, 2, 3], "web").ids();
    let watch = bed.watch();
    leave(bed.host(1))?;
    bed.wait_running_on(&[0, 2, 3], "web", 6, TIMEOUT)?;
    ensure!(bed.running("web").on(1) == 0, "{}", bed.running("web"));
    let (min, _) = watch.min_max_running("web", &before);
    ensure!(min == 6, "only {min} replicas ran while a node left");
    ensure!(stay.is_subset(&bed.running("web").ids()), "a replica on another host moved");
    for host in [0, 2, 3] {
        bed.wait_state(host, 1, "left", TIMEOUT)?;
    }
    // Its settings still name the cluster, but it returns only on request, as a new node.
    let (id, _) = id_of(bed, 0, "h1")?;
    bed.host_mut(1).start_shoal()?;
    ensure!(id_of(bed, 1, "h1")?.0 != id && id_of(bed, 1, "h0").is_err(), "the host has rejoined");
    let token = bed.host(0).shoal(["token"])?;
    bed.host(1).shoal(["join", "--token", token.trim(), &address(bed, 0)])?;
    bed.wait_members(&[0, 1, 2, 3], TIMEOUT)?;
    Ok(())
}

fn rotation_invalidates_the_old_token(bed: &mut Testbed, old: &str) -> Result<()> {
    // h2 is down during the rotation, and h3 is reset to a host that was never a member.
    bed.host_mut(2).stop_shoal()?;
    leave(bed.host(3))?;
    std::fs::remove_dir_all(bed.host(3).shoal_data())?;
    let rotate = ["swarm", "join-token", "--rotate", "--quiet", "worker"];
    let new = bed.host(1).docker_by_shoal(rotate)?.trim().to_string();
    ensure!(new != old && new.starts_with("SHOAL-2-"), "the token was not rotated");
    bed.wait_output(0, &["token"], &new, TIMEOUT)?;
    bed.host_mut(2).start_shoal()?;
    bed.wait_members(&[0, 1, 2], TIMEOUT)?;

    let first = address(bed, 0);
    bed.host_mut(3).shoal_settings().join(&first, old);
    bed.host_mut(3).launch_shoal()?;
    let log = bed.host(3).log("shoal");
    wait_for_text("rejected this node", secs(30), || Ok(std::fs::read_to_string(&log)?))?;
    ensure!(!bed.host(0).ready_nodes()?.contains(&"h3".to_owned()), "the old token was accepted");
    bed.host_mut(3).stop_shoal()?;
    std::fs::remove_dir_all(bed.host(3).shoal_data())?;
    bed.host_mut(3).shoal_settings().token = Some(new);
    bed.host_mut(3).start_shoal()?;
    bed.wait_members(&[0, 1, 2, 3], TIMEOUT)?;
    // After a reboot the node rejoins without further steps.
    bed.crash(3)?;
    bed.restart(3)?;
    bed.wait_members(&[0, 1, 2, 3], TIMEOUT)
}

fn revoked_host_cannot_use_its_token(bed: &mut Testbed) -> Result<()> {
    let old = bed.host(3).shoal(["token"])?;
    bed.host(0).shoal(["node", "rm", "--force", "h3"])?;
    let new = bed.host(0).shoal(["token"])?;
    for host in [1, 2] {
        bed.wait_output(host, &["token"], &new, TIMEOUT)?;
    }
    ensure!(new != old && bed.host(3).shoal(["token"])? == old, "h3 has the current token");
    let trust: Value =
        serde_json::from_str(&bed.host(2).shoal(["trust", "status", "--format", "json"])?)?;
    ensure!(trust["revoked"][0]["name"] == "h3", "{trust}");

    bed.host_mut(3).stop_shoal()?;
    for file in ["node.key", "store.redb"] {
        std::fs::remove_file(bed.host(3).shoal_data().join(file))?;
    }
    let log = bed.host(3).log("shoal");
    let refusals =
        || std::fs::read_to_string(&log).unwrap_or_default().matches("has been rotated").count();
    let before = refusals();
    bed.host_mut(3).launch_shoal()?;
    wait_for("the revoked host to be refused", secs(30), || {
        require(refusals() > before, "no refusal is logged")
    })?;
    ensure!(
        !bed.host(0).ready_nodes()?.contains(&"h3".to_owned()),
        "the revoked host has joined again"
    );
    Ok(())
}
