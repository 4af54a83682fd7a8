//! Checks the paths that containers depend on: to this host's DNS server, through the overlay, and to the outside.
//!
//! Membership traffic uses another port and smaller packets, so a cluster can look healthy while its containers cannot
//! talk to each other. The results are reported and can move a floating address, but never influence placement.

mod dns;
mod overlay;
mod schedule;
mod target;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use membership::id::NodeId;
use shoal_engine::DockerClient;
use shoal_model::io::network::config::DesiredNetworkConfig;
use tokio::sync::watch;

use crate::DriverStatus;
use crate::firewall::MasqueradeCheck;
pub use schedule::Depth;
use schedule::Schedule;
use target::Endpoints;
pub use target::{Outcome, PathKind, Target};

/// A probe fails if none of this many packets is answered within [`REPLY_TIMEOUT`].
const ATTEMPTS: usize = 3;
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Probes wait in threads, so they run concurrently only if timeouts are likely or an operator is waiting.
const MAX_CONCURRENT_PROBES: usize = 16;

/// Probes this host's paths in rounds, and remembers those that fail.
#[derive(Debug)]
pub struct PathChecker {
    me: NodeId,
    address: IpAddr,
    engine: DockerClient,
    configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    driver: watch::Receiver<DriverStatus>,
    schedule: Schedule,
    masquerade: MasqueradeCheck,
}

/// The result of one round.
#[derive(Debug, Default)]
pub struct Round {
    pub probed: Vec<(Target, Outcome)>,
    /// The number of paths that were left to later rounds.
    pub remaining: usize,
    /// Whether the overlay keeps failing to every host that was probed.
    pub is_isolated: bool,
    /// Why this host's tasks cannot reach anything outside the cluster.
    pub outbound_problem: Option<String>,
}

impl PathChecker {
    /// `address` is the one that this host advertises.
    pub fn new(
        me: NodeId,
        address: IpAddr,
        engine: DockerClient,
        configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
        driver: watch::Receiver<DriverStatus>,
    ) -> Self {
        Self {
            me,
            address,
            engine,
            configs,
            driver,
            schedule: Schedule::new(me),
            masquerade: MasqueradeCheck::default(),
        }
    }

    /// Runs a round. `peers` has the names of the healthy hosts. Nothing is probed unless this host is among them.
    pub fn check<'a>(
        &'a mut self,
        peers: &'a BTreeMap<NodeId, String>,
        depth: Depth,
    ) -> BoxFuture<'a, Round> {
        Box::pin(async move {
            let (config, mtus) = (self.configs.borrow().clone(), self.driver.borrow().mtus.clone());
            let targets = target::list(&config, &mtus, peers, self.me, self.address);
            let due = self.schedule.select(&targets, depth);
            let remaining = targets.len() - due.len();
            let is_routine = depth == Depth::Sample && !self.schedule.has_failures();
            let (engine, bridges) = (&self.engine, &overlay::Bridges::default());
            let probes = stream::iter(due).map(|target: Target| async move {
                let outcome = match target.endpoints {
                    Endpoints::Dns { server } => dns::probe(engine, &target.network, server).await,
                    Endpoints::Overlay(path) => overlay::probe(bridges, path).await,
                };
                (target, outcome.unwrap_or_else(|error| Outcome::Unknown(error.to_string())))
            });
            let probed: Vec<_> =
                probes.buffered(if is_routine { 1 } else { MAX_CONCURRENT_PROBES }).collect().await;
            for (target, outcome) in &probed {
                self.schedule.record(target, outcome, Instant::now());
            }
            // An engine that is restarting may not have created its rules yet.
            let is_due = peers.contains_key(&self.me) && !mtus.is_empty();
            let outbound_problem = if is_due { self.masquerade.run().await } else { None };
            Round {
                outbound_problem,
                is_isolated: self.schedule.is_isolated(&probed),
                probed,
                remaining,
            }
        })
    }

    /// One message for each path that keeps failing.
    pub fn warnings(&self) -> Vec<String> {
        self.schedule.warnings()
    }

    /// The time until the next round is due.
    pub fn delay(&self) -> Duration {
        self.schedule.delay()
    }
}

/// Sends a request until `parse` accepts a packet from `socket`. Blocks, and returns `None` if all attempts time out.
fn exchange<T>(
    socket: &UdpSocket,
    send: impl Fn() -> io::Result<usize>,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> io::Result<Option<T>> {
    let mut packet = [0; 64];
    for _ in 0..ATTEMPTS {
        // A local firewall or a missing route fails the call. A container's packet would be lost in the same way.
        let _ = send();
        let (sent, mut left) = (Instant::now(), REPLY_TIMEOUT);
        while !left.is_zero() {
            socket.set_read_timeout(Some(left))?;
            if let Some(reply) =
                socket.recv(&mut packet).ok().and_then(|length| parse(&packet[..length]))
            {
                return Ok(Some(reply));
            }
            left = REPLY_TIMEOUT.saturating_sub(sent.elapsed());
        }
    }
    Ok(None)
}
