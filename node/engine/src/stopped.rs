//! Tells a stopped engine from one that is slow or hangs. Only the first is known to serve nothing.

use std::io::ErrorKind;

use tokio::net::UnixStream;

use super::DockerClient;

impl DockerClient {
    /// Whether nothing listens on the engine's socket.
    pub async fn is_stopped(&self) -> bool {
        let connected = UnixStream::connect(self.socket()).await;
        connected.is_err_and(|error| {
            matches!(error.kind(), ErrorKind::NotFound | ErrorKind::ConnectionRefused)
        })
    }
}
