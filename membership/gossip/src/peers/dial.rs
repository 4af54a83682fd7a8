//! Dialling of known members and seeds, with retries and error reporting.
//!
//! A new member dials the others, starting with those that it probes. A node with more than 16 connections dials a new
//! member only to send it something, or after a delay: 0.1 to 0.2 s per connection if it has just joined itself, rising
//! with its uptime to ten times that. The 30 s after which it reports a missing path start at the end of the longest
//! such delay.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use membership::id::NodeId;
use membership::paths::redial::seed_delay;
use quinn::ConnectError;
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use crate::dial_error::DialError;
use crate::event::{DisconnectReason, GossipEvent};
use crate::frame::CloseCode;
use crate::lock::locked;
use crate::peers::directory::DialTarget;
use crate::peers::net::Net;
use crate::peers::{admission, routing};
use crate::trust::tls::SERVER_NAME;

/// Maximum number of addresses tried per name.
const ADDRESSES_PER_NAME: usize = 4;

/// Timeout for name resolution.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);

/// Dials peers as they become due. Runs until shutdown.
pub(crate) async fn run(net: Arc<Net>) {
    loop {
        let (due, next) = locked(&net.peers).take_due(Instant::now());
        for target in due {
            net.spawn(dial_member(net.clone(), target));
        }
        // With no dial due, only a notification matters; one hour is an arbitrary long sleep.
        let next = next.unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
        tokio::select! {
            () = sleep_until(next) => {}
            () = net.dial.notified() => {}
        }
    }
}

async fn dial_member(net: Arc<Net>, target: DialTarget) {
    routing::report(&net, |router, now| router.dialling(now, target.node));
    let result = dial_expected(&net, target.node, target.addr).await;
    if result.is_err() {
        routing::report(&net, |router, now| router.dial_failed(now, target.node));
    }
    let result = result.as_ref().copied();
    let dropped = locked(&net.peers).on_dial_finished(target.node, result, Instant::now());
    net.counters.unconnected.add(dropped as u64);
    net.dial.notify_one();
}

/// Makes one attempt to connect to `peer`. If another member answers, its connection is kept but the attempt has failed.
pub(crate) async fn dial_expected(
    net: &Arc<Net>,
    peer: NodeId,
    addr: SocketAddr,
) -> Result<(), DialError> {
    if addr == net.advertised {
        // The peer has this node's private address behind another NAT, or had the address earlier.
        return Err(DialError::SelfDial { addr });
    }
    let error = match dial_once(net, addr).await {
        Ok(found) if found == peer => return Ok(()),
        Ok(found) => DialError::OtherNode { addr, expected: peer, found },
        Err(error) => error,
    };
    debug!(node = %peer, %error, "could not connect");
    if matches!(error, DialError::Removed { .. }) {
        let reason = DisconnectReason::Removed;
        let _ = net.events.send(GossipEvent::Disconnected { peer, reason }).await;
    }
    Err(error)
}

/// Makes one connection attempt. The handshake and the hello exchange each get the full timeout, because the peer
/// considers the connection established as soon as it has responded.
async fn dial_once(net: &Arc<Net>, addr: SocketAddr) -> Result<NodeId, DialError> {
    let deadline = net.profile.dial_timeout();
    let connecting =
        net.endpoint.connect_with(net.client.clone(), addr, SERVER_NAME).map_err(|error| {
            match error {
                ConnectError::EndpointStopping => DialError::ShuttingDown,
                ConnectError::InvalidRemoteAddress(_) => DialError::AddressFamily { addr },
                other => DialError::Closed { addr, reason: other.to_string() },
            }
        })?;
    let quic = timeout(deadline, connecting)
        .await
        .map_err(|_| DialError::Unreachable { addr })?
        .map_err(|error| admission::from_connection_error(addr, error))?;
    let exchanged = timeout(deadline, admission::run_dialler(net, quic.clone(), addr)).await;
    exchanged.unwrap_or_else(|_| {
        quic.close(CloseCode::Refused.code(), b"the handshake timed out");
        Err(DialError::Unreachable { addr })
    })
}

/// Joins through one seed and monitors it until shutdown, redialling whenever its member is disconnected. A connection
/// through another seed is no reason to stop, since the two seeds may be in separate partitions.
pub(crate) async fn maintain_seed(net: Arc<Net>, text: String) {
    let mut joined: Option<NodeId> = None;
    let mut last_error: Option<DialError> = None;
    let mut failures = 0;
    loop {
        let connected = joined.is_some_and(|node| locked(&net.peers).live(node).is_some());
        if !connected {
            match dial_by_name(&net, &text).await {
                Ok(peer) => {
                    let changed =
                        last_error.take().is_some() | (joined.replace(peer) != Some(peer));
                    if changed {
                        let seed = text.clone();
                        let _ = net.events.send(GossipEvent::SeedJoined { seed, peer }).await;
                    }
                    failures = 0;
                }
                Err(error) => {
                    // The seed list may include this node.
                    let is_own = matches!(error, DialError::SelfDial { .. });
                    failures = if is_own { 0 } else { failures + 1 };
                    if last_error.as_ref() != Some(&error) {
                        last_error = Some(error.clone());
                        let seed = text.clone();
                        let _ = net.events.send(GossipEvent::SeedFailed { seed, error }).await;
                    }
                }
            }
        }
        tokio::time::sleep(seed_delay(failures, rand::random())).await;
    }
}

/// Resolves the name and tries each of its addresses.
async fn dial_by_name(net: &Arc<Net>, text: &str) -> Result<NodeId, DialError> {
    let resolve_error = |reason: String| DialError::Resolve { host: text.to_owned(), reason };
    let found = timeout(RESOLVE_TIMEOUT, lookup_host(text))
        .await
        .map_err(|_| resolve_error(format!("no response within {} s", RESOLVE_TIMEOUT.as_secs())))?
        .map_err(|error| resolve_error(error.to_string()))?;
    let mut best_error = None;
    let mut own_addr = None;
    let mut has_other_hosts = false;
    for addr in found.take(ADDRESSES_PER_NAME) {
        if addr == net.advertised {
            own_addr = Some(addr);
            continue;
        }
        let connected =
            locked(&net.peers).all_live().find(|live| live.remote() == addr).map(|live| live.peer);
        if let Some(node) = connected {
            return Ok(node);
        }
        match dial_once(net, addr).await {
            Ok(node) => return Ok(node),
            Err(DialError::SelfDial { .. }) => own_addr = Some(addr),
            Err(error) => {
                has_other_hosts |= !matches!(error, DialError::AddressFamily { .. });
                // Any other error is more informative than `Unreachable`.
                let informative = !matches!(error, DialError::Unreachable { .. });
                if best_error.is_none() || informative {
                    best_error = Some(error);
                }
            }
        }
    }
    // A name may stand for all members, including this one.
    if let Some(addr) = own_addr
        && !has_other_hosts
    {
        return Err(DialError::SelfDial { addr });
    }
    Err(best_error.unwrap_or_else(|| resolve_error("it has no address".to_owned())))
}
