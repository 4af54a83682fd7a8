//! Determines this node's cluster from the stored token, the configured token, or a newly generated one.

use gossip::trust::token::TOKEN_FILE;
use gossip::{
    KeySigner, NodeKey, PoolCertificate, RotationSecret, Signer, Ticket, Token, TokenError,
    TokenFileError,
};
use membership::fact::SignedFact;
use membership::record::{Kind, Record};
use membership::wire;
use shoal_core::desired::ipv6_ingress;
use shoal_core::{Admission, AdmissionBody, Sign};
use shoal_model::record_keys::IPV6_INGRESS;
use shoal_settings::Settings;
use shoal_store::{Store, WriteError};
use shoal_system::clock::wall_now;

use super::key_lock::{LOCKED_FILE, STORED_TOKEN};

/// The node's cluster could not be determined. Nothing was started.
#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    #[error("invalid join token: {0}. `shoal token` on any member prints the correct one")]
    Token(#[from] TokenError),
    #[error(transparent)]
    File(#[from] TokenFileError),
    #[error("{}: this node cannot join. {}", ALL_REJECTED, .0.join("; "))]
    Ticket(Vec<String>),
    #[error("cannot store the join token: {0}")]
    Store(#[from] WriteError),
    #[error(
        "cannot read this restricted host's certificate: {0}. Join again with an empty data directory"
    )]
    Certificate(#[from] wire::WireError),
    #[error("a single-use join token needs --join with the address of the member that issued it")]
    NoMember,
    #[error(
        "--join needs the cluster's token: `shoal token` on any member prints it; pass it with --token-file or SHOAL_TOKEN"
    )]
    NoToken,
    #[error(
        "the data directory {dir} belongs to another cluster than the given token. To join the token's cluster as a new node, use an empty --data-dir; to restart this node, omit the token"
    )]
    OtherCluster { dir: String },
}

/// The start of the error message when every member rejects the token.
const ALL_REJECTED: &str = "none of the given members accepted the token";

/// Store key of the rotated token with which this node joined. Needed until the node has the cluster's records.
const ENTRY: &str = "entry";

/// Store key of a restricted host's certificate.
const POOL: &str = "pool";

/// The credentials with which a node connects to its cluster, besides its key.
#[derive(Clone, Debug)]
pub(crate) struct Credentials {
    /// On a restricted host, the pool's secret.
    pub(super) token: Token,
    /// The rotated token with which the node joined. It is needed until the node has the records.
    pub(super) entry: Option<RotationSecret>,
    pub(super) pool: Option<Box<PoolCertificate>>,
}

impl From<Token> for Credentials {
    fn from(token: Token) -> Self {
        Self { token, entry: None, pool: None }
    }
}

impl Credentials {
    /// Stores all but the token, whose file is written last.
    pub(super) async fn store_details(&self, store: &Store) -> Result<(), WriteError> {
        let entry = self.entry.as_ref().map(|entry| entry.bytes().to_vec());
        store.set_meta(ENTRY, entry.unwrap_or_default()).await?;
        let pool = self.pool.as_deref().and_then(|pool| wire::encode(pool).ok());
        store.set_meta(POOL, pool.unwrap_or_default()).await
    }
}

/// Exchanges a single-use or rotated join token for the cluster's credentials. A single-use token is valid only at the
/// member that issued it, so all given members are tried.
pub(crate) async fn redeem_ticket(
    text: &str,
    members: &[String],
    key: &NodeKey,
    settings: &Settings,
) -> Result<Credentials, EnrolError> {
    let ticket: Ticket = text.parse()?;
    let port = Some(settings.advertise.port()).filter(|port| *port != 0);
    let port = port.unwrap_or(settings.listen.port());
    let mut refused = Vec::new();
    for member in members {
        let given = if ticket.is_for_pool() {
            let given = ticket.enrol(member, key, &settings.name, port).await;
            given.map(|(token, pool)| Credentials {
                token,
                entry: None,
                pool: Some(Box::new(pool)),
            })
        } else {
            let given = ticket.exchange(member).await;
            given.map(|(token, entry)| Credentials { token, entry, pool: None })
        };
        match given {
            Ok(given) => return Ok(given),
            Err(error) => refused.push(error.to_string()),
        }
    }
    Err(if refused.is_empty() { EnrolError::NoMember } else { EnrolError::Ticket(refused) })
}

