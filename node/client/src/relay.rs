//! Carries the connections to a node through a remote command, where ssh cannot forward its socket.
//!
//! The command is `shoal ssh-relay SOCKET`. It speaks HTTP/2 on its standard streams, and each connection is a CONNECT stream with
//! its own flow control. One ssh session thus carries them all, whereas OpenSSH allows only ten sessions in a login.

use std::convert::Infallible;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::net::{UnixListener as StdListener, UnixStream as StdStream};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder as ClientBuilder, SendRequest};
use hyper::server::conn::http2::Builder as ServerBuilder;
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::fs::File;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use crate::BoxError;
use crate::login::MARKER;

/// The argument that makes `shoal` [`serve`]. Clients of other versions depend on it.
pub const COMMAND: &str = "ssh-relay";
/// Further connections wait.
const MAX_STREAMS: u32 = 512;
/// The same as for a channel of OpenSSH.
const STREAM_WINDOW_BYTES: u32 = 2 << 20;
/// Streams that nobody reads must not hold up the others.
const CONNECTION_WINDOW_BYTES: u32 = MAX_STREAMS * STREAM_WINDOW_BYTES;
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The local end, which accepts connections until it is dropped.
#[derive(Debug)]
pub(crate) struct Relay {
    stop: oneshot::Sender<()>,
}

impl Relay {
    /// Listens at `socket` on a thread of its own, because the command's thread blocks while Compose uses the socket. `remote`
    /// leads to the standard streams of a command that runs [`serve`].
    pub(crate) fn start(socket: &Path, remote: StdStream) -> io::Result<Self> {
        let listener = StdListener::bind(socket)?;
        let (stop, stopped) = oneshot::channel();
        // After an error, the relay is no longer running, and the next request replaces it.
        thread::Builder::new().spawn(move || -> Result<(), BoxError> {
            create_runtime()?.block_on(async {
                tokio::select! {
                    result = carry_all(listener, remote) => result,
                    _ = stopped => Ok(()),
                }
            })
        })?;
        Ok(Self { stop })
    }

    pub(crate) fn is_running(&self) -> bool {
        !self.stop.is_closed()
    }
}

fn create_runtime() -> io::Result<Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

fn into_async(stream: StdStream) -> io::Result<UnixStream> {
    stream.set_nonblocking(true)?;
    UnixStream::from_std(stream)
}

/// A connection that cannot be carried is closed, as ssh does with a forward. Its client reports that.
async fn carry_all(listener: StdListener, remote: StdStream) -> Result<(), BoxError> {
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    let mut builder = ClientBuilder::new(TokioExecutor::new());
    builder
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_local_error_reset_streams(None::<usize>);
    let (sender, connection) =
        builder.handshake::<_, Empty<Bytes>>(TokioIo::new(into_async(remote)?)).await?;
    tokio::spawn(async move {
        loop {
            let local = accept(&listener).await;
            tokio::spawn(carry_in_stream(local, sender.clone()));
        }
    });
    Ok(connection.await?)
}

async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(_) => tokio::time::sleep(ACCEPT_BACKOFF).await,
        }
    }
}

async fn carry_in_stream(
    local: UnixStream,
    mut sender: SendRequest<Empty<Bytes>>,
) -> Result<(), BoxError> {
    let request = Request::connect("localhost").body(Empty::new())?;
    let response = sender.send_request(request).await?;
    let remote = hyper::upgrade::on(response).await?;
    copy_both_ways(local, TokioIo::new(remote)).await;
    Ok(())
}

/// The remote end: carries a client's connections from the standard streams to `socket`, until these streams end.
pub fn serve(socket: &Path) -> Result<(), BoxError> {
    let input = File::from_std(io::stdin().as_fd().try_clone_to_owned()?.into());
    let output = File::from_std(io::stdout().as_fd().try_clone_to_owned()?.into());
    let runtime = create_runtime()?;
    let served = runtime.block_on(serve_streams(tokio::io::join(input, output), socket.to_owned()));
    // A thread may still be blocked in a read of the input.
    runtime.shutdown_background();
    served
}

