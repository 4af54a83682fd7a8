//! Determines this node's cluster from the stored token, the configured token, or a newly generated one.

use gossip::trust::ticket::JoinSecrets;
use gossip::trust::token::TOKEN_FILE;
use gossip::{
    KeySigner, NodeKey, RotationSecret, Signer, Ticket, Token, TokenError, TokenFileError,
};
use membership::fact::SignedFact;
use membership::record::{Kind, Record};
use node::{Admission, AdmissionBody, Sign};

use super::key_lock::{LOCKED_FILE, STORED_TOKEN};
use crate::settings::Settings;
use crate::store::{Store, WriteError};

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

/// Exchanges a single-use or rotated join token for the cluster's credentials. A single-use token is valid only at the
/// member that issued it, so all given members are tried.
pub(crate) async fn redeem_ticket(
    text: &str,
    members: &[String],
) -> Result<JoinSecrets, EnrolError> {
    let ticket: Ticket = text.parse()?;
    let mut refused = Vec::new();
    for member in members {
        match ticket.exchange(member).await {
            Ok(given) => return Ok(given),
            Err(error) => refused.push(error.to_string()),
        }
    }
    Err(if refused.is_empty() { EnrolError::NoMember } else { EnrolError::Ticket(refused) })
}

/// Returns the cluster token. The stored token is authoritative, and a configured one must match it. A node with
/// neither, and no member to join, creates a new cluster. The second value is the entry secret, which a node that
/// joined with a rotated token needs until it has the records.
pub(crate) async fn token(
    settings: &Settings,
    store: &Store,
    records: &[Record],
) -> Result<JoinSecrets, EnrolError> {
    restore_token_file(settings, records).await?;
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
            let (token, entry) = redeem_ticket(text, &settings.join).await?;
            store_entry_secret(store, entry.as_ref()).await?;
            Some(token)
        }
        Some(text) => Some(text.parse::<Token>()?),
        None => None,
    };
    let token = match (stored, given) {
        (Some(stored), Some(given)) if stored.cluster() != given.cluster() => {
            return Err(EnrolError::OtherCluster { dir: settings.data_dir.display().to_string() });
        }
        (Some(stored), _) => stored,
        (None, Some(given)) => {
            given.store(&settings.data_dir)?;
            given
        }
        (None, None) if !settings.join.is_empty() => return Err(EnrolError::NoToken),
        (None, None) => {
            let token = Token::generate()?;
            token.store(&settings.data_dir)?;
            token
        }
    };
    let entry_secret = store.meta(ENTRY).await?;
    Ok((token, entry_secret.as_deref().and_then(RotationSecret::from_bytes)))
}

/// Replaces a rotated token in the token file with the cluster's first token, which any member returns for it. An
/// operator restores a lost file with the output of `shoal token`.
async fn restore_token_file(settings: &Settings, records: &[Record]) -> Result<(), EnrolError> {
    let bytes = std::fs::read(settings.data_dir.join(TOKEN_FILE)).unwrap_or_default();
    let Some(text) = files::decode(&bytes).ok().filter(|it| Ticket::has_ticket_prefix(it)) else {
        return Ok(());
    };
    let admissions = records.iter().filter(|record| record.key.kind == Kind::Admission);
    let recorded = admissions
        .filter_map(|it| serde_json::from_slice::<AdmissionBody>(it.body.as_deref()?).ok())
        .filter(|admission| admission.state == Admission::Admitted)
        .map(|admission| admission.addr.to_string());
    let members: Vec<String> = settings.join.iter().cloned().chain(recorded).collect();
    Ok(redeem_ticket(&text, &members).await?.0.store(&settings.data_dir)?)
}

/// Stores the entry secret of the rotated token with which the node joins; empty if the token was never rotated.
pub(crate) async fn store_entry_secret(
    store: &Store,
    entry: Option<&RotationSecret>,
) -> Result<(), WriteError> {
    let bytes = entry.map(|entry| entry.bytes().to_vec()).unwrap_or_default();
    store.set_meta(ENTRY, bytes).await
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
