//! Sessions: two-way byte streams between two members, such as a shell in a container on another host.
//!
//! Each session has a QUIC connection of its own, with its own protocol name. A session can be idle for hours, or stall behind
//! a reader that has paused, without using the flow-control window of probes, images or volumes.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use membership::id::NodeId;
use quinn::{Connection, RecvStream, SendStream, TransportConfig, VarInt};
use tokio::io::{Join, join};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::calls::CallError;
use crate::config::NetworkProfile;
use crate::frame::CloseCode;
use crate::lock::locked;
use crate::peers::net::Net;
use crate::peers::tunnel::connect;
use crate::trust::tls::peer_of;

/// Sessions that can wait for the daemon. Further ones wait until there is space, or until their timeout.
const QUEUE: usize = 64;
/// How long a peer may take to send its first bytes, and the daemon to accept the session.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);
/// How often an open session checks that its peer is still a member.
const MEMBERSHIP_CHECK: Duration = Duration::from_secs(1);

/// One end of a session. Shutting down the writing half leaves the reading half open.
pub type Session = Join<RecvStream, SendStream>;

pub(crate) struct Sessions {
    client: quinn::ClientConfig,
    listener: Mutex<Option<mpsc::Sender<(NodeId, Session)>>>,
}

impl Sessions {
    pub(crate) fn new(mut client: quinn::ClientConfig, profile: NetworkProfile) -> Self {
        // The accepting side sets the idle timeout and sends the keep-alives.
        let mut transport = TransportConfig::default();
        transport
            .initial_rtt(profile.initial_rtt())
            .max_concurrent_bidi_streams(VarInt::from_u32(0))
            .max_concurrent_uni_streams(VarInt::from_u32(0))
            .datagram_receive_buffer_size(None);
        client.transport_config(Arc::new(transport));
        Self { client, listener: Mutex::default() }
    }

    pub(crate) fn listen(&self) -> mpsc::Receiver<(NodeId, Session)> {
        let (sender, sessions) = mpsc::channel(QUEUE);
        *locked(&self.listener) = Some(sender);
        sessions
    }
}

/// Opens a session. The peer sees it with the first bytes, and the connection closes when the session is dropped.
pub(crate) async fn open(net: &Net, to: NodeId) -> Result<Session, CallError> {
    let opening = async {
        let connection = connect(net, &net.sessions.client, to, "a session").await?;
        connection.open_bi().await.ok()
    };
    let streams = timeout(net.profile.dial_timeout(), opening).await.ok().flatten();
    let (send, receive) = streams.ok_or(CallError::NotConnected)?;
    Ok(join(receive, send))
}

/// Hands a peer's session to the daemon. Holds the connection until the peer closes it, so that the last bytes are delivered.
pub(crate) async fn receive(net: &Net, connection: Connection) {
    let is_member = |peer: &NodeId| *peer != net.me && !locked(&net.peers).is_refused(*peer);
    let Some(peer) = peer_of(&connection).filter(is_member) else {
        connection.close(CloseCode::Refused.code(), b"not a member");
        return net.counters.refused.add(1);
    };
    let accepting = async {
        let (send, receive) = connection.accept_bi().await.ok()?;
        let listener = locked(&net.sessions.listener).clone()?;
        listener.send((peer, join(receive, send))).await.ok()
    };
    if timeout(ACCEPT_TIMEOUT, accepting).await.ok().flatten().is_none() {
        return connection.close(CloseCode::Refused.code(), b"the session was not accepted");
    }
    while is_member(&peer) {
        tokio::select! {
            _ = connection.closed() => return,
            () = sleep(MEMBERSHIP_CHECK) => {}
        }
    }
    connection.close(CloseCode::Removed.code(), b"not a member");
}
