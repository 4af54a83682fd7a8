//! A TCP connection that registers with Tokio only when it has to wait.
//!
//! A task runs on this host, so the kernel usually completes the handshake within `connect`. If the response is also there
//! by the time that it is read, the connection causes no wakeup, and wakeups cost more than a probe's system calls.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::pin::Pin;
use std::task::{Context, Poll};

use nix::errno::Errno;
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) enum Connection {
    Direct(TcpStream),
    Registered(tokio::net::TcpStream),
}

impl Connection {
    /// Begins the handshake. The first write waits for it, and reports its failure.
    pub(super) fn open(address: SocketAddr) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None)?;
        match socket.connect(&address.into()) {
            Err(error) if error.raw_os_error() != Some(Errno::EINPROGRESS as i32) => Err(error),
            _ => Ok(Self::Direct(socket.into())),
        }
    }

    fn register(socket: &TcpStream) -> io::Result<Self> {
        tokio::net::TcpStream::from_std(socket.try_clone()?).map(Self::Registered)
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match &mut *self {
            Self::Registered(stream) => Pin::new(stream).poll_read(context, buffer),
            Self::Direct(socket) => match socket.read(buffer.initialize_unfilled()) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    *self = Self::register(socket)?;
                    self.poll_read(context, buffer)
                }
                result => Poll::Ready(result.map(|count| buffer.advance(count))),
            },
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match &mut *self {
            Self::Registered(stream) => Pin::new(stream).poll_write(context, bytes),
            Self::Direct(socket) => match socket.write(bytes) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    *self = Self::register(socket)?;
                    self.poll_write(context, bytes)
                }
                result => Poll::Ready(result),
            },
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Registered(stream) => Pin::new(stream).poll_shutdown(context),
            Self::Direct(socket) => Poll::Ready(socket.shutdown(Shutdown::Write)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn it_registers_only_to_wait() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut connection = Connection::open(listener.local_addr().unwrap()).unwrap();
        let (mut server, _) = listener.accept().unwrap();
        connection.write_u8(1).await.unwrap();
        server.write_all(&[2]).unwrap();
        while matches!(&connection, Connection::Direct(socket) if socket.peek(&mut [0]).is_err()) {
            std::thread::yield_now();
        }
        assert_eq!(connection.read_u8().await.unwrap(), 2);
        assert!(matches!(connection, Connection::Direct(_)));
        assert!(connection.read_u8().now_or_never().is_none());
        server.write_all(&[3]).unwrap();
        assert_eq!(connection.read_u8().await.unwrap(), 3);
    }

    #[tokio::test]
    async fn the_first_write_reports_a_refusal() {
        let unused = tokio::net::TcpSocket::new_v4().unwrap();
        unused.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let mut connection = Connection::open(unused.local_addr().unwrap()).unwrap();
        assert_eq!(connection.write_u8(1).await.unwrap_err().kind(), ErrorKind::ConnectionRefused);
    }
}
