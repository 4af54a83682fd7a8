//! Opens TCP listeners with an explicit choice of address families, whatever the sysctl `bindv6only` says.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::libc::EAFNOSUPPORT;
use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

/// Listen backlog per port.
const BACKLOG: i32 = 1024;

/// Listens on all addresses, dual-stack if the host has IPv6.
pub(super) fn listen_dual_stack(port: u16) -> io::Result<TcpListener> {
    match open((Ipv6Addr::UNSPECIFIED, port).into(), false) {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            open((Ipv4Addr::UNSPECIFIED, port).into(), false)
        }
        result => result,
    }
}

/// Listens on all IPv6 addresses, and on no IPv4 address. Returns `None` if the kernel has no IPv6.
pub(super) fn listen_ipv6(port: u16) -> io::Result<Option<TcpListener>> {
    match open((Ipv6Addr::UNSPECIFIED, port).into(), true) {
        Err(error) if error.raw_os_error() == Some(EAFNOSUPPORT) => Ok(None),
        result => result.map(Some),
    }
}

fn open(address: SocketAddr, is_ipv6_only: bool) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(is_ipv6_only)?;
    }
    // The previous process may have left connections that are still closing.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}
