//! Tickets: single-use join tokens that a new host receives instead of the cluster token.
//!
//! A ticket is valid for one host and 15 minutes, and only at the member that issued it. The host proves possession and
//! receives the token over the same connection. Both sides use ephemeral keys, so neither a ticket leaked later nor a
//! recording of the exchange reveals the token.
//!
//! The text form is `SHOAL-TICKET-<50 base-36 digits>-<8 base-36 digits>`, encoded like a token. The exchange uses TCP
//! on the QUIC port ([`crate::peers::port_check`]), which reads nothing while no ticket is outstanding:
//!
//! ```text
//! host:    protocol magic (16), ticket id (16), public key (32), proof (32)
//! member:  public key (32), encrypted token and rotation secret (80)
//! ```
//!
//! A [rotated token](crate::trust::rotation) is a reusable ticket that every member accepts.
//!
//! The ticket is consumed before the member responds, so only one of two hosts that present it concurrently is
//! admitted. If the response is lost, a new ticket is needed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Mutex;
use std::time::Duration;
use std::{fmt, io};

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::agreement::{
    EphemeralPrivateKey, PublicKey, UnparsedPublicKey, X25519, agree_ephemeral,
};
use aws_lc_rs::hmac;
use aws_lc_rs::rand::{SecureRandom, SystemRandom};
use join_token::ticket_prefix::{POOL_PREFIX, PREFIX, ROTATED_PREFIX, prefix_of};
use membership::id::NodeId;
use shoal_files::since_boot;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::lock::locked;
use crate::trust::pool::{self, Enrolment};
use crate::trust::rotation::RotationSecret;
use crate::trust::token::{
    SECRET_BYTES, Token, TokenError, decode_secret, derive_key, encode_secret, trim_token,
};

/// The magic bytes that start an exchange.
const MAGIC: &[u8; 16] = b"shoal ticket 2\r\n";
/// The salt of all keys that are derived from a ticket.
const SALT: &[u8] = b"shoal ticket 1\r\n";
/// The lifetime of a ticket.
pub const TICKET_TTL: Duration = Duration::from_secs(15 * 60);
/// Maximum outstanding tickets. Issuing another evicts the oldest.
const MAX_TICKETS: usize = 1_000;
/// How long each side waits for the other.
const IO_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) const KEY_BYTES: usize = 32;
const REQUEST_BYTES: usize = 16 + 16 + KEY_BYTES + KEY_BYTES;
const TAG_BYTES: usize = 16;

/// The secrets that a host receives in exchange for a ticket.
pub type JoinSecrets = (Token, Option<RotationSecret>);

/// An error issuing a ticket or exchanging it for the token.
#[derive(Debug, thiserror::Error)]
pub enum TicketError {
    #[error(
        "{member} cannot be reached: {source}. Joining with this token needs both TCP and UDP to that port. If that host is behind another site's NAT, get a token from a publicly reachable member"
    )]
    Unreachable { member: String, source: io::Error },
    #[error(
        "{member} rejected the ticket: it was already used, is older than 15 minutes, was issued before {member} restarted, or was issued by another member. Run `shoal token --single-use` on {member} to get a new one"
    )]
    Refused { member: String },
    #[error(
        "{member} rejected the token: it has been rotated, or belongs to another cluster. Run `shoal token` on {member} to get the current one"
    )]
    TokenRotated { member: String },
    #[error(
        "{member} rejected the pool's token: it was already used, is older than 15 minutes, was issued before {member} restarted, or was issued by another member. Run `shoal token --pool NAME` on {member} to get a new one"
    )]
    PoolRefused { member: String },
    #[error("{member} did not admit this host: {reason}")]
    NotAdmitted { member: String, reason: String },
    #[error("the system random number generator failed")]
    Randomness,
}

/// The credential that a new host presents to join. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct Ticket {
    secret: [u8; SECRET_BYTES],
    /// The prefix of its text form, which tells a single-use ticket from a rotated token and from a pool's ticket.
    prefix: &'static str,
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Ticket(hidden)")
    }
}

