//! The listener to which the packet rules redirect the IPv6 clients of published TCP ports.
//!
//! Connection tracking tells which port a client asked for, and [`proxied`](super::proxied) forwards the connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use shoal_model::io::network::devices::IPV6_PROXY_PORT;
use socket2::SockRef;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::proxied::{ProxyState, accept};
use super::tcp_listener::listen_ipv6;

#[derive(Debug)]
pub(super) struct Ipv6Proxy {
    shared: Arc<ProxyState>,
    /// Holds the task that accepts, while there is one. Its connections end with it.
    task: JoinSet<()>,
}

impl Ipv6Proxy {
    pub(super) fn new(shared: Arc<ProxyState>) -> Self {
        Self { shared, task: JoinSet::new() }
    }

    /// Opens or closes the listener, and returns whether it is open. It stays closed if the kernel has no IPv6.
    ///
    /// # Errors
    /// Fails if the port cannot be bound. The next call retries.
    pub(super) async fn ensure(&mut self, is_desired: bool) -> io::Result<bool> {
        if !is_desired {
            self.task.shutdown().await;
        } else if self.task.is_empty()
            && let Some(listener) = listen_ipv6(IPV6_PROXY_PORT)?
        {
            self.task.spawn(accept(listener, original_destination, Arc::clone(&self.shared)));
        }
        Ok(!self.task.is_empty())
    }
}

fn original_destination(client: &TcpStream) -> io::Result<SocketAddr> {
    let address = SockRef::from(client).original_dst_v6()?;
    address.as_socket().ok_or_else(|| io::Error::other("it is not an IP address"))
}
