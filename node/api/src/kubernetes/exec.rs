//! `kubectl exec`, `attach` and `cp`. The first byte of each WebSocket message is the number of its channel.

use std::time::Duration;

use axum::http::Method;
use axum::response::Response;
use futures_util::stream::{SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use shoal_kubernetes::ApiFailure;
use shoal_kubernetes::json::Json;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use super::Call;
use super::logs::Demultiplexer;
use super::pod_host::{self, Container, Duplex};
use super::websocket::{Handshake, Socket};
use crate::state::Api;

const PROTOCOLS: [&str; 2] = ["v5.channel.k8s.io", "v4.channel.k8s.io"];
const STDIN: u8 = 0;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
/// Followed by the channel that the client has closed.
const CLOSE: u8 = 255;
/// How long the engine may take to record an exit code, and a client to close its side.
const END_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for one inspection of the exec, which a slow engine may delay.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

struct Session {
    api: Api,
    container: Container,
    /// The engine's path of the exec, or of the container.
    path: String,
    has_terminal: bool,
}

pub(super) async fn serve(mut call: Call) -> Result<Response, ApiFailure> {
    let container = Container::of(&call).await?;
    let handshake = Handshake::new(&mut call, &PROTOCOLS)?;
    call.api.begin_change().await?;
    let started = start(&call, container).await;
    // After an error response, kubectl would try another protocol and print only that refusal.
    Ok(handshake.accept(move |socket| async move {
        match started {
            Ok((session, process)) => session.run(socket, process).await,
            Err(failure) => {
                let (mut sink, messages) = socket.split();
                finish(&mut sink, &failure.status()).await;
                let _ = timeout(
                    END_TIMEOUT,
                    messages.take_while(|message| std::future::ready(message.is_ok())).count(),
                )
                .await;
            }
        }
    }))
}

async fn finish(sink: &mut SplitSink<Socket, Message>, status: &Value) -> Option<()> {
    sink.send(message(STATUS, status.to_string().as_bytes())).await.ok()?;
    sink.send(Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: "".into() })))
        .await
        .ok()
}

async fn start(
    call: &Call,
    container: Container,
) -> Result<(Session, Box<dyn Duplex>), ApiFailure> {
    let api = call.api.clone();
    let [stdin, stdout, stderr, tty] =
        ["stdin", "stdout", "stderr", "tty"].map(|name| call.params.flag(name));
    let post = async |path: String, body| {
        pod_host::send(&api, container.node, Method::POST, &path, body).await
    };
    let of_container = format!("/containers/{}", container.name);
    let (path, has_terminal, response) = if call.target.subresource == "attach" {
        let response = post(
            format!("{of_container}/attach?stream=1&stdin={stdin}&stdout={stdout}&stderr={stderr}"),
            None,
        )
        .await?;
        (of_container, container.has_terminal, response)
    } else {
        let params: Vec<(String, String)> =
            serde_urlencoded::from_str(call.head.uri.query().unwrap_or_default())
                .unwrap_or_default();
        let command = Vec::from_iter(
            params.into_iter().filter(|(name, _)| name == "command").map(|(_, value)| value),
        );
        let exec = json!({ "Cmd": command, "Tty": tty, "AttachStdin": stdin, "AttachStdout": stdout, "AttachStderr": stderr });
        let created =
            pod_host::read(post(format!("{of_container}/exec"), Some(exec)).await?).await?;
        let path = format!("/exec/{}", created["Id"].text());
        let response = post(format!("{path}/start"), Some(json!({ "Tty": tty }))).await?;
        (path, tty, response)
    };
    let process = pod_host::upgraded(response).await?;
    Ok((Session { api, container, path, has_terminal }, process))
}

fn message(channel: u8, bytes: &[u8]) -> Message {
    Message::binary([&[channel], bytes].concat())
}

impl Session {
    fn is_exec(&self) -> bool {
        self.path.starts_with("/exec/")
    }

