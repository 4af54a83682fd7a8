//! Tickets: what a new host is given instead of the cluster's token.
//!
//! A ticket is good for one host and a quarter of an hour, at the member that made it. The host shows that it has it, and gets
//! the token over the same connection. Both sides draw a key for this one exchange, so neither who reads the ticket later nor who
//! has recorded the exchange learns the token from it.
//!
//! Text form: `SHOAL-TICKET-<50 base-36 digits>-<8 base-36 digits>`, as a token's. The exchange goes over the TCP port beside
//! QUIC ([`crate::peers::port_check`]), which takes nothing while no ticket is open:
//!
//! ```text
//! host:    name of the exchange (16), number of the ticket (16), public key (32), proof (32)
//! member:  public key (32), the token and the entry, sealed (80); to hosts of an older version the token alone (48)
//! ```
//!
//! A token that [was changed](crate::trust::entry) is a ticket as well, which every member takes, as often as it is shown.
//!
//! The ticket is used up before the member answers: of two hosts that show it at once, one is let in. If the answer is lost, a
//! new ticket is needed.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Mutex;
use std::time::Duration;

use files::since_boot;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use ring::agreement::{EphemeralPrivateKey, UnparsedPublicKey, X25519, agree_ephemeral};
use ring::rand::{SecureRandom, SystemRandom};
use ring::{hkdf, hmac};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::lock::locked;
use crate::trust::entry::EntrySecret;
use crate::trust::token::{SECRET_BYTES, Token, TokenError, bare, secret_of, text_of};

const PREFIX: &str = "SHOAL-TICKET-";
const STANDING: &str = "SHOAL-2-";
/// The first bytes of an exchange: that of older versions, and the present one.
const NAME: &[u8; 16] = b"shoal ticket 1\r\n";
const WITH_ENTRY: &[u8; 16] = b"shoal ticket 2\r\n";
/// How long a ticket is good.
pub const GOOD_FOR: Duration = Duration::from_secs(15 * 60);
/// Tickets that are open at once; the oldest goes when there is one more.
const MOST: usize = 1_000;
/// How long each side waits for the other.
const PATIENCE: Duration = Duration::from_secs(5);

const KEY_BYTES: usize = 32;
const QUESTION_BYTES: usize = 16 + 16 + KEY_BYTES + KEY_BYTES;
const TAG_BYTES: usize = 16;

/// What a host gets for a ticket.
pub type Given = (Token, Option<EntrySecret>);

/// Why a ticket did not get the token.
#[derive(Debug, thiserror::Error)]
pub enum TicketError {
    #[error("{member} cannot be reached: {source}")]
    Unreachable { member: String, source: io::Error },
    #[error(
        "{member} does not take the ticket: it was used, it is older than 15 minutes, {member} was started again since, or another member made it. `shoal token --ticket` on {member} makes a new one"
    )]
    Refused { member: String },
    #[error(
        "{member} does not take the token: it has been changed since, or is another cluster's. `shoal token` on {member} prints the present one"
    )]
    Changed { member: String },
    #[error("the system's source of randomness failed")]
    Randomness,
}

/// What a new host shows. Never printed by itself.
#[derive(Clone, PartialEq, Eq)]
pub struct Ticket {
    secret: [u8; SECRET_BYTES],
    /// It is a token that every member takes.
    standing: bool,
}

impl fmt::Debug for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Ticket(hidden)")
    }
}

impl Ticket {
    fn generate() -> Result<Self, TicketError> {
        let mut secret = [0; SECRET_BYTES];
        SystemRandom::new().fill(&mut secret).map_err(|_| TicketError::Randomness)?;
        Ok(Self { secret, standing: false })
    }

    /// What new hosts are given once the token has been changed.
    pub fn standing(entry: &EntrySecret) -> Self {
        Self { secret: *entry.bytes(), standing: true }
    }

    /// The text to hand to the new host.
    pub fn reveal(&self) -> String {
        text_of(if self.standing { STANDING } else { PREFIX }, &self.secret)
    }

    /// Whether a text means to be a ticket, whole or not.
    pub fn is_meant(text: &str) -> bool {
        let text = bare(text);
        text.starts_with(PREFIX) || text.starts_with(STANDING)
    }

