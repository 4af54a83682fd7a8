//! Peer admission after the TLS handshake, for both the dialler and the acceptor.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use membership::id::NodeId;
use membership::paths::redial::Endpoints;
use quinn::{ConnectionError, ReadError, ReadToEndError, VarInt, WriteError};
use tokio::time::{Instant, timeout};
use tracing::{debug, info};

use crate::dial_error::DialError;
use crate::frame::CloseCode;
use crate::lock::locked;
use crate::peers::connection::{Connection, ConnectionInfo, canonical, direct_address};
use crate::peers::directory::Admission;
use crate::peers::hello::{Hello, HelloVerdict, MAX_HELLO_BYTES};
use crate::peers::net::Net;
use crate::peers::receive::serve;
use crate::relay::Alias;
use crate::trust::rotation::{MAX_PROOFS, PROOF_BYTES};
use crate::trust::tls::{Purpose, has_pool_certificate, peer_of};

/// How long a connection that lost the tie-break is still read, in addition to the dial timeout. This preserves
/// messages that the peer has already sent, and leaves a fallback if the winner's dialler gave up.
const LINGER: Duration = Duration::from_secs(2);

/// Time allowed for a rejected dialler to read the reason.
const REJECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs the dialler's side of the hello exchange. Returns the peer's id once both sides have admitted the connection,
/// or if a preferred connection already exists.
pub(crate) async fn run_dialler(
    net: &Arc<Net>,
    quic: quinn::Connection,
    addr: SocketAddr,
) -> Result<NodeId, DialError> {
    let to_dial_error = |error| from_connection_error(addr, error);
    let Some(peer) = peer_of(&quic) else {
        quic.close(CloseCode::Refused.code(), b"no Ed25519 certificate");
        return Err(DialError::NotAMember { addr });
    };
    if !check_certificate(net, &quic, Purpose::Members) {
        return Err(DialError::NotAMember { addr });
    }
    let mut ours = net.hello();
    ours.nonce = random_nonce();
    let (mut send, mut receive) = quic.open_bi().await.map_err(to_dial_error)?;
    let turn = locked(&net.peers).hello_turn(peer);
    let _turn = turn.lock().await;
    let Some(last_seen) = previous_nonce(net, &quic, peer) else {
        quic.close(CloseCode::Replaced.code(), b"connected meanwhile");
        return Ok(peer);
    };
    ours.last_seen = last_seen;
    ours.proofs = rotation_proofs(net, &quic);
    send.write_all(&ours.encode()).await.map_err(|error| from_write_error(addr, error))?;
    let _ = send.finish();
    let response =
        receive.read_to_end(MAX_HELLO_BYTES).await.map_err(|e| from_read_error(addr, e))?;
    let Ok(theirs) = Hello::decode(&response) else {
        quic.close(CloseCode::Malformed.code(), b"malformed hello");
        return Err(DialError::Closed {
            addr,
            reason: "it sent an unrecognised hello message".into(),
        });
    };
    if let Some(error) = rejection_reason(net, &quic, peer, &theirs) {
        note_version(net, &quic, peer, &theirs);
        quic.close(CloseCode::Refused.code(), error.to_string().as_bytes());
        return Err(error);
    }
    if theirs.verdict == HelloVerdict::Duplicate {
        quic.close(CloseCode::Replaced.code(), b"duplicate");
        return Ok(peer);
    }
    let info = ConnectionInfo {
        peer,
        incarnation: theirs.incarnation,
        instance: theirs.instance,
        nonce: ours.nonce,
        advertised: reachable_addr(theirs.addr, &quic),
        dialled: true,
    };
    if admit(net, quic, &info, last_seen) == HelloVerdict::Superseded {
        return Err(DialError::Superseded { addr });
    }
    let ends =
        Endpoints { advertised: info.advertised, remote: direct_address(addr), is_dialler: true };
    if let Some(preferred) = ends.preferred_address() {
        locked(&net.routing).dial(net, peer, preferred);
    }
    Ok(peer)
}

/// Returns the connection that `quic` succeeds, for the hello, or `None` if the live connection is at least as good.
fn previous_nonce(net: &Net, quic: &quinn::Connection, peer: NodeId) -> Option<u64> {
    let new = direct_address(quic.remote_address());
    let stalled = locked(&net.routing).stalled_connection(net, peer);
    locked(&net.peers)
        .last_seen(peer, |live| live.endpoints().is_replaced_by(new, stalled == Some(live.nonce)))
}