impl Ticket {
    fn generate(prefix: &'static str) -> Result<Self, TicketError> {
        let mut secret = [0; SECRET_BYTES];
        SystemRandom::new().fill(&mut secret).map_err(|_| TicketError::Randomness)?;
        Ok(Self { secret, prefix })
    }

    /// Returns the reusable ticket that serves as the join token after a rotation.
    pub fn reusable(rotation: &RotationSecret) -> Self {
        Self { secret: *rotation.bytes(), prefix: ROTATED_PREFIX }
    }

    /// Returns the text form to give to the new host.
    pub fn reveal(&self) -> String {
        encode_secret(self.prefix, &self.secret)
    }

    /// Returns whether `text` has the prefix of a ticket or a rotated token. Does not validate the rest.
    pub fn has_ticket_prefix(text: &str) -> bool {
        prefix_of(text).is_some()
    }

    /// Whether it admits a restricted host, which must call [`Self::enrol`] instead of [`Self::exchange`].
    pub fn is_for_pool(&self) -> bool {
        self.prefix == POOL_PREFIX
    }

    fn derive(&self, label: &[u8], context: &[u8]) -> [u8; KEY_BYTES] {
        derive_key(SALT, &self.secret, &[label, context])
    }

    /// Returns a lookup id that does not reveal the secret.
    pub(super) fn id(&self) -> [u8; 16] {
        let mut id = [0; 16];
        id.copy_from_slice(&self.derive(b"number", b"")[..16]);
        id
    }

    pub(super) fn proof(&self, transcript: &[u8]) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.derive(b"proof", b""));
        hmac::sign(&key, transcript)
    }

    fn verify_proof(&self, transcript: &[u8], proof: &[u8]) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.derive(b"proof", b""));
        hmac::verify(&key, transcript, proof).is_ok()
    }

    /// Derives the key that encrypts the token from the ticket, the X25519 shared secret and the transcript.
    fn encryption_key(
        &self,
        own: EphemeralPrivateKey,
        theirs: &[u8],
        transcript: &[u8],
    ) -> Option<LessSafeKey> {
        let ticket = self.derive(b"seal", transcript);
        let theirs = UnparsedPublicKey::new(&X25519, theirs);
        let key =
            agree_ephemeral(own, theirs, (), |shared| Ok(derive_key(SALT, shared, &[&ticket])));
        UnboundKey::new(&CHACHA20_POLY1305, &key.ok()?).ok().map(LessSafeKey::new)
    }

    /// Returns a member's response to `request`: its public key, and `secrets` encrypted for the host's key `theirs`.
    pub(super) fn seal(
        &self,
        request: &[u8],
        theirs: &[u8],
        mut secrets: Vec<u8>,
    ) -> Option<Vec<u8>> {
        let (own, public) = generate_key_pair().ok()?;
        let transcript = [request, public.as_ref()].concat();
        let key = self.encryption_key(own, theirs, &transcript)?;
        key.seal_in_place_append_tag(nonce(), Aad::from(&transcript), &mut secrets).ok()?;
        Some([public.as_ref(), &secrets].concat())
    }

    /// Decrypts the secrets in a response from [`Self::seal`].
    pub(super) fn open<'r>(
        &self,
        own: EphemeralPrivateKey,
        request: &[u8],
        response: &'r mut [u8],
    ) -> Option<&'r mut [u8]> {
        let (theirs, ciphertext) = response.split_at_mut_checked(KEY_BYTES)?;
        let transcript = [request, &*theirs].concat();
        let key = self.encryption_key(own, theirs, &transcript)?;
        key.open_in_place(nonce(), Aad::from(&transcript), ciphertext).ok()
    }

    /// Exchanges the ticket at a member for the cluster token and, after a rotation, the rotation secret.
    ///
    /// # Errors
    /// [`TicketError`]. The ticket remains valid unless the member has responded.
    pub async fn exchange(&self, member: &str) -> Result<JoinSecrets, TicketError> {
        match self.present(member).await {
            Err(TicketError::Refused { member }) if self.prefix != PREFIX => {
                Err(TicketError::TokenRotated { member })
            }
            other => other,
        }
    }

    async fn present(&self, member: &str) -> Result<JoinSecrets, TicketError> {
        let unreachable = |source| TicketError::Unreachable { member: member.to_owned(), source };
        let timed_out = |_| unreachable(io::Error::from(io::ErrorKind::TimedOut));
        let refused = || TicketError::Refused { member: member.to_owned() };
        let connecting = timeout(IO_TIMEOUT, TcpStream::connect(member)).await;
        let mut stream = connecting.map_err(timed_out)?.map_err(unreachable)?;
        let (own, public) = generate_key_pair()?;
        let mut transcript = [&MAGIC[..], &self.id(), public.as_ref()].concat();
        let proof = self.proof(&transcript);
        transcript.extend_from_slice(proof.as_ref());
        stream.write_all(&transcript).await.map_err(unreachable)?;
        let mut response = vec![0; KEY_BYTES + 2 * SECRET_BYTES + TAG_BYTES];
        // A member rejects a ticket by closing the connection without a response.
        let read = timeout(IO_TIMEOUT, stream.read_exact(&mut response)).await;
        read.map_err(timed_out)?.map_err(|_| refused())?;
        let secrets = self.open(own, &transcript, &mut response).ok_or_else(refused)?;
        let (token, rotation) = secrets.split_first_chunk::<SECRET_BYTES>().ok_or_else(refused)?;
        // All zeros means that there is no rotation secret.
        let is_set = rotation.iter().any(|byte| *byte != 0);
        let rotation = if is_set { RotationSecret::from_bytes(rotation) } else { None };
        Ok((Token::from_secret(*token), rotation))
    }
}

