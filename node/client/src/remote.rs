//! Connections to a node's TLS API.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use zeroize::Zeroizing;

use crate::roster::split_around_host;

/// The same as for ssh.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// A node's TLS API, with the client's credentials.
#[derive(Clone)]
pub struct Remote {
    /// `HOST:PORT`.
    pub address: String,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
    pub(crate) token: Option<Zeroizing<String>>,
}

impl std::fmt::Debug for Remote {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "tcp://{}", self.address)
    }
}

impl Remote {
    /// `address` is `HOST:PORT`, and the server's certificate must have `name`. The `token` is sent as a bearer token.
    pub fn new(
        address: String,
        name: ServerName<'static>,
        config: ClientConfig,
        token: Option<Zeroizing<String>>,
    ) -> Self {
        Self { address, name, config: Arc::new(config), token }
    }

    /// Returns the same credentials for another `HOST:PORT`, unless no certificate can have that host.
    pub(crate) fn redirect(&self, address: &str) -> Option<Self> {
        let (_, host, _) = split_around_host(address);
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).ok()?;
        Some(Self { address: address.to_owned(), name, ..self.clone() })
    }

    pub(crate) async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(&self.address).await?;
        stream.set_nodelay(true)?;
        // After a change of network, a stream that only receives would otherwise wait forever.
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE_INTERVAL)
            .with_interval(KEEPALIVE_INTERVAL)
            .with_retries(3);
        SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
        TlsConnector::from(Arc::clone(&self.config)).connect(self.name.clone(), stream).await
    }
}