    async fn run(self, socket: Socket, process: Box<dyn Duplex>) {
        let (sink, messages) = socket.split();
        let (output, input) = tokio::io::split(process);
        let mut receiving = std::pin::pin!(self.receive(messages, input));
        tokio::select! {
            () = &mut receiving => return,
            _ = self.send(output, sink) => {}
        }
        // Closing the connection with unread input would reset it, and the client would lose the end of the output.
        let _ = timeout(END_TIMEOUT, receiving).await;
    }

    async fn receive(&self, mut messages: SplitStream<Socket>, mut input: impl AsyncWrite + Unpin) {
        while let Some(Ok(message)) = messages.next().await {
            if !message.is_binary() && !message.is_text() {
                continue;
            }
            // A process may end before its input does.
            match &*message.into_data() {
                [STDIN, bytes @ ..] => {
                    drop(async { input.write_all(bytes).await.and(input.flush().await) }.await)
                }
                // The engine would end the output of a container whose input stays open.
                [CLOSE, STDIN] if self.is_exec() || self.container.closes_stdin => {
                    drop(input.shutdown().await)
                }
                [RESIZE, size @ ..] => {
                    let size: Value = serde_json::from_slice(size).unwrap_or_default();
                    let [width, height] =
                        ["Width", "Height"].map(|field| size[field].as_u64().unwrap_or(0));
                    let _ =
                        self.request(Method::POST, &format!("resize?w={width}&h={height}")).await;
                }
                _ => {}
            }
        }
    }

    async fn send(
        &self,
        mut output: impl AsyncRead + Unpin,
        mut sink: SplitSink<Socket, Message>,
    ) -> Option<()> {
        let mut buffer = vec![0; 32 * 1024];
        let mut streams = Demultiplexer::new(self.has_terminal);
        while let Ok(count @ 1..) = output.read(&mut buffer).await {
            for (channel, bytes) in streams.split(&buffer[..count]) {
                sink.send(message(channel, bytes)).await.ok()?;
            }
        }
        finish(&mut sink, &self.status().await).await
    }

    async fn request(&self, method: Method, operation: &str) -> Result<Response, ApiFailure> {
        pod_host::send(
            &self.api,
            self.container.node,
            method,
            &format!("{}/{operation}", self.path),
            None,
        )
        .await
    }

    async fn exit_code(&self) -> Result<i64, ApiFailure> {
        if !self.is_exec() {
            return Ok(0);
        }
        wait_for_exit(|| async { pod_host::read(self.request(Method::GET, "json").await?).await })
            .await
    }

    /// A stream that broke is never reported as a success, because a client may be writing a backup from it.
    async fn status(&self) -> Value {
        match self.exit_code().await {
            Ok(0) => json!({ "metadata": {}, "status": "Success" }),
            Ok(code) => json!({
                "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode", "message": format!("command terminated with exit code {code}"),
                "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
            }),
            Err(failure) => failure.status(),
        }
    }
}

/// Polls until the exec has exited, or an inspection that began after [`END_TIMEOUT`] shows that it has not.
async fn wait_for_exit<F: Future<Output = Result<Value, ApiFailure>>>(
    inspect: impl Fn() -> F,
) -> Result<i64, ApiFailure> {
    let started = Instant::now();
    loop {
        let is_last = started.elapsed() >= END_TIMEOUT;
        let Ok(exec) = timeout(INSPECT_TIMEOUT, inspect()).await else { break };
        let exec = exec?;
        match exec["ExitCode"].as_i64() {
            Some(code) if exec["Running"] == false => return Ok(code),
            _ if is_last => break,
            _ => sleep(POLL_INTERVAL).await,
        }
    }
    Err(ApiFailure::new(503, "the connection to the pod ended before the command did"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_engine_still_reports_the_exit_code() {
        let exit_code = async |delay: u64, is_running: bool| {
            let inspect = || async move {
                sleep(Duration::from_secs(delay)).await;
                Ok(json!({ "ExitCode": 7, "Running": is_running }))
            };
            wait_for_exit(inspect).await.ok()
        };
        assert_eq!(exit_code(20, false).await, Some(7));
        assert_eq!([exit_code(20, true).await, exit_code(999, false).await], [None, None]);
    }
}
