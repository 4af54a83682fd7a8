//! Finds a member of a cluster that responds.
//!
//! The addresses are tried one at a time, so that at most one ssh prompts. Only silence has a short timeout: a login may take as long
//! as its prompts and scripts do. Any other address than the one that the user has named must prove to be in the same cluster,
//! and so must an address that stands for a remembered cluster.

use std::sync::Arc;
use std::thread;
use std::time::Instant;

use shoal_model::reason::wording;
use shoal_wire::v1::{ClusterIdentity, Member, WhoAmI};
use tokio::sync::oneshot;

use crate::error::ClientError;
use crate::failover::Failover;
use crate::interrupt;
use crate::login::{Attempt, SILENCE};
use crate::remote::Remote;
use crate::roster::{Destinations, Roster};
use crate::transport::{Client, Endpoint, Route};

pub(crate) const MEMBERS: &str = "/shoal/v1/members";

/// The address of a node on another machine, and the means to connect to it.
#[derive(Clone, Debug)]
pub enum Dialer {
    /// `ssh` is the program and its options, and `address` is `[USER@]HOST[:PORT][/SOCKET]`.
    Ssh {
        ssh: Vec<String>,
        address: String,
    },
    Tls(Remote),
}

impl Dialer {
    /// The address, in the form of `--host`.
    pub fn address(&self) -> String {
        match self {
            Self::Ssh { address, .. } => format!("ssh://{}", address.trim_end_matches('/')),
            Self::Tls(remote) => format!("tcp://{}", remote.address),
        }
    }

    /// Returns a client for only this node.
    pub fn connect(&self) -> Result<Client, ClientError> {
        match self {
            Self::Ssh { ssh, address } => Client::over_ssh(ssh, address),
            Self::Tls(remote) => Ok(Client::over_tls(remote.clone())),
        }
    }

    /// Returns the same means for another address, unless they cannot be used for it.
    fn redirect(&self, address: &str) -> Option<Self> {
        Some(match self {
            Self::Ssh { ssh, .. } => {
                Self::Ssh { ssh: ssh.clone(), address: address.strip_prefix("ssh://")?.to_owned() }
            }
            Self::Tls(remote) => Self::Tls(remote.redirect(address.strip_prefix("tcp://")?)?),
        })
    }

    async fn reach(&self, attempt: Attempt) -> Result<Reached, ClientError> {
        let endpoint = match self.clone() {
            Self::Ssh { ssh, address } => {
                let (sender, opened) = oneshot::channel();
                // A prompt must neither block the runtime nor delay the end of the process.
                thread::spawn(move || {
                    let _ = sender.send(Endpoint::open_tunnel(&ssh, &address, attempt));
                });
                opened.await.map_err(|_| self.describe_silence())??
            }
            Self::Tls(remote) => {
                let endpoint = Endpoint::Remote(remote);
                if attempt == Attempt::Quick {
                    endpoint.ping().await.ok_or_else(|| self.describe_silence())??;
                }
                endpoint
            }
        };
        match read_roster(&endpoint).await {
            Ok(roster) => Ok(Reached { endpoint, roster }),
            Err(ClientError::Interrupted(_) | ClientError::Timeout(_)) => {
                Err(self.describe_silence())
            }
            Err(error) => Err(error),
        }
    }

    fn describe_silence(&self) -> ClientError {
        let reason = "the node does not respond".to_owned();
        match self {
            Self::Ssh { address, .. } => {
                ClientError::UnreachableSsh { address: address.clone(), reason, is_denied: false }
            }
            Self::Tls(remote) => {
                ClientError::UnreachableTls { address: remote.address.clone(), reason }
            }
        }
    }
}

struct Reached {
    endpoint: Endpoint,
    /// `None` if the node is no member, or does not say.
    roster: Option<Roster>,
}

