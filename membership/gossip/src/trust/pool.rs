//! Restricted hosts: their enrolment, and the connections that they may have.
//!
//! A restricted host never receives the cluster token. It redeems a pool's ticket for a certificate of its own key, signed
//! by a second CA, and for the pool's secret. The exchange extends that of [`crate::trust::ticket`]:
//!
//! ```text
//! host:    protocol magic (16), ticket id (16), public key (32), node key (32), port (2), name (128), proof (32),
//!          signature with the node key (64)
//! member:  public key (32), encrypted credentials or reason for the refusal, end of stream
//! ```

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use aws_lc_rs::signature::{self, ED25519};
use membership::id::{ClusterId, NodeId};
use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::lock::locked;
use crate::trust::identity::{NodeKey, PUBLIC_KEY_BYTES, node_id_of};
use crate::trust::ticket::{KEY_BYTES, Ticket, TicketError, Tickets, generate_key_pair};
use crate::trust::tls::{Certificates, Purpose};
use crate::trust::token::{SECRET_BYTES, Token};

pub(super) const MAGIC: &[u8; 16] = b"shoal ticket 3\r\n";
const NAME_BYTES: usize = 128;
const SIGNATURE_BYTES: usize = 64;
/// The part of the request that the proof covers.
const PROVEN_BYTES: usize = MAGIC.len() + 16 + KEY_BYTES + PUBLIC_KEY_BYTES + 2 + NAME_BYTES;
/// Covers the member's wait for a second disk.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// The credential of a restricted host. It is useless without the node's key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolCertificate {
    pub pool: String,
    pub cluster: ClusterId,
    /// The member that the host trusts until it has the list of members.
    pub(crate) issuer: NodeId,
    pub(crate) certificates: Certificates,
}

impl Versioned for PoolCertificate {
    const TAG: u8 = b'Z';
    const VERSION: u8 = 1;
    const LIMIT: usize = 4096;
}

#[derive(Serialize, Deserialize)]
struct Response(Result<([u8; SECRET_BYTES], PoolCertificate), String>);

impl Versioned for Response {
    const TAG: u8 = b'z';
    const VERSION: u8 = 1;
    const LIMIT: usize = 8192;
}

/// A host that has presented a pool's ticket. It receives its certificate once `admitted` reports success.
#[derive(Debug)]
pub struct Enrolment {
    pub id: NodeId,
    pub name: String,
    pub addr: SocketAddr,
    pub pool: String,
    pub admitted: oneshot::Sender<Result<(), String>>,
}

impl Ticket {
    /// Exchanges a pool's ticket for the pool's secret and a certificate of `key`. `port` is this host's QUIC port.
    ///
    /// # Errors
    /// [`TicketError`]. The ticket remains valid unless the member has read it.
    pub async fn enrol(
        &self,
        member: &str,
        key: &NodeKey,
        name: &str,
        port: u16,
    ) -> Result<(Token, PoolCertificate), TicketError> {
        let (own, public) = generate_key_pair()?;
        let mut transcript = [
            &MAGIC[..],
            &self.id(),
            public.as_ref(),
            key.public_key(),
            &port.to_be_bytes(),
            name.as_bytes(),
        ]
        .concat();
        transcript.resize(PROVEN_BYTES, 0);
        let (proof, signature) = (self.proof(&transcript), key.sign(&transcript));
        transcript.extend([proof.as_ref(), signature.as_ref()].concat());
        let exchange = async {
            let mut stream = TcpStream::connect(member).await?;
            stream.write_all(&transcript).await?;
            // A member rejects a ticket by closing the connection without a response.
            let mut response = Vec::new();
            let _ = stream.take(2 * Response::LIMIT as u64).read_to_end(&mut response).await;
            Ok(response)
        };
        let response = timeout(EXCHANGE_TIMEOUT, exchange).await;
        let mut response = response
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(|source| TicketError::Unreachable { member: member.to_owned(), source })?;
        let refused = || TicketError::PoolRefused { member: member.to_owned() };
        let opened = self.open(own, &transcript, &mut response).ok_or_else(refused)?;
        match wire::decode(opened).map_err(|_| refused())? {
            Response(Ok((secret, certificate))) => Ok((Token::from_secret(secret), certificate)),
            Response(Err(reason)) => {
                Err(TicketError::NotAdmitted { member: member.to_owned(), reason })
            }
        }
    }
}