impl FromStr for Ticket {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let prefix = prefix_of(text).unwrap_or(PREFIX);
        decode_secret(prefix, trim_token(text)).map(|secret| Self { secret, prefix })
    }
}

pub(super) fn generate_key_pair() -> Result<(EphemeralPrivateKey, PublicKey), TicketError> {
    let own = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new());
    let own = own.map_err(|_| TicketError::Randomness)?;
    let public = own.compute_public_key().map_err(|_| TicketError::Randomness)?;
    Ok((own, public))
}

/// Returns a fixed nonce, which is safe because each key encrypts only one message.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

struct OpenTicket {
    ticket: Ticket,
    /// The expiry time, measured by [`since_boot`].
    until: Duration,
    pool: Option<String>,
}

/// This member's outstanding tickets.
#[derive(Default)]
pub(crate) struct Tickets {
    open: Mutex<BTreeMap<[u8; 16], OpenTicket>>,
    /// This member's id, and the receiver of the hosts that present a pool's ticket.
    pub(crate) enrolments: Mutex<Option<(NodeId, mpsc::Sender<Enrolment>)>>,
    /// The rotation secret, if any, which is also accepted as a ticket.
    rotation: Mutex<Option<RotationSecret>>,
}

impl Tickets {
    pub(crate) fn set_rotation(&self, rotation: Option<RotationSecret>) {
        *locked(&self.rotation) = rotation;
    }

    /// Issues a new single-use ticket for a member or, with `pool`, for a restricted host.
    pub(crate) fn issue(&self, pool: Option<String>) -> Result<Ticket, TicketError> {
        let ticket = Ticket::generate(if pool.is_some() { POOL_PREFIX } else { PREFIX })?;
        let now = since_boot();
        let mut open = locked(&self.open);
        open.retain(|_, issued| now < issued.until);
        if open.len() >= MAX_TICKETS
            && let Some(oldest) =
                open.iter().min_by_key(|(_, issued)| issued.until).map(|(id, _)| *id)
        {
            open.remove(&oldest);
        }
        open.insert(
            ticket.id(),
            OpenTicket { ticket: ticket.clone(), until: now + TICKET_TTL, pool },
        );
        Ok(ticket)
    }

