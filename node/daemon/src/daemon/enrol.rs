//! Which cluster this node belongs to: the token on its disk, the one it was given, or a new one.

use gossip::trust::ticket::Given;
use gossip::{EntrySecret, KeySigner, NodeKey, Signer, Ticket, Token, TokenError, TokenFileError};
use membership::fact::SignedFact;
use node::Sign;

use crate::settings::Settings;
use crate::store::{Store, WriteError};

/// Why it is not clear which cluster this node belongs to. Nothing was started.
#[derive(Debug, thiserror::Error)]
pub enum EnrolError {
    #[error("the token that was given cannot be used: {0}. `shoal token` on any member prints it")]
    Token(#[from] TokenError),
    #[error(transparent)]
    File(#[from] TokenFileError),
    #[error("{}: it got no way in. {}", MEMBERS, .0.join("; "))]
    Ticket(Vec<String>),
    #[error("the store does not take the token with which this node joins: {0}")]
    Store(#[from] WriteError),
    #[error("a ticket is shown to a member: name the one that made it with --join")]
    NoMember,
    #[error(
        "--join needs the cluster's token: `shoal token` on any member prints it; give it with --token-file or SHOAL_TOKEN"
    )]
    NoToken,
    #[error(
        "the data directory {dir} belongs to another cluster than the token that was given. To join that other cluster as a new node, use an empty --data-dir; to start this node again, leave the token out"
    )]
    OtherCluster { dir: String },
}

/// What a failure of all members begins with.
const MEMBERS: &str = "no member that was named took it";

/// Where the store keeps the changed token with which this node has joined, until it has the records.
const ENTRY: &str = "entry";

/// What a member gives for a ticket, or for a token that was changed. Tickets are good at the member that made them, so all that
/// are named are asked.
pub(crate) async fn by_ticket(text: &str, members: &[String]) -> Result<Given, EnrolError> {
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

/// The token on the disk is the word; one that is given must agree with it. A node without either and
/// without anybody to join begins a cluster. With it comes what a node needs that has joined by a changed token, and has not
/// got the records yet.
pub(crate) async fn token(settings: &Settings, store: &Store) -> Result<Given, EnrolError> {
    let stored = Token::load(&settings.data_dir)?;
    let given = match settings.token.as_ref().map(|token| token.reveal()) {
        // It was used when the node started for the first time.
        Some(text) if Ticket::is_meant(text) && stored.is_some() => None,
        Some(text) if Ticket::is_meant(text) => {
            let (token, entry) = by_ticket(text, &settings.join).await?;
            keep(store, entry.as_ref()).await?;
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
    let kept = store.meta(ENTRY).await?;
    Ok((token, kept.as_deref().and_then(EntrySecret::read)))
}

/// Keeps the changed token with which the node joins; nothing where it never was changed.
pub(crate) async fn keep(store: &Store, entry: Option<&EntrySecret>) -> Result<(), WriteError> {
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
