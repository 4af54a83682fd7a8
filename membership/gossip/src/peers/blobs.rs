//! Layers of images between hosts: calls as in [`crate::calls`], whose answers have many megabytes.
//!
//! They travel over connections of their own, to the same port and under the same keys, told apart by their protocol
//! name, as the packets of containers do. A transfer fills its own buffers and never those that probes and news wait
//! in. The side that wants something makes the connection and asks over it; it ends when nothing has been said for ten
//! seconds. A member of a version that does not know the protocol name refuses the handshake, which counts as not
//! reached.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use membership::id::NodeId;
use quinn::{Connection, IdleTimeout, TransportConfig, VarInt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::calls::{self, CallError, CallReader, CallWriter};
use crate::config::Pace;
use crate::frame::CloseCode;
use crate::lock::locked;
use crate::peers::net::Net;
use crate::peers::tunnel::connect;
use crate::trust::tls::peer_of;

/// Questions that wait for the daemon; further ones wait at the asker.
const INBOX: usize = 64;
/// Questions that one member may have open at once.
const OPEN: u32 = 1024;
/// Bytes on their way to one asker: what a gigabit carries in 60 ms.
const WINDOW: u32 = 8 * 1024 * 1024;
/// A side that hears nothing for so long takes the other for gone.
const IDLE: Duration = Duration::from_secs(10);

/// One question of a member, and where the answer goes.
#[derive(Debug)]
pub struct BlobCall {
    pub from: NodeId,
    pub request: Bytes,
    pub answer: CallWriter,
}

/// The connections for blobs.
pub(crate) struct Carriers {
    client: quinn::ClientConfig,
    /// Those that this node made, to ask.
    out: Mutex<BTreeMap<NodeId, Connection>>,
    /// The latest that each member made.
    incoming: Mutex<BTreeMap<NodeId, Connection>>,
    inbox: Mutex<Option<mpsc::Sender<BlobCall>>>,
}

impl fmt::Debug for Carriers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Carriers").finish_non_exhaustive()
    }
}

impl Carriers {
    pub(crate) fn new(mut client: quinn::ClientConfig, pace: Pace) -> Self {
        client.transport_config(Arc::new(transport(pace)));
        Self { client, out: Mutex::default(), incoming: Mutex::default(), inbox: Mutex::default() }
    }

    pub(crate) fn open(&self) -> mpsc::Receiver<BlobCall> {
        let (sender, inbox) = mpsc::channel(INBOX);
        *locked(&self.inbox) = Some(sender);
        inbox
    }

    /// The node ends: whoever answers is told.
    pub(crate) fn stop(&self) {
        *locked(&self.inbox) = None;
    }

    /// Closes what there is with these peers.
    pub(crate) fn close(&self, refused: impl Fn(NodeId) -> bool) {
        for connections in [&self.out, &self.incoming] {
            locked(connections).retain(|peer, connection| {
                let keep = !refused(*peer);
                if !keep {
                    let why = b"this node was removed from the cluster";
                    connection.close(CloseCode::Removed.code(), why);
                }
                keep
            });
        }
    }

    fn live(&self, to: NodeId) -> Option<Connection> {
        let out = locked(&self.out);
        out.get(&to).filter(|connection| connection.close_reason().is_none()).cloned()
    }
}

/// For the side that asks: it takes much and sends little.
fn transport(pace: Pace) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(IdleTimeout::try_from(IDLE).ok())
        .initial_rtt(pace.initial_rtt())
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(WINDOW / 2))
        .receive_window(VarInt::from_u32(WINDOW))
        .datagram_receive_buffer_size(None);
    transport
}

/// Asks a member, over the connection that there is or a new one. Whoever calls this also works for the connection that
/// is made: its packets are opened on the caller's threads.
pub(crate) async fn ask(net: &Net, to: NodeId, request: &[u8]) -> Result<CallReader, CallError> {
    if let Some(connection) = net.carriers.live(to) {
        match calls::ask(&connection, request).await {
            // It ended just now.
            Err(CallError::Lost) => {}
            answer => return answer,
        }
    }
    let connecting = connect(net, &net.carriers.client, to, "layers of images");
    let made = timeout(net.pace.dial_deadline(), connecting).await.ok().flatten();
    let connection = made.ok_or(CallError::NotConnected)?;
    // Two made at the same moment both work; the one that is not kept ends by itself when it is idle.
    locked(&net.carriers.out).insert(to, connection.clone());
    let asked = calls::ask(&connection, request).await;
    net.spawn(end_when_idle(connection));
    asked
}

/// The other side keeps every connection alive that is made to it, so this one ends them.
async fn end_when_idle(connection: Connection) {
    let said = || {
        let frames = connection.stats();
        (frames.frame_rx.stream, frames.frame_tx.stream)
    };
    let mut before = said();
    loop {
        tokio::select! {
            _ = connection.closed() => return,
            () = sleep(IDLE) => {}
        }
        if said() == before {
            return connection.close(VarInt::from_u32(0), b"nothing more to ask");
        }
        before = said();
    }
}

/// Takes the questions of a connection that a member made for them, until it ends.
pub(crate) async fn receive(net: &Arc<Net>, connection: Connection) {
    let Some(peer) = peer_of(&connection) else {
        connection.close(CloseCode::Refused.code(), b"no Ed25519 certificate");
        return net.counters.refused.add(1);
    };
    if peer == net.me || locked(&net.peers).is_refused(peer) {
        connection.close(CloseCode::Removed.code(), b"not a member");
        return net.counters.refused.add(1);
    }
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(OPEN));
    connection.set_send_window(u64::from(WINDOW));
    locked(&net.carriers.incoming).insert(peer, connection.clone());
    while let Ok((send, receive)) = connection.accept_bi().await {
        let task = net.clone();
        net.spawn(async move {
            let Some((request, answer)) = calls::take(send, receive).await else { return };
            let inbox = locked(&task.carriers.inbox).clone();
            if let Some(inbox) = inbox {
                // Fails only when nobody answers any more, which the asker sees by the end of the stream.
                let _ = inbox.send(BlobCall { from: peer, request, answer }).await;
            }
        });
    }
    let mut incoming = locked(&net.carriers.incoming);
    if incoming.get(&peer).is_some_and(|one| one.stable_id() == connection.stable_id()) {
        incoming.remove(&peer);
    }
}