/// Closes the connection and returns false if the peer's kind of certificate does not allow it.
pub(crate) fn check_certificate(net: &Net, quic: &quinn::Connection, purpose: Purpose) -> bool {
    let is_restricted = has_pool_certificate(quic);
    let alias = Alias::from_addr(quic.remote_address());
    let is_permitted = peer_of(quic).is_none_or(|peer| {
        let may_use_path = alias.is_none_or(|alias| alias == Alias::of(peer) && !is_restricted);
        may_use_path && locked(&net.peers).pools.permits(peer, is_restricted, purpose)
    });
    if !is_permitted {
        quic.close(CloseCode::Refused.code(), b"it has no admission for this host's certificate");
        net.counters.refused.add(1);
    }
    is_permitted
}

/// Returns this node's proofs of the rotation secrets for this connection. There are none if the token was never rotated.
fn rotation_proofs(net: &Net, quic: &quinn::Connection) -> Vec<[u8; PROOF_BYTES]> {
    let secrets: Vec<_> = locked(&net.peers).known_secrets().take(MAX_PROOFS).cloned().collect();
    secrets.iter().filter_map(|secret| secret.prove(quic, net.me)).collect()
}

/// Returns whether the peer is a member or knows the current token.
fn is_admitted(net: &Net, quic: &quinn::Connection, peer: NodeId, theirs: &Hello) -> bool {
    let secret = locked(&net.peers).rotation_secret().cloned();
    let has_proof = secret.is_some_and(|secret| {
        theirs.proofs.iter().any(|proof| secret.verify_proof(quic, peer, proof))
    });
    locked(&net.peers).record_proof(peer, has_proof)
}

/// Returns the reason, if any, that either side rejects the connection.
fn rejection_reason(
    net: &Net,
    quic: &quinn::Connection,
    peer: NodeId,
    theirs: &Hello,
) -> Option<DialError> {
    let (ours, addr) = (net.hello(), canonical(quic.remote_address()));
    if peer == net.me {
        return Some(if theirs.instance == ours.instance {
            DialError::SelfDial { addr }
        } else {
            DialError::Superseded { addr }
        });
    }
    if locked(&net.peers).is_removed(peer) {
        return Some(DialError::PeerRemoved { addr });
    }
    let verdict = match theirs.verdict {
        HelloVerdict::Accepted | HelloVerdict::Duplicate
            if !is_admitted(net, quic, peer, theirs) =>
        {
            return Some(DialError::NotAMember { addr });
        }
        HelloVerdict::Accepted | HelloVerdict::Duplicate => theirs.mismatch(&ours)?,
        refusal => refusal,
    };
    Some(match verdict {
        HelloVerdict::Accepted | HelloVerdict::Duplicate => return None,
        HelloVerdict::OtherCluster => DialError::OtherCluster { addr },
        HelloVerdict::OtherCell => {
            DialError::OtherCell { addr, theirs: theirs.cell, ours: ours.cell }
        }
        HelloVerdict::Version if theirs.is_outdated() => {
            DialError::Outdated { addr, protocol: theirs.versions.1 }
        }
        HelloVerdict::Version => {
            DialError::Version { addr, theirs: theirs.versions, ours: ours.versions }
        }
        HelloVerdict::Removed => DialError::Removed { addr },
        HelloVerdict::Full { members } => DialError::Full { addr, members: members as usize },
        HelloVerdict::Superseded => DialError::Superseded { addr },
        HelloVerdict::SelfDial => DialError::SelfDial { addr },
        HelloVerdict::StaleToken => DialError::StaleToken { addr },
        HelloVerdict::Unknown(code) => {
            DialError::Closed { addr, reason: format!("unknown reason code ({code})") }
        }
    })
}

