//! The precautions for moving running members to another network with `shoal node add --advertise`.
//!
//! A member that has moved to a closed network still reaches the others at their old addresses. The cluster would therefore look
//! healthy until the last one has moved, and no member would then know an address that works.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use membership::detector::Timing;
use shoal_wire::v1::Volume;
use tokio::time::{Instant, sleep_until};

use super::advertise::Advertise;
use super::probe::HostProbe;
use super::ssh::{Ssh, SshTarget};
use crate::client::Client;
use crate::output::note;

const CLOSED: &str = "port=closed";
/// The time in which a member records its address once it may, and the others learn of that.
const RECORDING_TIME: Duration = Duration::from_secs(5);

/// Fails if one of the running members cannot reach the next one in the new network.
pub(super) async fn check_reachable(
    ssh: &Arc<Ssh>,
    advertise: &Advertise,
    hosts: &[(&str, &HostProbe)],
) -> Result<(), String> {
    let members = Vec::from_iter(hosts.iter().filter_map(|(host, probe)| {
        Some((*host, SocketAddr::new(advertise.find_address(probe)?, probe.cluster_port()?)))
    }));
    for ((from, own), (to, address)) in members.iter().zip(members.iter().cycle().skip(1)) {
        if own == address {
            continue;
        }
        let output = SshTarget::new(ssh, from).run(&format_attempt(*address), b"").await;
        if output.map_err(|reason| format!("{from}: {reason}"))?.contains(CLOSED) {
            return Err(format!(
                "{from} cannot reach {to} at TCP {address}. Open the cluster's ports in the network {advertise} first"
            ));
        }
    }
    Ok(())
}

/// A refusal shows that the port is open, because a node may listen at its new address only after the restart. Without bash,
/// nothing is known.
fn format_attempt(address: SocketAddr) -> String {
    let (ip, port) = (address.ip(), address.port());
    let script = format!(
        r#"error="$(LC_ALL=C timeout 10 bash -c ': </dev/tcp/{ip}/{port}' 2>&1)"
case "$? $error" in 124* | *"No route"* | *unreachable*) echo {CLOSED} ;; esac"#
    );
    format!("sh -c {}", shell_words::quote(&script))
}

/// Waits until the member that has started at a new address at `moved_at` grants leases again. If two members did not, the
/// writers of fenced volumes could be frozen.
pub(super) async fn wait_for_leases(
    client: &Client,
    profile: Option<&str>,
    moved_at: Instant,
) -> Result<(), String> {
    let volumes = client.get_as::<Vec<Volume>>("/shoal/v1/volumes").await;
    if volumes.map_err(|error| error.to_string())?.is_empty() {
        return Ok(());
    }
    let timing = if profile == Some("wan") { Timing::wan() } else { Timing::lan() };
    note("waiting: the member that has moved grants no leases yet");
    let end = moved_at + Duration::from_millis(timing.gone_grace.0) + RECORDING_TIME;
    crate::interrupt::cancellable(sleep_until(end)).await.map_err(|_| "interrupted".to_owned())
}