    /// Whether a text is meant as a ticket for one host, and not as a rotated token.
    pub fn is_single_use(text: &str) -> bool {
        bare(text).starts_with(PREFIX)
    }

    fn derive(&self, label: &[u8], context: &[u8]) -> [u8; KEY_BYTES] {
        derive(&self.secret, &[label, context])
    }

    /// By which the member finds it, and nobody learns it.
    fn number(&self) -> [u8; 16] {
        let mut number = [0; 16];
        number.copy_from_slice(&self.derive(b"number", b"")[..16]);
        number
    }

    fn proof(&self, said: &[u8]) -> hmac::Tag {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.derive(b"proof", b""));
        hmac::sign(&key, said)
    }

    fn is_shown(&self, said: &[u8], proof: &[u8]) -> bool {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.derive(b"proof", b""));
        hmac::verify(&key, said, proof).is_ok()
    }

    /// Under which the token travels: it follows from the ticket, from both keys that were drawn, and from all that was said.
    fn seal(&self, shared: &[u8], said: &[u8]) -> Option<LessSafeKey> {
        let ticket = self.derive(b"seal", said);
        let key = derive(shared, &[&ticket]);
        UnboundKey::new(&CHACHA20_POLY1305, &key).ok().map(LessSafeKey::new)
    }

    /// Shows the ticket to a member and gets the cluster's token, and the entry where the token has been changed.
    ///
    /// # Errors
    /// [`TicketError`]; the ticket is still good unless the member has answered.
    pub async fn exchange(&self, member: &str) -> Result<Given, TicketError> {
        match self.show(member, WITH_ENTRY).await {
            // A member of an older version closes, and the ticket is as good as before.
            Err(TicketError::Refused { .. }) if !self.standing => self.show(member, NAME).await,
            Err(TicketError::Refused { member }) => Err(TicketError::Changed { member }),
            other => other,
        }
    }

    async fn show(&self, member: &str, name: &[u8; 16]) -> Result<Given, TicketError> {
        let unreachable = |source| TicketError::Unreachable { member: member.to_owned(), source };
        let late = |_| unreachable(io::Error::from(io::ErrorKind::TimedOut));
        let refused = || TicketError::Refused { member: member.to_owned() };
        let connecting = timeout(PATIENCE, TcpStream::connect(member)).await;
        let mut stream = connecting.map_err(late)?.map_err(unreachable)?;
        let random = SystemRandom::new();
        let own = EphemeralPrivateKey::generate(&X25519, &random);
        let own = own.map_err(|_| TicketError::Randomness)?;
        let public = own.compute_public_key().map_err(|_| TicketError::Randomness)?;
        let mut said = [&name[..], &self.number(), public.as_ref()].concat();
        let proof = self.proof(&said);
        said.extend_from_slice(proof.as_ref());
        stream.write_all(&said).await.map_err(unreachable)?;
        let secrets = if name == WITH_ENTRY { 2 } else { 1 };
        let mut answer = vec![0; KEY_BYTES + secrets * SECRET_BYTES + TAG_BYTES];
        // A member that does not take it says nothing and closes.
        let read = timeout(PATIENCE, stream.read_exact(&mut answer)).await;
        read.map_err(late)?.map_err(|_| refused())?;
        let (theirs, sealed) = answer.split_at_mut(KEY_BYTES);
        said.extend_from_slice(theirs);
        let theirs = UnparsedPublicKey::new(&X25519, &*theirs);
        let given = agree_ephemeral(own, &theirs, |shared| {
            let opened = self.seal(shared, &said)?;
            let opened = opened.open_in_place(nonce(), Aad::from(&said), sealed).ok()?;
            let (token, entry) = opened.split_first_chunk::<SECRET_BYTES>()?;
            // Zeros stand for none.
            let entry = EntrySecret::read(entry).filter(|_| entry.iter().any(|byte| *byte != 0));
            Some((Token::of(*token), entry))
        });
        given.ok().flatten().ok_or_else(refused)
    }
}

