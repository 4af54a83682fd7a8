//! Image layer transfers between hosts: calls as in [`crate::calls`], with responses of many megabytes.
//!
//! Like container packets, they use separate connections with the same port and keys, distinguished by ALPN protocol
//! name. A transfer therefore never fills the buffers used by probes and updates. The requester opens the connection
//! and closes it after ten seconds without an open call.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use membership::id::NodeId;
use quinn::{Connection, IdleTimeout, TransportConfig, VarInt};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::calls::{self, CallError, CallReader, CallWriter};
use crate::config::NetworkProfile;
use crate::lock::locked;
use crate::peers::net::Net;
use crate::peers::tunnel::{close_as_removed, connect, member_of};

/// Requests queued for the daemon. Further ones wait at the caller.
const INBOX_CAPACITY: usize = 64;
/// Maximum concurrent requests per member.
const MAX_OPEN_CALLS: u32 = 1024;
/// Bytes in flight to one caller: 60 ms at 1 Gbit/s.
const WINDOW: u32 = 8 * 1024 * 1024;
/// Idle timeout of a connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// A member's blob request, with the writer for the response.
#[derive(Debug)]
pub struct BlobCall {
    pub from: NodeId,
    pub request: Bytes,
    pub response: CallWriter,
}

/// A connection that this node opened.
#[derive(Clone)]
struct Outgoing {
    connection: Connection,
    /// Held by each open call, and by the task that closes the connection.
    usage: Weak<()>,
}

impl Outgoing {
    async fn call(&self, request: &[u8]) -> Result<CallReader, CallError> {
        let usage = self.usage.upgrade();
        let mut reader = calls::send_request(&self.connection, request).await?;
        reader.usage = usage;
        Ok(reader)
    }
}

/// The connections used for blob transfers.
pub(crate) struct BlobConnections {
    client: quinn::ClientConfig,
    /// Connections that this node opened to send requests.
    out: Mutex<BTreeMap<NodeId, Outgoing>>,
    /// The latest connection that each member opened.
    incoming: Mutex<BTreeMap<NodeId, Connection>>,
    inbox: Mutex<Option<mpsc::Sender<BlobCall>>>,
}

impl BlobConnections {
    pub(crate) fn new(mut client: quinn::ClientConfig, profile: NetworkProfile) -> Self {
        client.transport_config(Arc::new(transport(profile)));
        Self { client, out: Mutex::default(), incoming: Mutex::default(), inbox: Mutex::default() }
    }

    pub(crate) fn listen(&self) -> mpsc::Receiver<BlobCall> {
        let (sender, inbox) = mpsc::channel(INBOX_CAPACITY);
        *locked(&self.inbox) = Some(sender);
        inbox
    }

    /// Closes the request channel on shutdown, so that its receiver exits.
    pub(crate) fn stop(&self) {
        *locked(&self.inbox) = None;
    }

    /// Closes all connections to peers that match `refused`.
    pub(crate) fn close(&self, refused: impl Fn(NodeId) -> bool) {
        for (_, out) in locked(&self.out).extract_if(.., |peer, _| refused(*peer)) {
            close_as_removed(&out.connection);
        }
        for (_, connection) in locked(&self.incoming).extract_if(.., |peer, _| refused(*peer)) {
            close_as_removed(&connection);
        }
    }

    /// Makes the next request open a new connection. One to a crashed process accepts a request before it fails.
    pub(crate) fn forget(&self, peer: NodeId) {
        locked(&self.out).remove(&peer);
    }

    fn live(&self, to: NodeId) -> Option<Outgoing> {
        let out = locked(&self.out);
        out.get(&to).filter(|out| out.connection.close_reason().is_none()).cloned()
    }
}

/// Builds the transport config for the requester, which receives much and sends little.
fn transport(profile: NetworkProfile) -> TransportConfig {
    let mut transport = TransportConfig::default();
    transport
        .max_idle_timeout(IdleTimeout::try_from(IDLE_TIMEOUT).ok())
        .initial_rtt(profile.initial_rtt())
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(WINDOW / 2))
        .receive_window(VarInt::from_u32(WINDOW))
        .datagram_receive_buffer_size(None);
    transport
}

/// Sends a request to a member, reusing an open connection if there is one. A new connection is driven, and its packets
/// are decrypted, on the caller's runtime.
pub(crate) async fn call(net: &Net, to: NodeId, request: &[u8]) -> Result<CallReader, CallError> {
    if let Some(connection) = net.blob_connections.live(to) {
        match connection.call(request).await {
            // The connection has just closed, so open a new one.
            Err(CallError::Lost) => {}
            response => return response,
        }
    }
    let connecting = connect(net, &net.blob_connections.client, to, "image layers");
    let connected = timeout(net.profile.dial_timeout(), connecting).await.ok().flatten();
    let connection = connected.ok_or(CallError::NotConnected)?;
    let usage = Arc::new(());
    let outgoing = Outgoing { connection: connection.clone(), usage: Arc::downgrade(&usage) };
    // If two connections are opened concurrently, both work and the displaced one closes when idle.
    locked(&net.blob_connections.out).insert(to, outgoing.clone());
    net.spawn(close_when_idle(connection, usage));
    outgoing.call(request).await
}

/// Closes the connection once it is idle. An open call may be silent for long, while its responder reads a large file.
/// The accepting side sends keep-alives, so QUIC's idle timeout fires only if that side is lost.
async fn close_when_idle(connection: Connection, usage: Arc<()>) {
    let frame_counts = || {
        let frames = connection.stats();
        (frames.frame_rx.stream, frames.frame_tx.stream)
    };
    let mut before = frame_counts();
    loop {
        tokio::select! {
            _ = connection.closed() => return,
            () = sleep(IDLE_TIMEOUT) => {}
        }
        if frame_counts() == before && Arc::strong_count(&usage) == 1 {
            return connection.close(VarInt::from_u32(0), b"nothing more to ask");
        }
        before = frame_counts();
    }
}

/// Serves requests on an incoming blob connection until it closes.
pub(crate) async fn receive(net: &Arc<Net>, connection: Connection) {
    let Some(peer) = member_of(net, &connection) else { return };
    connection.set_max_concurrent_bi_streams(VarInt::from_u32(MAX_OPEN_CALLS));
    connection.set_send_window(u64::from(WINDOW));
    locked(&net.blob_connections.incoming).insert(peer, connection.clone());
    while let Ok((send, receive)) = connection.accept_bi().await {
        let task = net.clone();
        net.spawn(async move {
            let Some((request, response)) = calls::read_request(send, receive).await else {
                return;
            };
            let inbox = locked(&task.blob_connections.inbox).clone();
            if let Some(inbox) = inbox {
                // Fails only if the receiver is gone; the caller then sees the end of the stream.
                let _ = inbox.send(BlobCall { from: peer, request, response }).await;
            }
        });
    }
    let mut incoming = locked(&net.blob_connections.incoming);
    if incoming.get(&peer).is_some_and(|current| current.stable_id() == connection.stable_id()) {
        incoming.remove(&peer);
    }
}