/// Runs the acceptor's side: reads the hello, admits or rejects the peer, and responds with the verdict.
pub(crate) async fn run_acceptor(
    net: &Arc<Net>,
    quic: quinn::Connection,
) -> Result<(), ConnectionError> {
    let Some(peer) = peer_of(&quic) else {
        quic.close(CloseCode::Refused.code(), b"no Ed25519 certificate");
        net.counters.refused.add(1);
        return Ok(());
    };
    let (mut send, mut receive) = quic.accept_bi().await?;
    let theirs = receive.read_to_end(MAX_HELLO_BYTES).await.ok();
    let Some(theirs) = theirs.and_then(|bytes| Hello::decode(&bytes).ok()) else {
        quic.close(CloseCode::Malformed.code(), b"malformed hello");
        net.counters.malformed.add(1);
        return Ok(());
    };
    // The hello is the only bidirectional stream allowed until the peer is admitted.
    quic.set_max_concurrent_bi_streams(VarInt::from_u32(0));
    let mut ours = net.hello();
    ours.nonce = theirs.nonce;
    ours.proofs = rotation_proofs(net, &quic);
    ours.verdict = decide_verdict(net, &quic, peer, &theirs, &ours);
    if ours.verdict == HelloVerdict::Accepted {
        let info = ConnectionInfo {
            peer,
            incarnation: theirs.incarnation,
            instance: theirs.instance,
            nonce: theirs.nonce,
            advertised: reachable_addr(theirs.addr, &quic),
            dialled: false,
        };
        // Admit before responding, so that we can send to the dialler as soon as it reads the verdict.
        ours.verdict = admit(net, quic.clone(), &info, theirs.last_seen);
    }
    let written = send.write_all(&ours.encode()).await;
    let _ = send.finish();
    if ours.verdict == HelloVerdict::Accepted {
        return Ok(());
    }
    debug!(%peer, addr = %quic.remote_address(), verdict = ?ours.verdict, "connection refused");
    note_version(net, &quic, peer, &theirs);
    if ours.verdict != HelloVerdict::Duplicate {
        net.counters.refused.add(1);
    }
    if written.is_ok() {
        let _ = timeout(REJECT_TIMEOUT, quic.closed()).await;
    }
    quic.close(CloseCode::Refused.code(), b"refused");
    Ok(())
}

/// Reports a refused peer to the operator if it needs an upgrade. A removed one does not.
fn note_version(net: &Net, quic: &quinn::Connection, peer: NodeId, theirs: &Hello) {
    if theirs.is_outdated() && !locked(&net.peers).is_removed(peer) {
        let addr = reachable_addr(theirs.addr, quic);
        locked(&net.outdated).note(peer, addr, theirs.versions.1, Instant::now());
    }
}

fn decide_verdict(
    net: &Net,
    quic: &quinn::Connection,
    peer: NodeId,
    theirs: &Hello,
    ours: &Hello,
) -> HelloVerdict {
    if let Some(mismatch) = theirs.mismatch(ours) {
        return mismatch;
    }
    if peer == net.me {
        return if theirs.instance == ours.instance {
            HelloVerdict::SelfDial
        } else {
            HelloVerdict::Superseded
        };
    }
    if locked(&net.peers).is_removed(peer) {
        return HelloVerdict::Removed;
    }
    if !is_admitted(net, quic, peer, theirs) {
        return HelloVerdict::StaleToken;
    }
    let gossips = locked(&net.peers).pools.gossips_with(peer);
    if gossips
        && let Some(facts) = net.facts.get()
        && !facts.has_capacity_for(peer, theirs.addr)
    {
        let members = facts.stats().members;
        return HelloVerdict::Full { members: u32::try_from(members).unwrap_or(u32::MAX) };
    }
    HelloVerdict::Accepted
}