impl FromStr for Ticket {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = bare(text);
        let standing = text.starts_with(STANDING);
        let prefix = if standing { STANDING } else { PREFIX };
        secret_of(prefix, text).map(|secret| Self { secret, standing })
    }
}

fn derive(secret: &[u8], info: &[&[u8]]) -> [u8; KEY_BYTES] {
    let mut out = [0; KEY_BYTES];
    let secret = hkdf::Salt::new(hkdf::HKDF_SHA256, NAME).extract(secret);
    // Both calls fail only for outputs above 255 hash lengths; this one is one hash long.
    if let Ok(material) = secret.expand(info, hkdf::HKDF_SHA256) {
        let _ = material.fill(&mut out);
    }
    out
}

/// Each key seals one thing.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// The tickets that are open at this member, and until when, by [`since_boot`].
#[derive(Default)]
pub(crate) struct Tickets {
    open: Mutex<BTreeMap<[u8; 16], (Ticket, Duration)>>,
    /// Where the token has been changed: it is a ticket itself.
    entry: Mutex<Option<EntrySecret>>,
}

impl Tickets {
    pub(crate) fn set_entry(&self, entry: Option<EntrySecret>) {
        *locked(&self.entry) = entry;
    }

    /// A new one.
    pub(crate) fn issue(&self) -> Result<Ticket, TicketError> {
        let ticket = Ticket::generate()?;
        let now = since_boot();
        let mut open = locked(&self.open);
        open.retain(|_, (_, until)| now < *until);
        if open.len() >= MOST
            && let Some(oldest) = open.iter().min_by_key(|(_, (_, until))| *until).map(|(n, _)| *n)
        {
            open.remove(&oldest);
        }
        open.insert(ticket.number(), (ticket.clone(), now + GOOD_FOR));
        Ok(ticket)
    }

    /// The ticket that a host has shown it has; nobody else can use it from now on.
    fn take(&self, number: &[u8], said: &[u8], proof: &[u8]) -> Option<Ticket> {
        let standing = locked(&self.entry).as_ref().map(Ticket::standing);
        if let Some(standing) = standing.filter(|standing| standing.number() == number) {
            return standing.is_shown(said, proof).then_some(standing);
        }
        let mut open = locked(&self.open);
        let (ticket, until) = open.get(number)?;
        if !ticket.is_shown(said, proof) {
            return None;
        }
        let in_time = since_boot() < *until;
        open.remove(number).map(|(ticket, _)| ticket).filter(|_| in_time)
    }

    fn is_empty(&self) -> bool {
        let now = since_boot();
        locked(&self.entry).is_none() && locked(&self.open).values().all(|(_, until)| *until <= now)
    }

    /// Takes whoever shows a ticket, and hands the token over. Who shows none is told nothing.
    pub(crate) async fn welcome(&self, stream: TcpStream, token: &Token) {
        if !self.is_empty() {
            // Slow ones and strangers end here as well.
            let _ = timeout(PATIENCE * 2, self.answer(stream, token)).await;
        }
    }

