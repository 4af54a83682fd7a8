//! Detects changes of this host's IP address, and keeps the node on one IP version.
//!
//! A node advertises one address, and all traffic between hosts goes to it. The address may change while shoal runs,
//! through a new DHCP lease or another network. QUIC connections migrate, so the node would look healthy while no
//! packet reached its containers. The kernel's notifications are therefore followed, and after a change the node
//! restarts in-process, as after `docker swarm join`: its containers keep running and are adopted, API clients wait
//! briefly, and peers learn the new address as from any starting node.
//!
//! The IP version is stored, because the members must share one. A node would otherwise switch when its host gains an
//! address of the other version, or gets one of the two later at boot.

use std::net::IpAddr;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt};
use rtnetlink::MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv6Ifaddr, Ipv6Route, Link};
use rtnetlink::new_multicast_connection;
use rtnetlink::packet_core::{NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::address::AddressScope;
use shoal_settings::Settings;
use shoal_settings::advertise::IpVersion;
use shoal_store::{Store, WriteError};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::warn;

use super::RunError;
use super::core_loop::Restart;

/// Minimum interval between two checks. A new address must be seen twice in a row, because network configuration
/// tools remove the old address shortly before they add the new one.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Store key of the IP version that this node uses.
const IP_VERSION: &str = "ip-version";

/// Selects an address of the IP version that this node has used so far. A new node takes that of the members to join.
///
/// # Errors
/// The host has no such address, or the store has failed.
pub(super) async fn keep_ip_version(
    settings: &mut Settings,
    store: &Store,
) -> Result<(), RunError> {
    let failed = |source| RunError::IpVersion { dir: store.dir().to_owned(), source };
    let stored = store.meta(IP_VERSION).await.map_err(failed)?;
    let stored = [IpVersion::V4, IpVersion::V6]
        .into_iter()
        .find(|version| stored.as_deref() == Some(encode(*version)));
    let required = match stored {
        Some(version) => Some(version),
        None if is_new(store).await.map_err(failed)? => IpVersion::common_to(&settings.join),
        // The releases that store no version listen only on IPv4 by default.
        None => Some(IpVersion::V4),
    };
    if let Some(version) = required {
        settings.use_ip_version(version)?;
    }
    let used = IpVersion::of(settings.advertise.ip());
    if stored != Some(used) {
        store_ip_version(store, used).await.map_err(failed)?;
    }
    Ok(())
}

async fn is_new(store: &Store) -> Result<bool, WriteError> {
    let (records, damaged) = store.load_records().await?;
    Ok(records.is_empty() && damaged.is_empty())
}

pub(super) async fn store_ip_version(store: &Store, version: IpVersion) -> Result<(), WriteError> {
    store.set_meta(IP_VERSION, encode(version).to_vec()).await
}

fn encode(version: IpVersion) -> &'static [u8] {
    match version {
        IpVersion::V4 => b"4",
        IpVersion::V6 => b"6",
    }
}

/// Notifies the core loop when the advertised address must change. Does nothing if the address is fixed. `first`
/// is the address at process start.
pub(super) async fn watch_address(
    settings: Settings,
    first: IpAddr,
    restarts: mpsc::Sender<Restart>,
) {
    let advertised = settings.advertise.ip();
    let mut previous = None;
    let Some(rule) = settings.advertise_rule else { return };
    // Listing the interfaces is costly on a host with many containers. Without notifications, it is done regardless.
    let mut connection = JoinSet::new();
    let mut events =
        match new_multicast_connection(&[Link, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Route, Ipv6Route]) {
            Ok((socket, _, events)) => {
                connection.spawn(socket);
                events
                    .filter(|(message, _)| std::future::ready(!is_floating(message)))
                    .map(drop)
                    .boxed()
            }
            Err(_) => futures_util::stream::empty().boxed(),
        }
        .fuse();
    loop {
        sleep(POLL_INTERVAL).await;
        while events.next().now_or_never().flatten().is_some() {}
        let now = rule.changed_address(first, advertised);
        if let Some(address) = now
            && previous == now
        {
            warn!(%advertised, %address, "this host's address changed: restarting the node with the new address; containers keep running");
            // Fails only if the loop has already stopped.
            let _ = restarts.send(Restart::Address(address)).await;
            return;
        }
        previous = now;
        if now.is_none() {
            events.next().await;
        }
    }
}

/// A floating address is renewed every second, and never becomes the node's own.
fn is_floating(message: &NetlinkMessage<RouteNetlinkMessage>) -> bool {
    matches!(
        &message.payload,
        NetlinkPayload::InnerMessage(RouteNetlinkMessage::NewAddress(address)) if address.header.scope == AddressScope::Host
    )
}