    /// Verifies the proof and returns a member's ticket, consuming it if it is single-use.
    fn redeem(&self, id: &[u8], transcript: &[u8], proof: &[u8]) -> Option<Ticket> {
        let reusable = locked(&self.rotation).as_ref().map(Ticket::reusable);
        if let Some(reusable) = reusable.filter(|reusable| reusable.id() == id) {
            return reusable.verify_proof(transcript, proof).then_some(reusable);
        }
        self.take(id, transcript, proof, false).map(|open| open.ticket)
    }

    /// Like [`Self::redeem`], for a pool's ticket. Also returns the pool.
    pub(super) fn redeem_for_pool(
        &self,
        id: &[u8],
        transcript: &[u8],
        proof: &[u8],
    ) -> Option<(Ticket, String)> {
        let OpenTicket { ticket, pool, .. } = self.take(id, transcript, proof, true)?;
        Some((ticket, pool?))
    }

    fn take(
        &self,
        id: &[u8],
        transcript: &[u8],
        proof: &[u8],
        for_pool: bool,
    ) -> Option<OpenTicket> {
        let mut open = locked(&self.open);
        open.get(id).filter(|issued| {
            issued.pool.is_some() == for_pool && issued.ticket.verify_proof(transcript, proof)
        })?;
        open.remove(id).filter(|issued| since_boot() < issued.until)
    }

    fn is_empty(&self) -> bool {
        let now = since_boot();
        locked(&self.rotation).is_none()
            && locked(&self.open).values().all(|issued| issued.until <= now)
    }

    /// Sends the token to a client that presents a valid ticket. Other clients get no response.
    pub(crate) async fn serve(&self, stream: TcpStream, token: &Token) {
        if !self.is_empty() {
            // The timeout also disconnects slow and unauthenticated clients.
            let _ = timeout(IO_TIMEOUT * 2, self.respond(stream, token)).await;
        }
    }