/// Returns `None` if the node is no member, is locked, or refuses the user.
pub(crate) async fn read_roster(endpoint: &Endpoint) -> Result<Option<Roster>, ClientError> {
    let responses = tokio::try_join!(read_identity(endpoint), endpoint.get::<Vec<Member>>(MEMBERS));
    match responses {
        Ok((cluster, members)) => Ok(Roster::new(endpoint.address(), cluster, members)),
        Err(ClientError::Refused { .. } | ClientError::Malformed(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn read_identity(endpoint: &Endpoint) -> Result<ClusterIdentity, ClientError> {
    Ok(endpoint.get::<WhoAmI>("/shoal/v1/whoami").await?.cluster)
}

/// The meaning of the address that the user has named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The command begins there or not at all.
    Exactly,
    /// The command begins with whichever cluster is there. If that host fails, it uses the cluster that was there before.
    Preferably,
    /// It only stands for the remembered cluster.
    Anywhere,
    /// It stands for the remembered cluster, but the command is about that host, and cannot use another member.
    OnMember,
}

#[derive(Debug)]
pub struct Search {
    /// For the address that the user has named.
    pub dialer: Dialer,
    /// It must have that address.
    pub roster: Roster,
    pub destinations: Destinations,
    /// Shows a message to the user.
    pub report: fn(&str),
}

impl Search {
    /// Returns a client, and the updated roster. If `follows` is set, the client also fails over when it loses its member later.
    pub async fn connect(
        mut self,
        start: Start,
        follows: bool,
    ) -> Result<(Client, Roster), ClientError> {
        let reached = Box::pin(self.find_first(start)).await?;
        if matches!(start, Start::Anywhere | Start::OnMember) {
            Box::pin(self.check_cluster(&reached)).await?;
        }
        let Reached { endpoint, roster: seen } = reached;
        let Some(seen) = seen else { return Ok((Client(Route::Fixed(endpoint)), self.roster)) };
        let member = seen.member.clone();
        self.roster.update(seen);
        let roster = self.roster.clone();
        let route = if follows && !roster.list_addresses(&member, &self.destinations).is_empty() {
            Route::Failover(Arc::new(Failover::new(self, endpoint, member)))
        } else {
            Route::Fixed(endpoint)
        };
        Ok((Client(route), roster))
    }

    /// Fails if the node belongs to another cluster than the remembered one.
    async fn check_cluster(&self, reached: &Reached) -> Result<(), ClientError> {
        let is_same = match &reached.roster {
            _ if self.roster.members.is_empty() => true,
            Some(seen) => self.roster.is_same_cluster(seen),
            // A restricted, pending or removed host has no roster, but knows its cluster.
            None => match read_identity(&reached.endpoint).await {
                Ok(cluster) => !self.roster.contradicts(&cluster),
                // It is locked or refuses the user, and explains that when it refuses the command's own request.
                Err(ClientError::Refused { .. }) => true,
                Err(error) => return Err(error),
            },
        };
        if is_same { Ok(()) } else { Err(ClientError::OtherCluster(self.roster.address.clone())) }
    }

    async fn find_first(&self, start: Start) -> Result<Reached, ClientError> {
        let mut others = self.roster.list_addresses(&self.roster.member, &self.destinations);
        others.retain(|address| *address != self.roster.address);
        if matches!(start, Start::Exactly | Start::OnMember) || others.is_empty() {
            return self.dialer.reach(Attempt::Patient).await;
        }
        let is_stale = start == Start::Anywhere && self.roster.is_address_stale(&self.destinations);
        if is_stale && let Some(reached) = self.find_among(&others).await {
            return Ok(reached);
        }
        interrupt::check()?;
        let is_expected =
            |seen: &Roster| start == Start::Preferably || self.roster.is_same_cluster(seen);
        let began = Instant::now();
        let mut named = self.dialer.reach(Attempt::Quick).await;
        let was_silent = named.is_err() && began.elapsed() >= SILENCE;
        let is_final = match &named {
            Ok(reached) => reached.roster.as_ref().is_some_and(is_expected),
            Err(ClientError::UnsupportedNode { .. }) => true,
            // The other hosts would refuse the same key or password, and might ban this machine.
            Err(error) => matches!(error, ClientError::UnreachableSsh { is_denied: true, .. }),
        };
        if is_final {
            return named;
        }
        interrupt::check()?;
        if !is_stale {
            self.report_miss(&self.roster.address, &named);
            if let Some(reached) = self.find_among(&others).await {
                return Ok(reached);
            }
            interrupt::check()?;
        }
        if was_silent {
            (self.report)(&format!("no member responds: waiting for {}", self.roster.address));
            named = self.dialer.reach(Attempt::Patient).await;
        }
        named
    }

    /// Returns a connection to another member than `lost`, and the id of that member.
    pub(crate) async fn find_successor(&self, lost: &str) -> Option<(Endpoint, String)> {
        let mut addresses = self.roster.list_addresses(lost, &self.destinations);
        // It may be a floating address, or only the connection may have failed.
        if !addresses.contains(&self.roster.address) {
            addresses.push(self.roster.address.clone());
        }
        let reached = self.find_among(&addresses).await?;
        Some((reached.endpoint, reached.roster?.member))
    }

    async fn find_among(&self, addresses: &[String]) -> Option<Reached> {
        for address in addresses {
            let Some(dialer) = self.dialer.redirect(address) else { continue };
            let result = dialer.reach(Attempt::Quick).await;
            interrupt::check().ok()?;
            if let Ok(Reached { roster: Some(seen), .. }) = &result
                && self.roster.is_same_cluster(seen)
            {
                (self.report)(&format!("using {address}"));
                return result.ok();
            }
            self.report_miss(address, &result);
        }
        None
    }

    fn report_miss(&self, address: &str, result: &Result<Reached, ClientError>) {
        let reason = match result {
            Ok(Reached { roster: Some(_), .. }) => format!("{address} belongs to another cluster"),
            Ok(_) => format!("{address} is locked, is no member, or refuses this user"),
            // The advice is meant for a command that has failed.
            Err(error) => wording::without_advice(&error.to_string()).to_owned(),
        };
        (self.report)(&format!("warning: {reason}"));
    }
}