/// Activates a connection unless it loses the tie-break.
fn admit(
    net: &Arc<Net>,
    quic: quinn::Connection,
    info: &ConnectionInfo,
    last_seen: u64,
) -> HelloVerdict {
    let connection = Arc::new(Connection::new(quic, info, net.counters.clone()));
    let mut routing = locked(&net.routing);
    if connection.is_relayed()
        && routing.router.observed_by_relay(info.peer, connection.process()).is_none()
    {
        // The path leads to a clone or an earlier run, so replies would not reach this process.
        connection.close(CloseCode::Replaced, "the relay is connected to another run of this node");
        return HelloVerdict::Duplicate;
    }
    let admission = {
        let mut peers = locked(&net.peers);
        let admission = peers.admit(connection.clone(), last_seen);
        // Under the lock, so that gossip sees connects and disconnects in the table's order.
        if matches!(admission, Admission::Live { .. })
            && peers.pools.gossips_with(info.peer)
            && let Some(facts) = net.facts.get()
        {
            facts.connected(info.peer, Alias::of(info.peer).addr());
        }
        admission
    };
    routing.refresh(net, info.peer);
    drop(routing);
    match admission {
        Admission::Duplicate => {
            if connection.dialled {
                // The acceptor considered it active and may already have sent on it.
                net.spawn(serve(net.clone(), connection.clone()));
                let instance = connection.instance;
                retire(net, connection, instance);
            }
            HelloVerdict::Duplicate
        }
        Admission::Superseded => HelloVerdict::Superseded,
        Admission::Live { queued: held, replaced } => {
            let peer = connection.peer;
            let changed = replaced.as_ref().is_none_or(|old| {
                old.incarnation != connection.incarnation
                    || old.advertised != connection.advertised
                    || !old.is_open()
            });
            if let Some(old) = replaced {
                retire(net, old, connection.instance);
            }
            if changed {
                info!(%peer, addr = %connection.advertised, incarnation = connection.incarnation.0, dialled = connection.dialled, relayed = connection.is_relayed(), "connected");
                net.blob_connections.forget(peer);
                locked(&net.outdated).forget(peer);
                net.note_connected(&connection);
            }
            for frame in held {
                connection.send(crate::frame::TrafficClass::Core, frame);
            }
            net.spawn(serve(net.clone(), connection));
            HelloVerdict::Accepted
        }
    }
}

/// Closes a replaced connection: immediately if the peer has restarted, otherwise after lingering.
fn retire(net: &Arc<Net>, old: Arc<Connection>, instance: u64) {
    if old.instance != instance {
        return old.close(CloseCode::Replaced, "a later run of this node is connected");
    }
    let task = net.clone();
    net.spawn(async move {
        tokio::time::sleep(task.profile.dial_timeout() + LINGER).await;
        if locked(&task.peers).release_retired(&old) {
            old.close(CloseCode::Replaced, "another connection is in use");
        }
    });
}

/// Returns the advertised address, substituting the connection's source IP if it is unspecified.
fn reachable_addr(advertised: SocketAddr, quic: &quinn::Connection) -> SocketAddr {
    if advertised.ip().is_unspecified() {
        SocketAddr::new(canonical(quic.remote_address()).ip(), advertised.port())
    } else {
        advertised
    }
}

fn random_nonce() -> u64 {
    // 0 means "none" in a hello.
    rand::random::<u64>().max(1)
}

/// Classifies a connection loss during the handshake or hello exchange. A token mismatch appears as a TLS alert on one
/// side or the other.
pub(crate) fn from_connection_error(addr: SocketAddr, error: ConnectionError) -> DialError {
    match error {
        ConnectionError::TimedOut => DialError::Unreachable { addr },
        ConnectionError::TransportError(error) if is_alert(error.code) => {
            DialError::NotAMember { addr }
        }
        ConnectionError::ConnectionClosed(close) if is_alert(close.error_code) => {
            DialError::OtherToken { addr }
        }
        ConnectionError::VersionMismatch => DialError::NotAMember { addr },
        ConnectionError::ApplicationClosed(close) => {
            let reason = String::from_utf8_lossy(&close.reason).chars().take(200).collect();
            DialError::Closed { addr, reason }
        }
        ConnectionError::LocallyClosed => DialError::ShuttingDown,
        other => DialError::Closed { addr, reason: other.to_string() },
    }
}

/// QUIC carries TLS alerts as transport errors 0x100 to 0x1ff (RFC 9001, section 4.8).
fn is_alert(code: quinn::TransportErrorCode) -> bool {
    (0x100..0x200).contains(&u64::from(code))
}

fn from_write_error(addr: SocketAddr, error: WriteError) -> DialError {
    match error {
        WriteError::ConnectionLost(error) => from_connection_error(addr, error),
        other => DialError::Closed { addr, reason: other.to_string() },
    }
}

fn from_read_error(addr: SocketAddr, error: ReadToEndError) -> DialError {
    match error {
        ReadToEndError::Read(ReadError::ConnectionLost(error)) => {
            from_connection_error(addr, error)
        }
        other => DialError::Closed { addr, reason: other.to_string() },
    }
}
