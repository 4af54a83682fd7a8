//! Lists listening TCP sockets over netlink (linux/inet_diag.h).
//!
//! Reading `/proc/net/tcp` also walks the kernel's hash table of connections, which takes milliseconds even if it is empty.

use std::io;
use std::net::{IpAddr, SocketAddr};

use nix::libc::{AF_INET, AF_INET6, IPPROTO_TCP, MSG_DONTWAIT};
use rtnetlink::sys::Socket;
use rtnetlink::sys::protocols::NETLINK_SOCK_DIAG;

use super::nfnetlink::{DATAGRAM_BYTES, DONE, DUMP, ERROR, REQUEST, frame, messages, read_status};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const LISTEN_STATE_MASK: u32 = 1 << 10;
/// The size of `inet_diag_sockid`, which a dump leaves empty.
const SOCKET_ID_BYTES: usize = 48;
/// Offsets in `inet_diag_msg`.
const LOCAL_PORT: usize = 4;
const LOCAL_ADDRESS: usize = 8;
const INODE: usize = 68;

/// Returns the inode and the address of each listening socket. Fails if the kernel lacks the `tcp_diag` module.
pub(super) fn list_tcp_listeners() -> io::Result<Vec<(u64, SocketAddr)>> {
    let socket = Socket::new(NETLINK_SOCK_DIAG)?;
    Ok([dump(&socket, AF_INET as u8)?, dump(&socket, AF_INET6 as u8)?].concat())
}

fn dump(socket: &Socket, family: u8) -> io::Result<Vec<(u64, SocketAddr)>> {
    let mut request = vec![family, IPPROTO_TCP as u8, 0, 0];
    request.extend(LISTEN_STATE_MASK.to_ne_bytes());
    request.extend([0; SOCKET_ID_BYTES]);
    socket.send(&frame(SOCK_DIAG_BY_FAMILY, REQUEST | DUMP, &request), 0)?;
    let (mut listeners, mut datagram) = (Vec::new(), Vec::with_capacity(DATAGRAM_BYTES));
    loop {
        datagram.clear();
        // The kernel queues each part of a dump within the previous call.
        socket.recv(&mut datagram, MSG_DONTWAIT)?;
        for (kind, body) in messages(&datagram) {
            if [DONE, ERROR].contains(&kind) {
                return read_status(body).map(|()| listeners);
            }
            listeners.push(parse(body).ok_or(io::ErrorKind::InvalidData)?);
        }
    }
}

fn parse(body: &[u8]) -> Option<(u64, SocketAddr)> {
    let address = body.get(LOCAL_ADDRESS..)?;
    let address = match i32::from(*body.first()?) {
        AF_INET => IpAddr::from(*address.first_chunk::<4>()?),
        _ => IpAddr::from(*address.first_chunk::<16>()?),
    };
    let port = u16::from_be_bytes(*body.get(LOCAL_PORT..)?.first_chunk()?);
    let inode = u32::from_ne_bytes(*body.get(INODE..)?.first_chunk()?);
    Some((inode.into(), SocketAddr::new(address, port)))
}