    async fn answer(&self, mut stream: TcpStream, token: &Token) -> Option<()> {
        let mut question = [0; QUESTION_BYTES];
        stream.read_exact(&mut question).await.ok()?;
        let (said, proof) = question.split_at(QUESTION_BYTES - KEY_BYTES);
        let (name, rest) = said.split_at(NAME.len());
        let (number, theirs) = rest.split_at(16);
        let entry = locked(&self.entry).clone();
        if name == NAME && entry.is_some() {
            let host = stream.peer_addr().ok().map(|addr| addr.ip());
            tracing::warn!(
                ?host,
                "a host of an older version cannot join since the token has been changed: upgrade shoal there"
            );
            return None;
        }
        if name != NAME && name != WITH_ENTRY {
            return None;
        }
        let ticket = self.take(number, said, proof)?;
        let own = EphemeralPrivateKey::generate(&X25519, &SystemRandom::new()).ok()?;
        let public = own.compute_public_key().ok()?;
        let said = [&question[..], public.as_ref()].concat();
        let theirs = UnparsedPublicKey::new(&X25519, theirs);
        let mut sealed = token.secret().to_vec();
        if name == WITH_ENTRY {
            sealed.extend(entry.map_or([0; SECRET_BYTES], |entry| *entry.bytes()));
        }
        agree_ephemeral(own, &theirs, |shared| {
            let seal = ticket.seal(shared, &said)?;
            seal.seal_in_place_append_tag(nonce(), Aad::from(&said), &mut sealed).ok()
        })
        .ok()??;
        stream.write_all(&[public.as_ref(), &sealed].concat()).await.ok()?;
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
        let (serving, given) = (Arc::clone(&tickets), token.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (serving, given) = (Arc::clone(&serving), given.clone());
                tokio::spawn(async move { serving.welcome(stream, &given).await });
            }
        });
        (tickets, token, addr)
    }

    #[tokio::test]
    async fn a_ticket_gets_the_token_once() {
        let (tickets, token, addr) = member().await;
        let ticket: Ticket = tickets.issue().unwrap().reveal().parse().unwrap();
        let other = tickets.issue().unwrap();
        assert!(ticket.exchange(&addr).await.unwrap() == (token, None));
        assert!(matches!(ticket.exchange(&addr).await, Err(TicketError::Refused { .. })));
        assert!(other.exchange(&addr).await.is_ok(), "each is good for one host");
        let made_up = Ticket::generate().unwrap();
        tickets.issue().unwrap();
        assert!(matches!(made_up.exchange(&addr).await, Err(TicketError::Refused { .. })));
    }

    #[tokio::test]
    async fn of_two_hosts_that_show_it_at_once_one_is_let_in() {
        let (tickets, _, addr) = member().await;
        let ticket = tickets.issue().unwrap();
        let (one, other) = tokio::join!(ticket.exchange(&addr), ticket.exchange(&addr));
        assert!(one.is_ok() != other.is_ok(), "{:?} {:?}", one.err(), other.err());
    }

    #[tokio::test]
    async fn one_that_is_old_is_worth_nothing() {
        let (tickets, _, addr) = member().await;
        let ticket = tickets.issue().unwrap();
        for (_, until) in locked(&tickets.open).values_mut() {
            *until = since_boot();
        }
        assert!(matches!(ticket.exchange(&addr).await, Err(TicketError::Refused { .. })));
    }

    #[tokio::test]
    async fn a_host_of_an_older_version_gets_the_token_until_it_is_changed() {
        let (tickets, token, addr) = member().await;
        let ticket = tickets.issue().unwrap();
        assert!(ticket.show(&addr, NAME).await.unwrap() == (token, None));
        tickets.set_entry(Some(EntrySecret::generate().unwrap()));
        let ticket = tickets.issue().unwrap();
        assert!(matches!(ticket.show(&addr, NAME).await, Err(TicketError::Refused { .. })));
        assert!(ticket.exchange(&addr).await.is_ok(), "it was not used up");
    }

    #[tokio::test]
    async fn a_changed_token_is_taken_again_and_again_until_it_is_changed_once_more() {
        let (tickets, token, addr) = member().await;
        let entry = EntrySecret::generate().unwrap();
        tickets.set_entry(Some(entry.clone()));
        let text = format!("\"{}-manager\"", Ticket::standing(&entry).reveal());
        assert!(text.starts_with("\"SHOAL-2-") && Ticket::is_meant(&text));
        let changed: Ticket = text.parse().unwrap();
        for _ in 0..2 {
            assert!(changed.exchange(&addr).await.unwrap() == (token.clone(), Some(entry.clone())));
        }
        tickets.set_entry(Some(EntrySecret::generate().unwrap()));
        assert!(matches!(changed.exchange(&addr).await, Err(TicketError::Changed { .. })));
    }

    #[test]
    fn its_text_is_checked_and_hidden() {
        let ticket = Ticket { secret: [7; SECRET_BYTES], standing: false };
        let text = ticket.reveal();
        assert!(Ticket::is_meant(&text) && text.parse::<Ticket>() == Ok(ticket.clone()));
        assert!(text.replace('7', "8").parse::<Ticket>().is_err() || !text.contains('7'));
        assert!(text.parse::<Token>().is_err());
        assert_eq!(format!("{ticket:?}"), "Ticket(hidden)");
        assert!(text[..30].parse::<Ticket>().is_err());
    }
}
