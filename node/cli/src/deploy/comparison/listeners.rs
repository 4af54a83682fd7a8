//! Finds the services whose containers listen on none of the ports that their tasks would wait for, such as a debugger's.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

#[cfg(target_os = "linux")]
use procfs::net::{TcpNetEntry, TcpState};
use serde_json::Value;
use shoal_compose::Stack;
use shoal_model::stack_record::PortUse;
use shoal_wire::containers::InspectedContainer;

use super::inspect_raw;
use crate::client::Client;
use crate::deploy::old_project::belongs_to;
use crate::deploy::original_states::OriginalStates;
use crate::exit::Outcome;

/// A younger container may still be about to listen.
const START_TIME: Duration = Duration::from_secs(20);
const SLOW_START_TIME: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Only a running container can be examined, so the findings go into `original`, where a repeated adoption finds them.
pub(in crate::deploy) async fn skip_unused_ports(
    client: &Client,
    containers: &[InspectedContainer],
    original: &mut OriginalStates,
    stack: &mut Stack,
) -> Outcome {
    for service in &mut stack.services {
        let ports = service.awaited_ports();
        if ports.is_empty() {
            continue;
        }
        let own = Vec::from_iter(containers.iter().filter(|old| belongs_to(old, service)));
        if let Some(old) = own.iter().find(|old| old.is_running()) {
            original
                .set_port_use(&own, find_use(&ports, old, &inspect_raw(client, old).await?).await);
        }
        match original.port_use(&own) {
            PortUse::Likely => {}
            PortUse::NotYet => service.remove_port_wait(),
            PortUse::Never => service.adopt_unused_ports(),
        }
    }
    Ok(())
}

async fn find_use(ports: &[u16], container: &InspectedContainer, inspected: &Value) -> PortUse {
    let Some(started) = container.started() else { return PortUse::Likely };
    let started = SystemTime::now().min(UNIX_EPOCH + Duration::from_millis(started.0));
    while let Some(open) = read_ports(container, inspected)
        && !ports.iter().any(|port| open.contains(port))
    {
        let age = started.elapsed().unwrap_or_default();
        if age >= START_TIME {
            return if open.is_empty() && age < SLOW_START_TIME {
                PortUse::NotYet
            } else {
                PortUse::Never
            };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    PortUse::Likely
}

/// Returns `None` if the container's process is not visible here, or its sockets cannot be told from the host's.
#[cfg(target_os = "linux")]
fn read_ports(container: &InspectedContainer, inspected: &Value) -> Option<Vec<u16>> {
    let pid = i32::try_from(inspected["State"]["Pid"].as_u64()?).ok()?;
    let process = procfs::process::Process::new(pid).ok()?;
    let groups = process.cgroups().ok()?.0;
    if inspected["HostConfig"]["NetworkMode"] == "host"
        || !groups.iter().any(|group| group.pathname.contains(&container.id))
    {
        return None;
    }
    Some(reachable_ports(&[process.tcp().ok()?, process.tcp6().unwrap_or_default()].concat()))
}

#[cfg(not(target_os = "linux"))]
fn read_ports(_: &InspectedContainer, _: &Value) -> Option<Vec<u16>> {
    None
}

/// The ports to which another machine can connect.
#[cfg(target_os = "linux")]
fn reachable_ports(sockets: &[TcpNetEntry]) -> Vec<u16> {
    let listening = sockets.iter().filter(|socket| socket.state == TcpState::Listen);
    let addresses = listening.map(|socket| socket.local_address);
    addresses
        .filter(|addr| !addr.ip().to_canonical().is_loopback())
        .map(|addr| addr.port())
        .collect()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use procfs::net::TcpNetEntries;
    use procfs::{FromReadSI, current_system_info};

    use super::*;

    #[test]
    fn only_listeners_that_others_can_reach_count() {
        let table = "sl local_address rem_address st tx_queue
            0: 00000000:0050 00000000:0000 0A 0:0 0:0 0 0 0 1
            1: 0100007F:240D 00000000:0000 0A 0:0 0:0 0 0 0 2
            2: 020012AC:C001 030012AC:1538 01 0:0 0:0 0 0 0 3
            0: 00000000000000000000000000000000:01BB 00000000:0000 0A 0:0 0:0 0 0 0 4
            1: 00000000000000000000000001000000:240D 00000000:0000 0A 0:0 0:0 0 0 0 5
            2: 0000000000000000FFFF00000100007F:240D 00000000:0000 0A 0:0 0:0 0 0 0 6";
        let sockets = TcpNetEntries::from_read(table.as_bytes(), current_system_info()).unwrap();
        assert_eq!(reachable_ports(&sockets.0), [80, 443]);
    }
}
