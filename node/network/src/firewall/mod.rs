//! Admits shoal's traffic through the firewalls of the engine and of the host. This cannot be done in shoal's own
//! table, because no table can accept a packet that another table drops.
//!
//! The engine drops external traffic to published ports. A host firewall such as ufw drops the containers' DNS queries,
//! the pods' requests to the API, and the VXLAN packets that pass through the encrypting devices. The ports between hosts
//! are left to the operator.
//!
//! With ufw and other users of iptables, the chains `SHOAL-INPUT` and `SHOAL-OUTPUT` admit the internal traffic. The
//! rules are restored as soon as the kernel announces a reload, or within five seconds with legacy iptables. With the
//! engine's nftables backend, bridges have the gateway mode `nat-unprotected`, and shoal's own rules isolate them.

mod chains;
mod firewalld;
mod masquerade;
mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use futures_util::FutureExt;
use nix::libc::NFNLGRP_NFTABLES;
use rtnetlink::sys::protocols::NETLINK_NETFILTER;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, TokioSocket};
use shoal_packet_rules::desired::{DesiredKernelState, Overlay};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tracing::{debug, info, warn};

use super::NetworkError;
use super::tool::run;
use chains::Chain;
pub(crate) use masquerade::MasqueradeCheck;
pub use survey::{FirewallKind, HostFirewall};

/// Interval between checks after a failure, and with legacy iptables, whose changes the kernel does not announce.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between checks otherwise.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// A firewall reloads in many transactions, so their notifications are debounced for this long.
const DEBOUNCE: Duration = Duration::from_millis(250);
/// Minimum interval between checks for notifications, which the engine and shoal itself cause with every container.
const MIN_INTERVAL: Duration = Duration::from_secs(1);

/// The traffic that the firewalls must accept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Openings {
    /// The bridges that published ports lead to.
    published: BTreeSet<String>,
    /// The address of the DNS server and of the pods' API on each bridge.
    name_servers: BTreeMap<String, Ipv4Addr>,
    /// The VXLAN port, if this host is on an encrypted network.
    encrypted_port: Option<u16>,
}

impl Openings {
    pub(super) fn of(desired: &DesiredKernelState) -> Self {
        let overlays = || desired.overlays.values();
        let mut tunnels = overlays().flat_map(Overlay::tunnels);
        Self {
            published: desired.published.clone(),
            name_servers: overlays()
                .map(|overlay| (overlay.bridge.clone(), overlay.gateway))
                .collect(),
            encrypted_port: tunnels
                .find(|tunnel| tunnel.lower_device.is_some())
                .map(|tunnel| tunnel.port),
        }
    }
}

/// Keeps the openings in place until their channel closes. Does nothing while they are `None`.
pub(super) async fn maintain(
    mut desired: watch::Receiver<Option<Openings>>,
    warning: watch::Sender<Option<String>>,
) {
    let notifications =
        subscribe().inspect_err(|error| debug!(%error, "polling the firewall")).ok();
    let is_notified = notifications.is_some()
        && run("iptables", &["--version"], None)
            .await
            .is_ok_and(|version| version.contains("nf_tables"));
    let (mut applied, mut has_failed) = (None, false);
    loop {
        let openings = desired.borrow_and_update().clone();
        if let Some(openings) = &openings {
            let result = ensure(openings, applied.as_ref()).await;
            if matches!(result, Ok(true)) && applied.as_ref() == Some(openings) {
                info!("repaired shoal's firewall rules after an external change");
            }
            let text = match &result {
                // A single failure is usually a race with a firewall that is reloading.
                Err(error) if has_failed && *openings != Openings::default() => Some(format!(
                    "the firewall may block published ports, service names and encrypted networks on this host: {error}"
                )),
                _ => None,
            };
            if warning.send_replace(text.clone()) != text
                && let Some(text) = text
            {
                warn!("{text}");
            }
            has_failed = result.is_err();
            applied = Some(openings.clone());
        }
        let is_needed = openings.is_some_and(|openings| openings != Openings::default());
        let interval = if is_notified && !has_failed { RESYNC_INTERVAL } else { POLL_INTERVAL };
        tokio::select! {
            changed = desired.changed() => if changed.is_err() { return },
            () = wait_for_change(notifications.as_ref()), if is_needed => {}
            () = sleep(interval), if is_needed => {}
        }
    }
}

/// Removes all of shoal's rules.
pub(super) async fn clear() -> Result<(), NetworkError> {
    ensure(&Openings::default(), None).await.map(drop)
}

/// Returns whether anything had to be changed.
async fn ensure(openings: &Openings, before: Option<&Openings>) -> Result<bool, NetworkError> {
    let listing = list("iptables").await?;
    let ipv4 = ensure_chains("iptables-restore", &listing, &chains::ipv4(openings)).await;
    let port = openings.encrypted_port;
    if port.is_none() && before.is_some_and(|before| before.encrypted_port.is_none()) {
        return ipv4;
    }
    // A host without a working ip6tables has no such rules to pass.
    let listing = list("ip6tables").await.unwrap_or_default();
    let ipv6 = ensure_chains("ip6tables-restore", &listing, &chains::ipv6(openings)).await;
    if let Err(error) = firewalld::ensure(port).await {
        // The port may be open to every source. If it is not, the path checks report that.
        debug!(%error, "cannot change firewalld's rule for encrypted networks");
    }
    Ok(ipv4? | ipv6?)
}

async fn ensure_chains(
    restore_tool: &'static str,
    listing: &str,
    chains: &[Chain],
) -> Result<bool, NetworkError> {
    let commands: Vec<String> = chains.iter().flat_map(|chain| chain.commands(listing)).collect();
    if !commands.is_empty() {
        let script = format!("*filter\n{}\nCOMMIT\n", commands.join("\n"));
        run(restore_tool, &["-w", "10", "--noflush"], Some(&script)).await?;
    }
    Ok(!commands.is_empty())
}

/// Lists the filter table in `iptables -S` format.
async fn list(tool: &'static str) -> Result<String, NetworkError> {
    let whole = run(tool, &["-w", "10", "-S"], None).await;
    if whole.as_ref().is_ok_and(|listing| listing.contains("-P ")) {
        return whole;
    }
    // iptables cannot list a table in which some chain has native nftables rules, but it can list the other chains.
    let mut listing = String::new();
    for chain in chains::RELEVANT {
        listing.extend(run(tool, &["-w", "10", "-S", chain], None).await);
    }
    if listing.is_empty() { whole } else { Ok(listing) }
}

/// Subscribes to the changes of all nftables tables.
fn subscribe() -> io::Result<TokioSocket> {
    let mut socket = TokioSocket::new(NETLINK_NETFILTER)?;
    socket.socket_mut().bind_auto()?;
    socket.socket_mut().add_membership(NFNLGRP_NFTABLES.cast_unsigned())?;
    Ok(socket)
}

async fn wait_for_change(notifications: Option<&TokioSocket>) {
    let Some(socket) = notifications else { return std::future::pending().await };
    let earliest = Instant::now() + MIN_INTERVAL;
    // An overflow of the socket's buffer is an error, and also means that something has changed.
    let _ = socket.recv_from_full().await;
    sleep_until(earliest.max(Instant::now() + DEBOUNCE)).await;
    while let Some(Ok(_)) = socket.recv_from_full().now_or_never() {}
}
