//! A port check that distinguishes a dead host from a dead or stalled shoal process.
//!
//! A kernel responds for a closed port with ICMP "port unreachable" (UDP) or a reset (TCP); a connected socket reports
//! both as `ECONNREFUSED`. A refusal means that only the shoal process is gone: its containers are still serving, so
//! peers should wait for a restart. Both protocols are checked because neither is reliable alone. Kernels send about
//! one "unreachable" per second to each source, which QUIC's own packets to the dead port use up, and a firewall may
//! block TCP.
//!
//! To make a reset meaningful, every node also listens for TCP on its QUIC port ([`listen_tcp`]). The kernel
//! accepts connections for a process that is stopped or starved, until the backlog is full. That takes longer than the
//! grace period: ten observers check once a second, and the backlog holds 1,024.
//!
//! A member behind NAT is not checked, because the answer would come from its router, or from an unrelated host with
//! the same private address. After an orderly stop, such a member gets the usual grace period only from the members
//! that received its closing packet, which is not retransmitted.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use tracing::warn;

use crate::event::PortStatus;
use crate::trust::ticket::Tickets;
use crate::trust::token::Token;

/// Delays between UDP retries, needed because packets may be lost and kernels rate-limit "unreachable". They add up to
/// the check's 1 s timeout.
const RETRY_DELAYS_MS: [u64; 4] = [100, 200, 300, 400];

/// The number of port checks that the kernel accepts while this process is stalled.
const BACKLOG: u32 = 1_024;

/// Maximum concurrent TCP connections for ticket exchanges.
const MAX_TICKET_CONNECTIONS: usize = 32;

/// Checks the port at `addr`. Takes one second unless the host responds sooner.
///
/// # Errors
/// Fails if no socket can be created or there is no route. The state of the remote host is then unknown.
pub async fn check_port(addr: SocketAddr) -> io::Result<PortStatus> {
    let by_tcp = async {
        match timeout(Duration::from_secs(1), TcpStream::connect(addr)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                PortStatus::Refused
            }
            Ok(Ok(_)) => PortStatus::Open,
            _ => PortStatus::Silent,
        }
    };
    let by_udp = check_udp(addr);
    tokio::pin!(by_tcp, by_udp);
    tokio::select! {
        status = &mut by_tcp => match status {
            PortStatus::Silent => by_udp.await,
            response => Ok(response),
        },
        status = &mut by_udp => match status {
            Ok(PortStatus::Silent) => Ok(by_tcp.await),
            result => result,
        },
    }
}

/// Listens for TCP on the QUIC port to show that this process is alive. Connections are closed immediately, except for
/// ticket exchanges. If the port is in use, the node runs without this listener and peers rely on UDP.
pub(crate) async fn listen_tcp(addr: SocketAddr, tickets: Arc<Tickets>, token: Token) {
    let listener = match bind_tcp(addr) {
        Ok(listener) => listener,
        Err(error) => {
            warn!(%addr, %error, "cannot listen for TCP on the QUIC port; if this process dies, peers may consider the entire host down");
            return;
        }
    };
    let permits = Arc::new(Semaphore::new(MAX_TICKET_CONNECTIONS));
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                // Without a permit, the connection is closed immediately.
                let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
                let (tickets, token) = (Arc::clone(&tickets), token.clone());
                tokio::spawn(async move {
                    tickets.serve(stream, &token).await;
                    drop(permit);
                });
            }
            // Most likely out of file descriptors. Sleep to avoid a busy loop.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

fn bind_tcp(addr: SocketAddr) -> io::Result<TcpListener> {
    let socket = if addr.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(addr)?;
    socket.listen(BACKLOG)
}

async fn check_udp(addr: SocketAddr) -> io::Result<PortStatus> {
    let from: SocketAddr = match addr {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(from).await?;
    socket.connect(addr).await?;
    let mut buffer = [0u8; 1];
    for delay in RETRY_DELAYS_MS {
        let until = Instant::now() + Duration::from_millis(delay);
        if let Some(status) = classify(socket.send(&[0]).await.map(|_| ())) {
            return Ok(status);
        }
        while let Ok(read) = timeout_at(until, socket.recv(&mut buffer)).await {
            if let Some(status) = classify(read.map(|_| ())) {
                return Ok(status);
            }
        }
    }
    Ok(PortStatus::Silent)
}

/// Interprets the result of one socket call. The refusal is reported by the next call, which may be a send.
fn classify(result: io::Result<()>) -> Option<PortStatus> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Some(PortStatus::Refused),
        // "No route to host" comes from a router or from ARP, so the host itself did not respond.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable
            ) =>
        {
            Some(PortStatus::Silent)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Binds one port for both UDP and TCP. Other processes also take ephemeral ports, so a free UDP port may be in use
    /// for TCP.
    fn bind_both(ip: &str) -> (std::net::UdpSocket, std::net::TcpListener) {
        for _ in 0..100 {
            let udp = std::net::UdpSocket::bind((ip, 0)).unwrap();
            if let Ok(tcp) = std::net::TcpListener::bind(udp.local_addr().unwrap()) {
                return (udp, tcp);
            }
        }
        panic!("no port of {ip} is free for both UDP and TCP");
    }

    #[tokio::test]
    async fn closed_port_is_refused_and_unread_port_is_open() {
        // Where possible, use an address that no other test uses, so that a released port stays free.
        for ip in ["127.71.3.9", "::1"] {
            let sockets = bind_both(ip);
            let addr = sockets.0.local_addr().unwrap();
            assert_eq!(check_port(addr).await.unwrap(), PortStatus::Open);
            drop(sockets);
            let started = Instant::now();
            assert_eq!(check_port(addr).await.unwrap(), PortStatus::Refused);
            assert!(
                started.elapsed() < Duration::from_millis(900),
                "a refusal arrives before the timeout"
            );
        }
    }
}
