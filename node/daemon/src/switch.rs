//! Switches a node that is alone and empty to another cluster without restarting the process (`docker swarm join`).
//! After `docker swarm leave` the node switches to a new cluster of its own in the same way.
//!
//! The switch has three steps, so that a wrong token or address changes nothing. First, a second endpoint with the new
//! token contacts the other cluster. Then the loop stops, but only if the node is still alone and empty. Finally the
//! old cluster's records are dropped, the new token replaces the old one, and the node restarts on the same store and
//! API socket. API clients wait briefly in the meantime.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use gossip::peers::port_check::check_port;
use gossip::{
    Config, DialError, Gossip, GossipEvent, NodeKey, PortStatus, RotationSecret, StartError,
    Ticket, Token, TokenFileError, TokenRotation,
};
use membership::id::{CellId, NodeId};
use membership::record::Record;
use serde::{Deserialize, Serialize};
use shoal_backups::state::ClusterState;
use shoal_core::desired::ipv6_ingress;
use shoal_model::io::answers::Availability;
use shoal_model::io::command::{CommandError, CommandErrorKind};
use shoal_model::record_keys::IPV6_INGRESS;
use shoal_secrets::vault::{ENTRY, Vault};
use shoal_settings::Settings;
use shoal_settings::advertise::IpVersion;
use shoal_store::{Store, WriteError};
use shoal_system::clock::{Clocks, wall_now};
use tracing::{info, warn};

use super::enrol::Credentials;
use super::profile::gossip_timing;
use super::{ExitReason, RunError, address, enrol};

/// Timeout for reaching a member of the other cluster. Nothing is changed on timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Grace period for closing the second endpoint.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);
/// How long to wait for the old endpoint's address to become free. Closing API connections hold it for up to a second.
const REBIND_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Store key of the joined members, which serve as seeds until others are known.
const SEEDS: &str = "seeds";

/// The cluster to switch to, with its seed members.
#[derive(Clone, Debug)]
pub(crate) struct Destination {
    credentials: Credentials,
    seeds: Vec<String>,
    /// The node's initial records in the new cluster.
    records: Vec<Record>,
}

/// The reason why the core loop stopped.
#[derive(Debug)]
pub(super) enum LoopExit {
    Exit(ExitReason),
    /// The node was alone and empty, and restarts in another cluster.
    Switch(Destination),
    /// The node has left its cluster, and restarts as a new single-node cluster.
    Alone,
    /// The host's address changed, and the node restarts with the new one.
    Address(IpAddr),
}

/// The stored form of the members given to `docker swarm join`.
#[derive(Debug, Serialize, Deserialize)]
struct Seeds {
    v: u16,
    /// The cluster to which the seeds belong. Seeds of another cluster are ignored.
    cluster: String,
    seeds: Vec<String>,
}

/// Checks whether another cluster accepts this node.
#[derive(Clone, Debug)]
pub(crate) struct ClusterJoiner {
    pub(super) key: NodeKey,
    pub(super) store: Arc<Store>,
    pub(super) settings: Settings,
    pub(super) clocks: Clocks,
}

impl ClusterJoiner {
    fn check_has_no_token(&self) -> Result<(), CommandError> {
        let text = "this node was started with a token (--token, SHOAL_TOKEN or token_file) and could not restart with it in another cluster: start it without the token, then try again";
        self.settings
            .token
            .as_ref()
            .map_or(Ok(()), |_| Err(CommandError::new(CommandErrorKind::Invalid, text)))
    }

    /// The cluster of a backup, with this node as its only member and a new join token.
    ///
    /// # Errors
    /// This node cannot restore it; nothing was changed.
    pub(super) fn restored(&self, state: ClusterState) -> Result<Destination, CommandError> {
        self.check_has_no_token()?;
        let failed = |error: &dyn std::fmt::Display| {
            CommandError::new(CommandErrorKind::NotStored, error.to_string())
        };
        let ClusterState { token, records } = state;
        let secret = RotationSecret::generate().map_err(|error| failed(&error))?;
        let secret = Vault::new(&token.secrets_key()).encrypt(ENTRY, secret.bytes());
        let secret = secret.map_err(|error| failed(&error))?;
        let records =
            shoal_core::restored_records(records, self.key.id(), &secret, self.clocks.now().wall)?;
        Ok(Destination { credentials: token.into(), seeds: Vec::new(), records })
    }

