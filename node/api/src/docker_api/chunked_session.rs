//! Joins a client with the input and output of a local container, and [marks the end of the output](crate::v1::CHUNKED_SESSION).

use std::io::{self, ErrorKind};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use crate::v1::MAX_SESSION_CHUNK_BYTES;

const LENGTH_BYTES: usize = 4;

/// An engine that stops closes its streams too, so the output only counts as complete if `is_engine_running` confirms that.
pub(super) async fn join(
    client: impl AsyncRead + AsyncWrite,
    engine: impl AsyncRead + AsyncWrite,
    is_engine_running: impl Future<Output = bool>,
) -> io::Result<()> {
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (from_engine, mut to_engine) = tokio::io::split(engine);
    let input = async {
        // A process may exit without reading all its input, which must not cost it its output.
        let _ = tokio::io::copy(&mut from_client, &mut to_engine).await;
        let _ = to_engine.shutdown().await;
        tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await
    };
    let output = async {
        copy_as_chunks(from_engine, &mut to_client).await?;
        if !is_engine_running.await {
            return Err(io::Error::other("the engine has stopped"));
        }
        to_client.write_u32(0).await?;
        to_client.shutdown().await
    };
    tokio::try_join!(input, output).map(drop)
}

async fn copy_as_chunks(
    mut engine: impl AsyncRead + Unpin,
    mut client: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut chunk = vec![0; LENGTH_BYTES + MAX_SESSION_CHUNK_BYTES];
    loop {
        let length = match engine.read(&mut chunk[LENGTH_BYTES..]).await {
            Ok(0) => return Ok(()),
            // A Unix socket reports this after all its data, if the engine has closed it with unread input.
            Err(error) if error.kind() == ErrorKind::ConnectionReset => return Ok(()),
            length => length?,
        };
        chunk[..LENGTH_BYTES].copy_from_slice(&(length as u32).to_be_bytes());
        client.write_all(&chunk[..LENGTH_BYTES + length]).await?;
        client.flush().await?;
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixStream;

    use super::*;

    /// The process prints `ab`, and exits without reading its input.
    async fn output_of_session(is_engine_running: bool) -> Vec<u8> {
        let (mut client, client_end) = tokio::io::duplex(1 << 20);
        let (mut process, mut engine_end) = UnixStream::pair().unwrap();
        engine_end.write_all(b"unread").await.unwrap();
        process.write_all(b"ab").await.unwrap();
        drop(process);
        client.write_all(&[0; 100_000]).await.unwrap();
        client.shutdown().await.unwrap();
        let joined = join(client_end, engine_end, async { is_engine_running }).await;
        assert_eq!(joined.is_ok(), is_engine_running);
        let mut output = Vec::new();
        client.read_to_end(&mut output).await.unwrap();
        output
    }

    #[tokio::test]
    async fn the_output_has_an_end_unless_the_engine_has_stopped() {
        assert_eq!(output_of_session(true).await, b"\0\0\0\x02ab\0\0\0\0");
        assert_eq!(output_of_session(false).await, b"\0\0\0\x02ab");
    }
}
