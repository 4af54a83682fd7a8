//! Port forwarding over a WebSocket, in two protocols.
//!
//! kubectl tunnels SPDY, and opens a stream for errors and then one for the data for each connection. Client libraries list
//! their ports in the request, and get one connection to each. The first byte of their messages is a channel number: even for
//! a port's data, and the next for its errors.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::SplitStream;
use futures_util::{SinkExt, StreamExt};
use shoal_kubernetes::ApiFailure;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio_tungstenite::tungstenite::Message;

use super::Call;
use super::pod_host::{self, Container};
use super::spdy::{self, Codec, Frame};
use super::websocket::{Handshake, Socket};
use crate::state::Api;

const SPDY_PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
const CHANNEL_PROTOCOL: &str = "v4.channel.k8s.io";
const MAX_CONNECTIONS: usize = 256;
/// Each takes two of the 256 channels.
const MAX_PORTS: usize = 128;
const QUEUED_FRAMES: usize = 16;
/// How long a client may take to close its side.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn serve(mut call: Call) -> Result<Response, ApiFailure> {
    let container = Container::of(&call).await?;
    let handshake = Handshake::new(&mut call, &[SPDY_PROTOCOL, CHANNEL_PROTOCOL])?;
    let ports = match handshake.protocol {
        CHANNEL_PROTOCOL => Some(parse_ports(call.head.uri.query().unwrap_or_default())?),
        _ => None,
    };
    call.api.begin_change().await?;
    Ok(handshake.accept(move |socket| async move {
        let (mut sink, messages) = socket.split();
        let (frames, mut queued) = mpsc::channel(QUEUED_FRAMES);
        let tunnel = Tunnel { api: call.api, container, frames };
        let sending = async {
            while let Some(frame) = queued.recv().await {
                // If the client has gone, its last input still gets the time below to reach the pod.
                if sink.send(Message::binary(frame)).await.is_err() {
                    break;
                }
            }
            let _ = sink.send(Message::Close(None)).await;
            // Closing the connection with unread input would reset it, and the client would lose the end of the data.
            tokio::time::sleep(CLOSE_TIMEOUT).await;
        };
        let receiving = async move {
            match ports {
                Some(ports) => receive_channels(tunnel, ports, messages).await,
                None => receive_spdy(tunnel, messages).await,
            }
        };
        tokio::select! {
            () = sending => {}
            _ = receiving => {}
        }
    }))
}

/// The parameter `ports` is a list with commas, and may be repeated.
fn parse_ports(query: &str) -> Result<Vec<u16>, ApiFailure> {
    let params: Vec<(String, String)> = serde_urlencoded::from_str(query).unwrap_or_default();
    let lists = params.iter().filter(|(name, _)| name == "ports");
    let ports: Result<Vec<u16>, _> =
        lists.flat_map(|(_, list)| list.split(',')).map(str::parse).collect();
    match ports {
        Ok(ports) if (1..=MAX_PORTS).contains(&ports.len()) && !ports.contains(&0) => Ok(ports),
        _ => Err(ApiFailure::bad_request(format!("ports must list 1 to {MAX_PORTS} port numbers"))),
    }
}

#[derive(Clone)]
struct Tunnel {
    api: Api,
    container: Container,
    /// To the client.
    frames: mpsc::Sender<Vec<u8>>,
}

/// Runs until the client closes the tunnel.
async fn receive_channels(
    tunnel: Tunnel,
    ports: Vec<u16>,
    mut messages: SplitStream<Socket>,
) -> Option<()> {
    let mut tasks = JoinSet::new();
    let mut inputs = BTreeMap::new();
    for (channel, port) in (0..u8::MAX).step_by(2).zip(ports) {
        let (sender, input) = mpsc::channel(QUEUED_FRAMES);
        inputs.insert(channel, sender);
        tasks.spawn(tunnel.clone().forward_channel(channel, port, input));
    }
    // The protocol cannot close one channel, so the WebSocket closes when the last connection drops its sender.
    drop(tunnel);
    while let Some(Ok(message)) = messages.next().await {
        if let Message::Binary(bytes) = message
            && let Some(input) = bytes.first().and_then(|channel| inputs.get(channel))
        {
            // Fails if the pod has closed the connection.
            let _ = input.send(bytes.slice(1..)).await;
        }
    }
    // A client may close right after its last write, which must still reach the pod.
    drop(inputs);
    tokio::time::timeout(CLOSE_TIMEOUT, tasks.join_all()).await.ok().map(drop)
}

