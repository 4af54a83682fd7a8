//! Making connections: to every known member and to the seeds, again and again, and why it failed.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use membership::id::NodeId;
use quinn::ConnectError;
use tokio::net::lookup_host;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use crate::dial_error::DialError;
use crate::frame::CloseCode;
use crate::lock::locked;
use crate::peers::directory::{Target, pause};
use crate::peers::greeting;
use crate::peers::net::Net;
use crate::report::FromGossip;
use crate::trust::tls::SERVER_NAME;

/// How many addresses of one name are tried.
const ADDRESSES_PER_NAME: usize = 4;

/// How long a name may take to resolve.
const NAME_DEADLINE: Duration = Duration::from_secs(3);

/// The longest pause between attempts at a seed, and how often a seed that has been joined is looked at
/// again.
const SEED_PAUSE: Duration = Duration::from_secs(5);

/// Dials whoever is due, for ever.
pub(crate) async fn run(net: Arc<Net>) {
    loop {
        let (due, next) = locked(&net.peers).due(Instant::now());
        for target in due {
            net.spawn(member(net.clone(), target));
        }
        // With nothing due there is nothing to wake for but a notice; the hour is any long time.
        let next = next.unwrap_or_else(|| Instant::now() + Duration::from_secs(3600));
        tokio::select! {
            () = sleep_until(next) => {}
            () = net.dial.notified() => {}
        }
    }
}

async fn member(net: Arc<Net>, target: Target) {
    let result = once(&net, target.addr, Some(target.node)).await;
    if let Err(error) = &result {
        debug!(node = %target.node, %error, "could not connect");
    }
    let result = result.as_ref().map(|_| ());
    let dropped = locked(&net.peers).dialled(target.node, result, Instant::now());
    net.counters.unconnected.add(dropped as u64);
    net.dial.notify_one();
}

/// One attempt. Handshake and greeting have the deadline each: a peer that has been reached is given
/// time, since it takes the connection for made as soon as it has answered.
async fn once(
    net: &Arc<Net>,
    addr: SocketAddr,
    wanted: Option<NodeId>,
) -> Result<NodeId, DialError> {
    let deadline = net.pace.dial_deadline();
    let connecting =
        net.endpoint.connect_with(net.client.clone(), addr, SERVER_NAME).map_err(|error| {
            match error {
                ConnectError::EndpointStopping => DialError::ShuttingDown,
                ConnectError::InvalidRemoteAddress(_) => DialError::Family { addr },
                other => DialError::Closed { addr, reason: other.to_string() },
            }
        })?;
    let quic = timeout(deadline, connecting)
        .await
        .map_err(|_| DialError::Unreachable { addr })?
        .map_err(|error| greeting::lost(addr, error))?;
    let greeted = timeout(deadline, greeting::dialler(net, quic.clone(), addr, wanted)).await;
    greeted.unwrap_or_else(|_| {
        quic.close(CloseCode::Refused.code(), b"no answer to the greeting in time");
        Err(DialError::Unreachable { addr })
    })
}

/// Joins through one seed and keeps an eye on it for ever: as long as the member behind it is
/// connected nothing is done, and that somebody is connected through another seed is no reason to
/// stop, since the two may be halves that have not met.
pub(crate) async fn seed(net: Arc<Net>, text: String) {
    let mut joined: Option<NodeId> = None;
    let mut last_error: Option<DialError> = None;
    let mut failures = 0;
    loop {
        let connected = joined.is_some_and(|node| locked(&net.peers).live(node).is_some());
        if !connected {
            match by_name(&net, &text).await {
                Ok(peer) => {
                    let news = last_error.take().is_some() | (joined.replace(peer) != Some(peer));
                    if news {
                        let seed = text.clone();
                        let _ = net.reports.send(FromGossip::SeedJoined { seed, peer }).await;
                    }
                    failures = 0;
                }
                // A list of seeds may well name this node too.
                Err(DialError::Myself { .. }) => failures = 0,
                Err(error) => {
                    failures += 1;
                    if last_error.as_ref() != Some(&error) {
                        last_error = Some(error.clone());
                        let seed = text.clone();
                        let _ = net.reports.send(FromGossip::SeedFailed { seed, error }).await;
                    }
                }
            }
        }
        let rest = if failures == 0 { SEED_PAUSE } else { pause(failures, SEED_PAUSE) };
        tokio::time::sleep(rest).await;
    }
}

/// Resolves the name and tries its addresses in turn.
async fn by_name(net: &Arc<Net>, text: &str) -> Result<NodeId, DialError> {
    let unknown = |reason: String| DialError::Name { host: text.to_owned(), reason };
    let found = timeout(NAME_DEADLINE, lookup_host(text))
        .await
        .map_err(|_| unknown(format!("no answer within {} s", NAME_DEADLINE.as_secs())))?
        .map_err(|error| unknown(error.to_string()))?;
    let mut worst = None;
    for addr in found.take(ADDRESSES_PER_NAME) {
        if addr == net.advertised {
            return Err(DialError::Myself { addr });
        }
        let connected = {
            let peers = locked(&net.peers);
            peers.at(addr).filter(|node| peers.live(*node).is_some())
        };
        if let Some(node) = connected {
            return Ok(node);
        }
        match once(net, addr, None).await {
            Ok(node) => return Ok(node),
            Err(error) => {
                // "Nothing answers" says less than any other answer.
                let telling = !matches!(error, DialError::Unreachable { .. });
                if worst.is_none() || telling {
                    worst = Some(error);
                }
            }
        }
    }
    Err(worst.unwrap_or_else(|| unknown("it has no address".to_owned())))
}