    /// Validates the arguments of a join request.
    ///
    /// # Errors
    /// An argument is invalid; nothing was changed.
    pub(super) async fn destination(
        &self,
        token: &str,
        seeds: Vec<String>,
        availability: Availability,
    ) -> Result<Destination, CommandError> {
        let invalid = |text: String| CommandError::new(CommandErrorKind::Invalid, text);
        if seeds.is_empty() {
            return Err(invalid(
                "no member to join: give the address of any cluster member".to_owned(),
            ));
        }
        self.check_has_no_token()?;
        let is_for_pool = token.parse::<Ticket>().is_ok_and(|ticket| ticket.is_for_pool());
        if is_for_pool && availability != Availability::Active {
            let text = "a restricted host cannot set its availability: run `shoal node update` on a member";
            return Err(invalid(text.to_owned()));
        }
        // Do this last, because it consumes a single-use token.
        let credentials = if Ticket::has_ticket_prefix(token) {
            let redeemed = enrol::redeem_ticket(token, &seeds, &self.key, &self.settings).await;
            redeemed.map_err(|error| invalid(format!("{error}. Nothing was changed")))?
        } else {
            let token: Token = token.trim().parse().map_err(|error| {
                invalid(format!(
                    "invalid join token: {error}. `shoal token` or `docker swarm join-token worker` on any member prints it"
                ))
            })?;
            token.into()
        };
        let records = Vec::from_iter(shoal_core::initial_availability_record(
            self.key.id(),
            availability,
            self.clocks.now().wall,
        ));
        Ok(Destination { credentials, seeds, records })
    }

    /// Checks that a member of the destination responds and accepts this node.
    ///
    /// # Errors
    /// The destination is unreachable or rejects the node; nothing was changed.
    pub(super) async fn reach(&self, destination: &Destination) -> Result<(), CommandError> {
        let failed = |text: String| {
            let text = format!("cannot join: {text}. Nothing was changed");
            CommandError::new(CommandErrorKind::NotStored, text)
        };
        let mut settings = self.settings.clone();
        if let Some(version) = IpVersion::common_to(&destination.seeds) {
            settings.use_ip_version(version).map_err(|error| failed(error.to_string()))?;
        }
        let drawn = self.store.next_incarnation(self.clocks.now().wall).await;
        let incarnation = drawn.map_err(|error| failed(error.to_string()))?;
        let config = Config {
            key: self.key.clone(),
            token: destination.credentials.token.clone(),
            incarnation,
            cell: CellId(0),
            listen: SocketAddr::new(settings.listen.ip(), 0),
            // Advertise the final address, so that peers need not learn a second one.
            advertise: settings.advertise,
            seeds: destination.seeds.clone(),
            profile: gossip_timing(self.settings.profile),
            rotation: destination.credentials.entry.clone().map(TokenRotation::joining),
            pool: destination.credentials.pool.as_deref().cloned(),
        };
        let started = Gossip::start(config).await;
        let (gossip, mut reports) = started.map_err(|error| failed(error.to_string()))?;
        let mut refused: BTreeMap<String, DialError> = BTreeMap::new();
        let reaching = async {
            while let Some(report) = reports.recv().await {
                match report {
                    GossipEvent::SeedJoined { .. } | GossipEvent::Connected { .. } => return true,
                    GossipEvent::SeedFailed { seed, error } => {
                        refused.insert(seed, error);
                        if destination.seeds.iter().all(|seed| refused.contains_key(seed)) {
                            return false;
                        }
                    }
                    _ => {}
                }
            }
            false
        };
        let reached = tokio::time::timeout(CONNECT_TIMEOUT, reaching).await.unwrap_or(false);
        gossip.shutdown(SHUTDOWN_GRACE).await;
        if reached {
            return Ok(());
        }
        let reasons = join_all(refused.into_values().map(explain_dial_error)).await;
        Err(failed(if reasons.is_empty() {
            format!(
                "no member responded within {} s: check that no firewall drops UDP, and that the member is not behind another site's NAT",
                CONNECT_TIMEOUT.as_secs()
            )
        } else {
            reasons.join("; ")
        }))
    }
}

/// Distinguishes blocked UDP from a wrong address. A member also listens for TCP on its port.
async fn explain_dial_error(error: DialError) -> String {
    if let DialError::Unreachable { addr } = error
        && matches!(check_port(addr).await, Ok(PortStatus::Open))
    {
        return format!(
            "{addr} accepts TCP but does not respond over UDP, which shoal requires: allow UDP to that port in the firewalls of both sites"
        );
    }
    error.to_string()
}

/// Creates the destination for a new, empty cluster.
///
/// # Errors
/// No randomness is available for its token.
pub(super) fn new_cluster(dir: &Path, me: NodeId) -> Result<Destination, RunError> {
    let failed =
        |error: TokenFileError| RunError::Move { dir: dir.into(), reason: error.to_string() };
    let token = Token::generate().map_err(failed)?;
    let records = vec![ipv6_ingress::initial_record(me, token.cluster(), wall_now())];
    Ok(Destination { credentials: token.into(), seeds: Vec::new(), records })
}

