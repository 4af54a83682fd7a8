//! Is the host gone, or only its shoal?
//!
//! A kernel answers for a port on which nobody listens: UDP with an ICMP "port unreachable", TCP with a
//! reset; a connected socket sees either as `ECONNREFUSED`. So a question outside QUIC tells a host
//! whose shoal process is gone (its containers still serve: wait for the restart) from a host that is
//! gone. Both are asked, because each alone fails: kernels send about one "unreachable" a second to one
//! asker, and QUIC's own packets to the dead port use that up; TCP may be closed by a firewall.
//!
//! So that a reset means what it should, every node also listens on TCP under its QUIC port
//! ([`sign_of_life`]) and takes connections only to close them. A process that is frozen still has the
//! port: its kernel neither resets nor says "unreachable", which is silence, as of a host that is gone.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};

use tracing::warn;

use crate::report::HostAnswer;
use crate::trust::ticket::Tickets;
use crate::trust::token::Token;

/// Pauses before the byte is sent again: a byte or its answer may be lost, and kernels limit how
/// often they say "unreachable". Together 1 s, the deadline of the question.
const PAUSES_MS: [u64; 4] = [100, 200, 300, 400];

/// Connections that may be open for a moment while there are tickets.
const GUESTS: usize = 32;

/// Asks the host at `addr`; takes a second unless it answers before.
///
/// # Errors
/// When no socket can be had or this host has no route: nothing is known about the other host then.
pub async fn ask_host(addr: SocketAddr) -> io::Result<HostAnswer> {
    let by_tcp = async {
        match timeout(Duration::from_secs(1), TcpStream::connect(addr)).await {
            Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
                HostAnswer::Refused
            }
            _ => HostAnswer::Silent,
        }
    };
    let by_udp = ask_by_udp(addr);
    tokio::pin!(by_tcp, by_udp);
    tokio::select! {
        answer = &mut by_tcp => match answer {
            HostAnswer::Refused => Ok(HostAnswer::Refused),
            HostAnswer::Silent => by_udp.await,
        },
        answer = &mut by_udp => match answer {
            Ok(HostAnswer::Refused) => Ok(HostAnswer::Refused),
            Ok(HostAnswer::Silent) => Ok(by_tcp.await),
            Err(error) => Err(error),
        },
    }
}

/// Listens on TCP under the QUIC port and closes whatever connects: the sign that this process is there. Who shows a ticket is
/// let in first.
/// Where the port is taken, this node does without: a peer then believes the other protocol.
pub(crate) async fn sign_of_life(addr: SocketAddr, tickets: Arc<Tickets>, token: Token) {
    let listener = match TcpListener::bind(addr).await {
        Ok(listener) => listener,
        Err(error) => {
            warn!(%addr, %error, "cannot listen on TCP beside QUIC; should this process die, peers may take its whole host for gone");
            return;
        }
    };
    let places = Arc::new(Semaphore::new(GUESTS));
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                // Without a place it is closed at once.
                let Ok(place) = Arc::clone(&places).try_acquire_owned() else { continue };
                let (tickets, token) = (Arc::clone(&tickets), token.clone());
                tokio::spawn(async move {
                    tickets.welcome(stream, &token).await;
                    drop(place);
                });
            }
            // Out of file descriptors, most likely: not worth spinning for.
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

async fn ask_by_udp(addr: SocketAddr) -> io::Result<HostAnswer> {
    let from: SocketAddr = match addr {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(from).await?;
    socket.connect(addr).await?;
    let mut answer = [0u8; 1];
    for pause in PAUSES_MS {
        let until = Instant::now() + Duration::from_millis(pause);
        if let Some(said) = judge(socket.send(&[0]).await.map(|_| ())) {
            return Ok(said);
        }
        while let Ok(read) = timeout_at(until, socket.recv(&mut answer)).await {
            if let Some(said) = judge(read.map(|_| ())) {
                return Ok(said);
            }
        }
    }
    Ok(HostAnswer::Silent)
}

/// What one system call says about the host, if anything. The refusal arrives at whichever call
/// comes next, also a send.
fn judge(result: io::Result<()>) -> Option<HostAnswer> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => Some(HostAnswer::Refused),
        // "No route to host" comes from a router or from ARP: the host did not answer.
        Err(error)
            if matches!(
                error.kind(),
                io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable
            ) =>
        {
            Some(HostAnswer::Silent)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A port that this test alone holds, for both protocols: whatever else runs on this machine takes free ports, too,
    /// and one that is free for UDP need not be for TCP.
    fn hold(ip: &str) -> (std::net::UdpSocket, std::net::TcpListener) {
        for _ in 0..100 {
            let udp = std::net::UdpSocket::bind((ip, 0)).unwrap();
            if let Ok(tcp) = std::net::TcpListener::bind(udp.local_addr().unwrap()) {
                return (udp, tcp);
            }
        }
        panic!("no port of {ip} is free for both UDP and TCP");
    }

    #[tokio::test]
    async fn a_port_without_a_process_refuses_and_one_that_nobody_reads_is_silent() {
        // Addresses that no other test uses, where there are such: a port that was let go of stays free.
        for ip in ["127.71.3.9", "::1"] {
            let held = hold(ip);
            let addr = held.0.local_addr().unwrap();
            assert_eq!(ask_host(addr).await.unwrap(), HostAnswer::Silent);
            drop(held);
            let asked = Instant::now();
            assert_eq!(ask_host(addr).await.unwrap(), HostAnswer::Refused);
            assert!(asked.elapsed() < Duration::from_millis(900), "a refusal needs no deadline");
        }
    }
}