impl Tickets {
    /// Serves a request whose magic has been read.
    pub(super) async fn respond_to_enrolment(
        &self,
        mut stream: TcpStream,
        token: &Token,
    ) -> Option<()> {
        let mut request = [0; PROVEN_BYTES + KEY_BYTES + SIGNATURE_BYTES];
        request[..MAGIC.len()].copy_from_slice(MAGIC);
        stream.read_exact(&mut request[MAGIC.len()..]).await.ok()?;
        let (proven, rest) = request.split_at(PROVEN_BYTES);
        let (proof, signature) = rest.split_at(KEY_BYTES);
        let (id, rest) = proven[MAGIC.len()..].split_at(16);
        let (theirs, rest) = rest.split_at(KEY_BYTES);
        let (node_key, rest) = rest.split_first_chunk::<PUBLIC_KEY_BYTES>()?;
        let (port, name) = rest.split_first_chunk()?;
        signature::UnparsedPublicKey::new(&ED25519, node_key).verify(proven, signature).ok()?;
        let (ticket, pool) = self.redeem_for_pool(id, proven, proof)?;

        let (issuer, enrolments) = locked(&self.enrolments).clone()?;
        let (admitted, result) = oneshot::channel();
        let enrolment = Enrolment {
            id: node_id_of(node_key),
            name: String::from_utf8_lossy(name).replace(char::is_control, ""),
            addr: SocketAddr::new(
                stream.peer_addr().ok()?.ip().to_canonical(),
                u16::from_be_bytes(*port),
            ),
            pool: pool.clone(),
            admitted,
        };
        enrolments.send(enrolment).await.ok()?;
        let response = result.await.ok()?.and_then(|()| {
            let certificates =
                Certificates::issue(token, node_key, true).map_err(|error| error.to_string())?;
            let secret = *token.for_pool(&pool).secret();
            Ok((secret, PoolCertificate { pool, cluster: token.cluster(), issuer, certificates }))
        });

        let response = ticket.seal(&request, theirs, wire::encode(&Response(response)).ok()?)?;
        stream.write_all(&response).await.ok()
    }
}

/// Decides which certificate a peer must present, and which connections it may have.
#[derive(Debug, Default)]
pub struct PoolGate {
    issuer: Option<NodeId>,
    restricted: BTreeSet<NodeId>,
    members: BTreeSet<NodeId>,
}

impl PoolGate {
    /// `issuer` is the member that admitted this node, if this node is a restricted host.
    pub fn new(issuer: Option<NodeId>) -> Self {
        Self { issuer, ..Self::default() }
    }

    pub fn set(&mut self, restricted: BTreeSet<NodeId>, members: BTreeSet<NodeId>) {
        (self.restricted, self.members) = (restricted, members);
    }

    pub(crate) fn is_restricted(&self, node: NodeId) -> bool {
        self.restricted.contains(&node)
    }

    /// Whether this node and the peer exchange chitchat messages. Both must be members.
    pub fn gossips_with(&self, peer: NodeId) -> bool {
        self.issuer.is_none() && !self.is_restricted(peer)
    }

    /// Whether the peer may have a connection for messages.
    pub fn admits(&self, peer: NodeId, has_pool_certificate: bool) -> bool {
        self.permits(peer, has_pool_certificate, Purpose::Members)
    }

    /// A restricted host trusts only listed members, because a revoked member can sign certificates for new keys.
    pub(crate) fn permits(
        &self,
        peer: NodeId,
        has_pool_certificate: bool,
        purpose: Purpose,
    ) -> bool {
        if has_pool_certificate != self.is_restricted(peer) {
            return false;
        }
        match (self.issuer, has_pool_certificate) {
            (None, false) => true,
            (None, true) => purpose == Purpose::Members,
            (Some(_), true) => matches!(purpose, Purpose::Members | Purpose::Packets),
            (Some(issuer), false) if self.members.is_empty() => {
                peer == issuer && purpose == Purpose::Members
            }
            (Some(_), false) => self.members.contains(&peer) && purpose != Purpose::Packets,
        }
    }
}
