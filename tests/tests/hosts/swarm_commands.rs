//! The `docker swarm` commands against shoal, as an operator uses them on new hosts: `init` on the first, `join-token`,
//! `join` on the others, and `leave`. A wrong token or address changes nothing, and a node with its own services
//! refuses to join.

use anyhow::{Result, ensure};
use tests::image::BUSYBOX;
use tests::{Testbed, run, secs, words};

#[test]
fn swarm_init_and_join_form_a_cluster() -> Result<()> {
    let mut bed = Testbed::up(3)?;
    // Without `--join`, the hosts form three single-node clusters.
    for host in 0..3 {
        bed.host_mut(host).start_shoal()?;
    }
    let first = bed.host(0).address().to_owned();
    let init = bed.host(0).docker_by_shoal(["swarm", "init", "--advertise-addr", &first])?;
    ensure!(init.contains("docker swarm join --token SHOAL-1-"), "{init}");
    let token = bed.host(0).docker_by_shoal(["swarm", "join-token", "-q", "worker"])?;
    let token = token.trim();

    failed_join_changes_nothing(&bed, token)?;
    node_with_services_refuses_to_join(&bed, token)?;

    // Join once without a port and once with Swarm's.
    let text = bed.host(1).docker_by_shoal(["swarm", "join", "--token", token, &first])?;
    ensure!(text.contains("This node joined a swarm as a manager."), "{text}");
    bed.wait_members(&[0, 1], secs(60))?;
    let second = format!("{}:2377", bed.host(1).address());
    bed.host(2).docker_by_shoal(["swarm", "join", "--token", token, &second])?;
    bed.wait_members(&[0, 1, 2], secs(60))?;
    let again = refused(&bed, 2, &["swarm", "join", "--token", token, &first])?;
    ensure!(again.contains("This node is already part of a swarm"), "{again}");
    bed.wait_initial_sync()?;
    bed.create(2, "web", 6, &[])?;
    bed.wait_running("web", 6, secs(60))?;
    bed.wait_settled()?;

    // Membership survives a restart of all processes without further configuration.
    let before = bed.running("web").ids();
    for host in 0..3 {
        bed.host_mut(host).kill_shoal()?;
    }
    for host in 0..3 {
        bed.host_mut(host).start_shoal()?;
    }
    bed.wait_members(&[0, 1, 2], secs(60))?;
    bed.assert_stable("web", &before, secs(8))?;

    let refusal = refused(&bed, 2, &["swarm", "leave"])?;
    ensure!(refusal.contains("--force"), "{refusal}");
    bed.host(2).docker_by_shoal(["swarm", "leave", "--force"])?;
    bed.wait_members(&[0, 1], secs(60))?;
    bed.wait_running_on(&[0, 1], "web", 6, secs(60))?;
    bed.wait_running_on(&[2], "web", 0, secs(60))?;

    let state = ["info", "--format", "{{.Swarm.LocalNodeState}}"];
    let state = bed.host(2).docker_by_shoal(state)?;
    ensure!(state.trim() == "inactive", "{state}");
    // The host rejoins paused, and gets no tasks until it is activated.
    bed.host(0).docker_by_shoal_with(&words(
        "service create -d --name=all --mode=global {} sleep 1d",
        &[BUSYBOX],
    ))?;
    bed.wait_running("all", 2, secs(60))?;
    let before = bed.running("all").ids();
    bed.host(2).docker_by_shoal_with(&words(
        "swarm join --availability=pause --token {} {}",
        &[token, &first],
    ))?;
    bed.wait_members(&[0, 1, 2], secs(60))?;
    bed.assert_stable("all", &before, secs(6))?;
    let id = bed.host(2).docker_by_shoal(["info", "--format", "{{.Swarm.NodeID}}"])?;
    bed.host(0).docker_by_shoal(["node", "update", "--availability=active", id.trim()])?;
    bed.wait_running("all", 3, secs(60))?;
    bed.done()
}

/// Runs a docker command that shoal must refuse, and returns the error message.
fn refused(bed: &Testbed, host: usize, args: &[&str]) -> Result<String> {
    let api = bed.host(host).shoal_api().url();
    let mut command = std::process::Command::new("docker");
    command.env_clear().envs(run::inherited_environment()).args(["-H", &api]).args(args);
    let output = run::run(&mut command, b"", secs(60))?;
    ensure!(!output.status.success(), "{args:?} was not refused: {output:?}");
    Ok(output.error_text().to_owned())
}

fn cluster_id(bed: &Testbed, host: usize) -> Result<String> {
    let shown = bed.host(host).docker_by_shoal(["info", "--format", "{{.Swarm.Cluster.ID}}"])?;
    Ok(shown.trim().to_owned())
}

fn failed_join_changes_nothing(bed: &Testbed, token: &str) -> Result<()> {
    let before = cluster_id(bed, 1)?;
    let first = bed.host(0).address();
    let others = bed.host(2).docker_by_shoal(["swarm", "join-token", "-q", "worker"])?;
    let text = refused(bed, 1, &["swarm", "join", "--token", others.trim(), first])?;
    ensure!(text.contains("does not accept this node's token"), "{text}");
    let text = refused(bed, 1, &["swarm", "join", "--token", "SWMTKN-1-x-y", first])?;
    ensure!(text.contains("invalid join token"), "{text}");
    let text = refused(bed, 1, &["swarm", "join", "--token", token, "10.255.255.1:2377"])?;
    ensure!(text.contains("Nothing was changed"), "{text}");
    ensure!(cluster_id(bed, 1)? == before, "the node changed clusters");
    Ok(())
}

fn node_with_services_refuses_to_join(bed: &Testbed, token: &str) -> Result<()> {
    bed.create(1, "mine", 1, &[])?;
    bed.wait_running("mine", 1, secs(60))?;
    let text = refused(bed, 1, &["swarm", "join", "--token", token, bed.host(0).address()])?;
    ensure!(text.contains("would be lost"), "{text}");
    // No need to wait here: the next join waits for tasks that are still stopping.
    bed.host(1).docker_by_shoal(["service", "rm", "mine"])?;
    Ok(())
}
