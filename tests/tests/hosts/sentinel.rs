//! The database guide's recipe for Redis with Sentinel: the primary's name follows a restart and a failover.
#![expect(clippy::print_stdout, reason = "a failed test shows how far it came")]

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};
use tests::recipe_image::{self, IMAGE};
use tests::{Testbed, require, secs, wait_for};

use crate::patroni::shell;

const COMPOSE: &str = include_str!("../../../docs/examples/sentinel/compose.yaml");
const TIMEOUT: Duration = secs(120);

/// Sends commands from a Sentinel's container, and returns the words of the replies.
fn send(bed: &Testbed, server: &str, commands: &str) -> Result<String> {
    let running = bed.running("cache_sentinel");
    let (host, container) = running.first()?;
    let script = format!("echo '{commands}' | timeout 5 redis-cli -h {server}");
    let replies = bed.host(host).exec(&container.id, &script)?;
    Ok(Vec::from_iter(replies.split_whitespace()).join(" "))
}

/// Repeats the commands until the primary gives these replies.
fn wait_for_replies(bed: &Testbed, commands: &str, expected: &str) -> Result<()> {
    wait_for(&format!("the replies {expected:?} to {commands:?}"), TIMEOUT, || {
        let replies = send(bed, "primary.redis", commands)?;
        require(replies == expected, replies)
    })
}

#[test]
fn the_primarys_name_follows_a_restart_and_a_failover() -> Result<()> {
    let mut bed = Testbed::cluster(3)?;
    recipe_image::load(&bed)?;
    let directory = bed.directory().join("cache");
    fs::create_dir(&directory)?;
    let compose = COMPOSE.replace("image: redis:8", &format!("image: {IMAGE}"));
    fs::write(directory.join("compose.yaml"), compose)?;
    println!("{}", shell(&bed, "cd cache; shoal deploy -y 2>&1")?);
    wait_for_replies(&bed, "set first 1\nwait 2 1000", "OK 2")?;

    println!("restarting all members");
    shell(&bed, "cd cache; shoal restart -y")?;
    wait_for_replies(&bed, "get first\nset second 2\nwait 2 1000", "1 OK 2")?;
    for member in 1..=3 {
        wait_for(&format!("Sentinel {member} to reach both replicas"), TIMEOUT, || {
            let sentinel = format!("{member}.sentinel -p 26379");
            let replicas = send(&bed, &sentinel, "sentinel replicas main")?;
            require(replicas.matches("flags slave ").count() == 2, replicas)
        })?;
    }

    let name = send(&bed, "primary.redis", "config get replica-announce-ip")?;
    let running = bed.running("cache_redis");
    let primary = running.containers().find(|(_, container)| {
        container.slot.is_some_and(|slot| name.ends_with(&format!(" {slot}.redis")))
    });
    let (host, _) = primary.with_context(|| format!("the primary has {name}; {running}"))?;
    println!("crashing h{host}, which has the primary");
    bed.crash(host)?;
    wait_for_replies(&bed, "get second\nset third 3\nwait 1 1000", "2 OK 1")?;

    println!("the former primary returns as a replica");
    bed.restart(host)?;
    wait_for_replies(&bed, "get third\nset fourth 4\nwait 2 1000", "3 OK 2")?;
    bed.done()
}
