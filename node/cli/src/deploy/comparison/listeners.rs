//! Finds the services whose containers listen on none of the ports that their tasks would wait for, such as a debugger's.

use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;
use shoal_compose::Stack;
use shoal_wire::containers::InspectedContainer;

use super::inspect_raw;
use crate::client::Client;
use crate::deploy::old_project::belongs_to;
use crate::exit::Outcome;

/// A younger container may still be about to listen.
const START_TIME: Duration = Duration::from_secs(20);
const SLOW_START_TIME: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The kernel's number of the TCP state `LISTEN`.
const LISTENING: &str = "0A";
const IPV6_LOOPBACK: &str = "00000000000000000000000001000000";

pub(in crate::deploy) async fn skip_unused_ports(
    client: &Client,
    containers: &[InspectedContainer],
    stack: &mut Stack,
) -> Outcome {
    for service in &mut stack.services {
        let ports = service.awaited_ports();
        let old = containers.iter().find(|old| old.is_running() && belongs_to(old, service));
        let Some(old) = old else { continue };
        if ports.is_empty() {
            continue;
        }
        match find_use(&ports, old, &inspect_raw(client, old).await?).await {
            Use::Likely => {}
            Use::NotYet => service.remove_port_wait(),
            Use::Never => service.adopt_unused_ports(),
        }
    }
    Ok(())
}

enum Use {
    /// One of the ports is open, or the container cannot be examined.
    Likely,
    /// The container listens on nothing, but may be slow to start.
    NotYet,
    Never,
}

async fn find_use(ports: &[u16], container: &InspectedContainer, inspected: &Value) -> Use {
    let Some(started) = container.started() else { return Use::Likely };
    let started = SystemTime::now().min(UNIX_EPOCH + Duration::from_millis(started.0));
    while let Some(open) = read_ports(container, inspected)
        && !ports.iter().any(|port| open.contains(port))
    {
        let age = started.elapsed().unwrap_or_default();
        if age >= START_TIME {
            return if open.is_empty() && age < SLOW_START_TIME { Use::NotYet } else { Use::Never };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Use::Likely
}

/// Returns `None` if the container's process is not visible here, or its sockets cannot be told from the host's.
fn read_ports(container: &InspectedContainer, inspected: &Value) -> Option<Vec<u16>> {
    let pid = inspected["State"]["Pid"].as_u64()?;
    let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).ok();
    if inspected["HostConfig"]["NetworkMode"] == "host" || !read("cgroup")?.contains(&container.id)
    {
        return None;
    }
    Some(parse_ports(&[read("net/tcp")?, read("net/tcp6").unwrap_or_default()].concat()))
}

/// The ports in the kernel's socket tables on which another machine can connect. Addresses are in little-endian words.
fn parse_ports(tables: &str) -> Vec<u16> {
    let parse = |line: &str| {
        let [_, local, _, LISTENING, ..] = Vec::from_iter(line.split_whitespace())[..] else {
            return None;
        };
        let (address, port) = local.split_once(':')?;
        let is_loopback = address.ends_with("7F") || address == IPV6_LOOPBACK;
        if is_loopback { None } else { u16::from_str_radix(port, 16).ok() }
    };
    tables.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listeners_that_others_can_reach_count() {
        let tables = "sl local_address rem_address st tx_queue
            0: 00000000:0050 00000000:0000 0A 0
            1: 0100007F:240D 00000000:0000 0A 0
            2: 020012AC:C001 030012AC:1538 01 0
            0: 00000000000000000000000000000000:01BB 00000000000000000000000000000000:0000 0A 0
            1: 00000000000000000000000001000000:240D 00000000000000000000000000000000:0000 0A 0";
        assert_eq!(parse_ports(tables), [80, 443]);
    }
}