    async fn respond(&self, mut stream: TcpStream, token: &Token) -> Option<()> {
        let mut request = [0; REQUEST_BYTES];
        stream.read_exact(&mut request[..MAGIC.len()]).await.ok()?;
        if request.starts_with(pool::MAGIC) {
            return self.respond_to_enrolment(stream, token).await;
        }
        stream.read_exact(&mut request[MAGIC.len()..]).await.ok()?;
        let (transcript, proof) = request.split_at(REQUEST_BYTES - KEY_BYTES);
        let (magic, rest) = transcript.split_at(MAGIC.len());
        let (id, theirs) = rest.split_at(16);
        let rotation = locked(&self.rotation).clone();
        if magic != MAGIC {
            return None;
        }
        let ticket = self.redeem(id, transcript, proof)?;
        let mut secrets = token.secret().to_vec();
        secrets.extend(rotation.map_or([0; SECRET_BYTES], |rotation| *rotation.bytes()));
        stream.write_all(&ticket.seal(&request, theirs, secrets)?).await.ok()?;
        tracing::info!(host = ?stream.peer_addr().ok().as_ref().map(SocketAddr::ip), "a ticket was used");
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::net::TcpListener;

    use super::*;

    async fn member() -> (Arc<Tickets>, Token, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = listener.local_addr().unwrap().to_string();
        let (tickets, token) = (Arc::new(Tickets::default()), Token::generate().unwrap());
        let (serving, served_token) = (Arc::clone(&tickets), token.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (serving, served_token) = (Arc::clone(&serving), served_token.clone());
                tokio::spawn(async move { serving.serve(stream, &served_token).await });
            }
        });
        (tickets, token, addr)
    }

    #[tokio::test]
    async fn ticket_is_single_use() {
        let (tickets, token, addr) = member().await;
        let ticket: Ticket = tickets.issue(None).unwrap().reveal().parse().unwrap();
        let other = tickets.issue(None).unwrap();
        assert!(ticket.exchange(&addr).await.unwrap() == (token, None));
        assert!(matches!(ticket.exchange(&addr).await, Err(TicketError::Refused { .. })));
        assert!(other.exchange(&addr).await.is_ok(), "each ticket admits one host");
        let unissued = Ticket::generate(PREFIX).unwrap();
        tickets.issue(None).unwrap();
        assert!(matches!(unissued.exchange(&addr).await, Err(TicketError::Refused { .. })));
    }

    #[tokio::test]
    async fn concurrent_use_of_a_ticket_admits_one_host() {
        let (tickets, _, addr) = member().await;
        let ticket = tickets.issue(None).unwrap();
        let (one, other) = tokio::join!(ticket.exchange(&addr), ticket.exchange(&addr));
        assert!(one.is_ok() != other.is_ok(), "{:?} {:?}", one.err(), other.err());
    }

    #[tokio::test]
    async fn expired_ticket_is_rejected() {
        let (tickets, _, addr) = member().await;
        let ticket = tickets.issue(None).unwrap();
        for open in locked(&tickets.open).values_mut() {
            open.until = since_boot();
        }
        assert!(matches!(ticket.exchange(&addr).await, Err(TicketError::Refused { .. })));
    }

    #[tokio::test]
    async fn rotated_token_is_reusable_until_next_rotation() {
        let (tickets, token, addr) = member().await;
        let rotation = RotationSecret::generate().unwrap();
        tickets.set_rotation(Some(rotation.clone()));
        let text = format!("\"{}-manager\"", Ticket::reusable(&rotation).reveal());
        assert!(text.starts_with("\"SHOAL-2-") && Ticket::has_ticket_prefix(&text));
        let rotated: Ticket = text.parse().unwrap();
        for _ in 0..2 {
            assert!(
                rotated.exchange(&addr).await.unwrap() == (token.clone(), Some(rotation.clone()))
            );
        }
        tickets.set_rotation(Some(RotationSecret::generate().unwrap()));
        assert!(matches!(rotated.exchange(&addr).await, Err(TicketError::TokenRotated { .. })));
    }

    #[tokio::test]
    async fn pool_ticket_never_yields_the_token() {
        let (tickets, token, addr) = member().await;
        let (sender, mut enrolments) = mpsc::channel::<Enrolment>(1);
        *locked(&tickets.enrolments) = Some((NodeId(1), sender));
        tokio::spawn(async move {
            while let Some(host) = enrolments.recv().await {
                let result = if host.name == "kiosk" { Ok(()) } else { Err("known".to_owned()) };
                host.admitted.send(result).unwrap();
            }
        });
        let key = crate::NodeKey::generate().unwrap();
        let ticket = tickets.issue(Some("edge".into())).unwrap();
        let relabelled = Ticket { prefix: PREFIX, ..ticket.clone() };
        assert!(matches!(relabelled.exchange(&addr).await, Err(TicketError::Refused { .. })));
        let (secret, certificate) = ticket.enrol(&addr, &key, "kiosk", 1).await.unwrap();
        assert!(secret == token.for_pool("edge") && secret != token);
        assert_eq!((certificate.pool.as_str(), certificate.cluster), ("edge", token.cluster()));
        let again = ticket.enrol(&addr, &key, "kiosk", 1).await;
        assert!(matches!(again, Err(TicketError::PoolRefused { .. })));
        let refused =
            tickets.issue(Some("edge".into())).unwrap().enrol(&addr, &key, "other", 1).await;
        assert!(
            matches!(refused, Err(TicketError::NotAdmitted { reason, .. }) if reason == "known")
        );
    }

    #[test]
    fn ticket_text_is_validated_and_redacted() {
        let ticket = Ticket { secret: [7; SECRET_BYTES], prefix: PREFIX };
        let text = ticket.reveal();
        assert!(Ticket::has_ticket_prefix(&text) && text.parse::<Ticket>() == Ok(ticket.clone()));
        assert!(text.replace('7', "8").parse::<Ticket>().is_err() || !text.contains('7'));
        assert!(text.parse::<Token>().is_err());
        assert_eq!(format!("{ticket:?}"), "Ticket(hidden)");
        assert!(text[..30].parse::<Ticket>().is_err());
    }
}
