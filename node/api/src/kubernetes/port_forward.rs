//! `kubectl port-forward`: SPDY inside a WebSocket. For each connection the client opens a stream for errors, and then one
//! for the data.

use std::collections::BTreeMap;

use axum::response::Response;
use bytes::Bytes;
use futures_util::stream::SplitStream;
use futures_util::{SinkExt, StreamExt};
use shoal_kubernetes::Failure;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio_tungstenite::tungstenite::Message;

use super::Call;
use super::pod_host::{self, Container};
use super::spdy::{self, Codec, Frame};
use super::websocket::{Handshake, Socket};
use crate::state::Api;

const PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
const MAX_CONNECTIONS: usize = 256;
const QUEUED_FRAMES: usize = 16;

pub(super) async fn serve(mut call: Call) -> Result<Response, Failure> {
    let container = Container::of(&call).await?;
    let handshake = Handshake::new(&mut call, &[PROTOCOL])?;
    call.api.begin_change().await?;
    Ok(handshake.accept(move |socket| async move {
        let (mut sink, messages) = socket.split();
        let (frames, mut queued) = mpsc::channel(QUEUED_FRAMES);
        let sending = async {
            while let Some(frame) = queued.recv().await {
                sink.send(Message::binary(frame)).await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            _ = sending => {}
            _ = receive(Tunnel { api: call.api, container, frames }, messages) => {}
        }
    }))
}

#[derive(Clone)]
struct Tunnel {
    api: Api,
    container: Container,
    /// To the client.
    frames: mpsc::Sender<Vec<u8>>,
}

/// Runs until the client closes the tunnel, breaks the protocol or exceeds a limit.
async fn receive(tunnel: Tunnel, mut messages: SplitStream<Socket>) -> Option<()> {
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
    async fn forward(self, [data, errors]: [u32; 2], port: u16, input: mpsc::Receiver<Bytes>) {
        let message = self
            .copy(data, port, input)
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
        stream: u32,
        port: u16,
        mut input: mpsc::Receiver<Bytes>,
    ) -> Result<(), Failure> {
        let (mut from_pod, mut to_pod) =
            tokio::io::split(pod_host::connect(&self.api, &self.container, port).await?);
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
                && self.frames.send(spdy::data(stream, &buffer[..count], false)).await.is_ok()
            {
            }
        };
        tokio::select! {
            () = writing => {}
            () = reading => {}
        }
        Ok(())
    }
}