/// Drops the old cluster's records and replaces its token with the new one.
///
/// # Errors
/// A write failed. The old records may be lost, but they only described this node as being alone.
pub(super) async fn apply(
    destination: Destination,
    settings: &mut Settings,
    store: &Store,
) -> Result<(), RunError> {
    let dir = settings.data_dir.clone();
    let failed =
        |source: WriteError| RunError::Move { dir: dir.clone(), reason: source.to_string() };
    let (records, _) = store.load_records().await.map_err(failed)?;
    store.purge(records).await.map_err(failed)?;
    // Without seeds, any records but that of a new cluster are a backup's, and their secrets are unreadable with the old
    // token. If the process dies in between, an empty cluster is the better result: the restore can be repeated.
    let is_restore = destination.seeds.is_empty()
        && destination.records.iter().any(|record| record.key != IPV6_INGRESS);
    let store_token = || {
        let stored = destination.credentials.token.store(&dir);
        stored.map_err(|error| RunError::Move { dir: dir.clone(), reason: error.to_string() })
    };
    if is_restore {
        store_token()?;
    }
    store.put(destination.records).await.map_err(failed)?;
    let cluster = destination.credentials.token.cluster();
    let seeds = Seeds { v: 1, cluster: cluster.to_string(), seeds: destination.seeds.clone() };
    let bytes = serde_json::to_vec(&seeds)
        .map_err(|error| RunError::Move { dir: dir.clone(), reason: error.to_string() })?;
    store.set_meta(SEEDS, bytes).await.map_err(failed)?;
    if let Some(version) = IpVersion::common_to(&destination.seeds) {
        address::store_ip_version(store, version).await.map_err(failed)?;
    }
    destination.credentials.store_details(store).await.map_err(failed)?;
    store_token()?;
    if is_restore {
        info!(%cluster, "restored a backup");
    } else if destination.seeds.is_empty() {
        info!(%cluster, "this node is alone now and can join another cluster");
    } else {
        info!(%cluster, "joining another cluster");
    }
    settings.join = destination.seeds;
    Ok(())
}

/// Redeems the configured single-use token on a host that was cloned from an image with shoal installed. Installing the
/// package starts shoal, so the image contains a single-node cluster whose key all clones share. A data directory that
/// was ever used is left alone.
///
/// Returns the cluster to switch to, with `new_key` and a new store.
///
/// # Errors
/// The store cannot be read.
pub(super) async fn redeem_for_clone(
    settings: &Settings,
    store: &Store,
    me: NodeId,
    new_key: &NodeKey,
) -> Result<Option<Destination>, RunError> {
    let ticket = settings.token.as_ref().map(|token| token.reveal());
    let Some(ticket) = ticket.filter(|text| Ticket::has_ticket_prefix(text)) else {
        return Ok(None);
    };
    let dir = settings.data_dir.clone();
    let Ok(Some(stored)) = Token::load(&dir) else { return Ok(None) };
    let loaded = store.load_records().await;
    let (records, damaged) = loaded.map_err(|source| RunError::Read { dir, source })?;
    let is_own = |record: &Record| {
        record.writer == me && (record.key.id == me.0 || record.key == IPV6_INGRESS)
    };
    if !damaged.is_empty() || !records.iter().all(is_own) {
        return Ok(None);
    }
    match enrol::redeem_ticket(ticket, &settings.join, new_key, settings).await {
        Ok(credentials) if credentials.token.cluster() != stored.cluster() => {
            let seeds = settings.join.clone();
            Ok(Some(Destination { credentials, seeds, records: Vec::new() }))
        }
        Ok(_) => Ok(None),
        // This node may have used the ticket itself, and left that cluster since.
        Err(error) => {
            warn!(%error, "the configured single-use join token was not accepted; this node keeps its identity");
            Ok(None)
        }
    }
}

/// The initial seeds: those in the settings, and those joined through the API.
pub(super) async fn seeds(settings: &Settings, store: &Store, token: &Token) -> Vec<String> {
    let mut seeds = settings.join.clone();
    let stored = match store.meta(SEEDS).await {
        Ok(stored) => stored,
        Err(error) => {
            warn!(%error, "cannot read the stored seed members");
            None
        }
    };
    let stored = stored.and_then(|bytes| serde_json::from_slice::<Seeds>(&bytes).ok());
    for seed in stored
        .filter(|stored| stored.cluster == token.cluster().to_string())
        .into_iter()
        .flat_map(|stored| stored.seeds)
    {
        if !seeds.contains(&seed) {
            seeds.push(seed);
        }
    }
    seeds
}

/// Starts gossip. With `is_restart`, retries while the previous endpoint's address is still in use.
///
/// # Errors
/// [`StartError`].
pub(super) async fn start_gossip(
    config: impl Fn() -> Config,
    is_restart: bool,
) -> Result<(gossip::GossipHandle, tokio::sync::mpsc::Receiver<GossipEvent>), StartError> {
    let until = tokio::time::Instant::now() + REBIND_TIMEOUT;
    loop {
        match Gossip::start(config()).await {
            Err(StartError::AddressInUse { .. })
                if is_restart && tokio::time::Instant::now() < until =>
            {
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            other => return other,
        }
    }
}