async fn serve_streams(
    mut client: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    socket: PathBuf,
) -> Result<(), BoxError> {
    client.write_all(format!("{MARKER}relay\n").as_bytes()).await?;
    client.flush().await?;
    let service = service_fn(move |request: Request<Incoming>| {
        tokio::spawn(connect_to_node(request, socket.clone()));
        std::future::ready(Ok::<_, Infallible>(Response::new(Empty::<Bytes>::new())))
    });
    let mut builder = ServerBuilder::new(TokioExecutor::new());
    builder
        .max_concurrent_streams(MAX_STREAMS)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_local_error_reset_streams(None::<usize>);
    Ok(builder.serve_connection(TokioIo::new(client), service).await?)
}

async fn connect_to_node(request: Request<Incoming>, socket: PathBuf) -> Result<(), BoxError> {
    let client = hyper::upgrade::on(request).await?;
    let node = UnixStream::connect(socket).await?;
    copy_both_ways(TokioIo::new(client), node).await;
    Ok(())
}

/// Unlike with `copy_bidirectional`, an error ends only its own direction. A node that refuses an upload stops reading, and its
/// response must still arrive.
async fn copy_both_ways(one: impl AsyncRead + AsyncWrite, other: impl AsyncRead + AsyncWrite) {
    let (from_one, to_one) = tokio::io::split(one);
    let (from_other, to_other) = tokio::io::split(other);
    tokio::join!(copy_to_end(from_one, to_other), copy_to_end(from_other, to_one));
}

async fn copy_to_end(mut source: impl AsyncRead + Unpin, mut sink: impl AsyncWrite + Unpin) {
    // The programs at the two ends notice a stream that is cut short.
    let _ = tokio::io::copy(&mut source, &mut sink).await;
    let _ = sink.shutdown().await;
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::Shutdown;

    use super::*;

    /// Returns a relay at `DIRECTORY/local`, to a node that runs `respond` for each connection.
    fn start_multiplexed(directory: &Path, respond: fn(StdStream)) -> Relay {
        let socket = directory.join("node");
        let node = StdListener::bind(&socket).unwrap();
        thread::spawn(move || {
            for stream in node.incoming().flatten() {
                thread::spawn(move || respond(stream));
            }
        });
        let (mut near, far) = StdStream::pair().unwrap();
        thread::spawn(move || {
            let serving = async { serve_streams(into_async(far).unwrap(), socket).await };
            create_runtime().unwrap().block_on(serving)
        });
        near.read_exact(&mut vec![0; format!("{MARKER}relay\n").len()]).unwrap();
        Relay::start(&directory.join("local"), near).unwrap()
    }

    fn connect(directory: &Path) -> StdStream {
        let stream = StdStream::connect(directory.join("local")).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream
    }

    /// Sends `request` and the end of the input, and returns the whole response.
    fn exchange(mut stream: StdStream, request: &[u8]) -> Vec<u8> {
        stream.write_all(request).and_then(|()| stream.shutdown(Shutdown::Write)).unwrap();
        let mut response = Vec::new();
        stream.read_to_end(&mut response).unwrap();
        response
    }

    #[test]
    fn many_connections_share_one_stream_although_one_is_not_read() {
        let directory = tempfile::tempdir().unwrap();
        let _relay = start_multiplexed(directory.path(), |mut stream| {
            let mut request = Vec::new();
            stream.read_to_end(&mut request).unwrap();
            while stream.write_all(&request).is_ok() && request.starts_with(b"endless") {}
        });
        let mut stalled = connect(directory.path());
        stalled.write_all(&b"endless".repeat(1_000)).unwrap();
        stalled.shutdown(Shutdown::Write).unwrap();
        stalled.read_exact(&mut [0]).unwrap();

        let streams = Vec::from_iter((0..30).map(|_| connect(directory.path())));
        for (index, stream) in streams.into_iter().enumerate().rev() {
            let length = if index == 0 { 3 * STREAM_WINDOW_BYTES as usize } else { index };
            let request = vec![index as u8; length];
            assert!(exchange(stream, &request) == request, "connection {index}");
        }
    }

    #[test]
    fn the_response_to_a_refused_upload_arrives() {
        let directory = tempfile::tempdir().unwrap();
        let _relay = start_multiplexed(directory.path(), |mut stream| {
            stream.read_exact(&mut [0]).and_then(|()| stream.write_all(b"refused")).unwrap();
        });
        let (mut stream, mut response) = (connect(directory.path()), [0; 7]);
        while stream.write_all(&[0; 4096]).is_ok() {}
        stream.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"refused");
    }
}