/// Runs until the client closes the tunnel, breaks the protocol or exceeds a limit.
async fn receive_spdy(tunnel: Tunnel, mut messages: SplitStream<Socket>) -> Option<()> {
    let mut codec = Codec::new();
    let mut tasks = JoinSet::new();
    let mut error_streams = BTreeMap::new();
    let mut connections: BTreeMap<u32, (Option<mpsc::Sender<Bytes>>, AbortHandle)> =
        BTreeMap::new();
    loop {
        match codec.next_frame().ok()? {
            None => {
                if let Message::Binary(bytes) = messages.next().await?.ok()? {
                    codec.input.extend_from_slice(&bytes);
                }
            }
            Some(Frame::Open { stream, mut headers }) => {
                while tasks.try_join_next().is_some() {}
                connections.retain(|_, (_, task)| !task.is_finished());
                if tasks.len() + error_streams.len() > MAX_CONNECTIONS {
                    return None;
                }
                tunnel.frames.send(codec.accept(stream)).await.ok()?;
                let request = headers.remove("requestid")?;
                if headers.get("streamtype")? == "error" {
                    error_streams.insert(request, stream);
                    continue;
                }
                let streams = [stream, error_streams.remove(&request)?];
                let port = headers.get("port")?.parse().ok()?;
                let (sender, input) = mpsc::channel(QUEUED_FRAMES);
                connections.insert(
                    stream,
                    (Some(sender), tasks.spawn(tunnel.clone().forward(streams, port, input))),
                );
            }
            Some(Frame::Data { stream, bytes, is_last }) => {
                let Some((sender, _)) = connections.get_mut(&stream) else { continue };
                if let Some(sender) = sender {
                    // Fails if the pod has closed the connection.
                    let _ = sender.send(bytes).await;
                }
                if is_last {
                    *sender = None;
                }
            }
            // The client then waits for the end of the error stream, so the connection ends in order.
            Some(Frame::Reset { stream }) => {
                if let Some((sender, _)) = connections.get_mut(&stream) {
                    *sender = None;
                }
            }
            Some(Frame::Ping(response)) => tunnel.frames.send(response).await.ok()?,
            Some(Frame::Other) => {}
        }
    }
}

impl Tunnel {
    async fn forward_channel(
        self,
        channel: u8,
        port: u16,
        input: mpsc::Receiver<Bytes>,
    ) -> Option<()> {
        let frame = |channel: u8, bytes: &[u8]| [&[channel], bytes].concat();
        for opened in [channel, channel + 1] {
            self.frames.send(frame(opened, &port.to_le_bytes())).await.ok()?;
        }
        let failure = self.copy(port, input, |bytes| frame(channel, bytes)).await.err()?;
        self.frames.send(frame(channel + 1, failure.message.as_bytes())).await.ok()
    }

    async fn forward(self, [data, errors]: [u32; 2], port: u16, input: mpsc::Receiver<Bytes>) {
        let message = self
            .copy(port, input, |bytes| spdy::data(data, bytes, false))
            .await
            .err()
            .map(|failure| failure.message)
            .unwrap_or_default();
        let _ = self
            .frames
            .send(
                [spdy::data(data, &[], true), spdy::data(errors, message.as_bytes(), true)]
                    .concat(),
            )
            .await;
    }

    async fn copy(
        &self,
        port: u16,
        mut input: mpsc::Receiver<Bytes>,
        frame: impl Fn(&[u8]) -> Vec<u8>,
    ) -> Result<(), ApiFailure> {
        let (mut from_pod, mut to_pod) = tokio::io::split(
            pod_host::connect(&self.api, self.container.node, &self.container.name, port).await?,
        );
        let writing = async move {
            while let Some(bytes) = input.recv().await
                && to_pod.write_all(&bytes).await.is_ok()
                && to_pod.flush().await.is_ok()
            {}
            drop(input);
            let _ = to_pod.shutdown().await;
            std::future::pending().await
        };
        let reading = async {
            let mut buffer = vec![0; 32 * 1024];
            while let Ok(count @ 1..) = from_pod.read(&mut buffer).await
                && self.frames.send(frame(&buffer[..count])).await.is_ok()
            {}
        };
        tokio::select! {
            () = writing => {}
            () = reading => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_listed_or_repeated() {
        assert_eq!(parse_ports("ports=80%2C81&other=1&ports=443"), Ok(vec![80, 81, 443]));
        for query in ["", "ports=", "ports=0", "ports=65536", &"ports=1&".repeat(MAX_PORTS + 1)] {
            assert!(parse_ports(query).is_err(), "{query}");
        }
    }
}