/// Returns the node's credentials. The stored token is authoritative, and a configured one must match it. A node with
/// neither, and no member to join, creates a new cluster, whose first record is stored and added to `records`.
pub(crate) async fn credentials(
    settings: &Settings,
    store: &Store,
    key: &NodeKey,
    records: &mut Vec<Record>,
) -> Result<Credentials, EnrolError> {
    restore_token_file(settings, key, records).await?;
    let stored = match Token::load(&settings.data_dir)? {
        None if settings.data_dir.join(LOCKED_FILE).exists() => {
            let text = store.meta(STORED_TOKEN).await?;
            text.map(|text| String::from_utf8_lossy(&text).parse::<Token>()).transpose()?
        }
        stored => stored,
    };
    let given = match settings.token.as_ref().map(|token| token.reveal()) {
        // The single-use token was consumed at the node's first start.
        Some(text) if Ticket::has_ticket_prefix(text) && stored.is_some() => None,
        Some(text) if Ticket::has_ticket_prefix(text) => {
            let given = redeem_ticket(text, &settings.join, key, settings).await?;
            given.store_details(store).await?;
            Some(given.token)
        }
        Some(text) => Some(text.parse::<Token>()?),
        None => None,
    };
    let token = match (stored, given) {
        (Some(stored), Some(given)) if stored.cluster() != given.cluster() => {
            return Err(EnrolError::OtherCluster { dir: settings.data_dir.display().to_string() });
        }
        (Some(stored), _) => stored,
        // Even without `join`, this may be a reinstalled host of a cluster that has never accepted IPv6.
        (None, Some(given)) => {
            given.store(&settings.data_dir)?;
            given
        }
        (None, None) if !settings.join.is_empty() => return Err(EnrolError::NoToken),
        (None, None) => {
            let token = Token::generate()?;
            // A node that has lost only its token file may have services that were never open to IPv6.
            if records.iter().all(|record| record.key == IPV6_INGRESS) {
                *records =
                    vec![ipv6_ingress::initial_record(key.id(), token.cluster(), wall_now())];
                store.put(records.clone()).await?;
            }
            token.store(&settings.data_dir)?;
            token
        }
    };
    let entry = store.meta(ENTRY).await?.as_deref().and_then(RotationSecret::from_bytes);
    let pool = store.meta(POOL).await?.filter(|bytes| !bytes.is_empty());
    let pool = pool.map(|bytes| wire::decode(&bytes).map(Box::new)).transpose()?;
    Ok(Credentials { token, entry, pool })
}

/// Replaces a rotated token in the token file with the cluster's first token, which any member returns for it. An
/// operator restores a lost file with the output of `shoal token`.
async fn restore_token_file(
    settings: &Settings,
    key: &NodeKey,
    records: &[Record],
) -> Result<(), EnrolError> {
    let bytes = std::fs::read(settings.data_dir.join(TOKEN_FILE)).unwrap_or_default();
    let is_members = |text: &String| {
        Ticket::has_ticket_prefix(text)
            && !text.parse::<Ticket>().is_ok_and(|ticket| ticket.is_for_pool())
    };
    let Some(text) = shoal_files::decode(&bytes).ok().filter(is_members) else {
        return Ok(());
    };
    let admissions = records.iter().filter(|record| record.key.kind == Kind::Admission);
    let recorded = admissions
        .filter_map(|record| serde_json::from_slice::<AdmissionBody>(record.body.as_deref()?).ok())
        .filter(|admission| admission.state == Admission::Admitted)
        .map(|admission| admission.addr.to_string());
    let members: Vec<String> = settings.join.iter().cloned().chain(recorded).collect();
    Ok(redeem_ticket(&text, &members, key, settings).await?.token.store(&settings.data_dir)?)
}

struct FactSigner(KeySigner);

impl Sign for FactSigner {
    fn sign(&self, fact: &mut SignedFact) {
        self.0.sign(fact);
    }
}

/// Signs the core's facts with the node's key.
pub(crate) fn signer(key: NodeKey) -> Box<dyn Sign> {
    Box::new(FactSigner(KeySigner::new(key)))
}
