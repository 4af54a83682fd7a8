//! Sessions carry bytes both ways, close one direction at a time, and end when the peer is removed.

use std::collections::BTreeSet;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;

use crate::support::{TIMEOUT, pair};

#[tokio::test]
async fn a_reply_written_just_before_the_session_is_dropped_arrives_completely() {
    let (a, b) = pair().await;
    let mut sessions = a.handle.sessions();
    let exchange = async {
        let mut client = b.handle.open_session(a.id()).await.unwrap();
        client.write_all(b"ping").await.unwrap();
        client.shutdown().await.unwrap();
        let (from, mut server) = sessions.recv().await.unwrap();
        let mut request = Vec::new();
        server.read_to_end(&mut request).await.unwrap();
        server.write_all(&request.repeat(50_000)).await.unwrap();
        drop(server);
        let mut reply = Vec::new();
        client.read_to_end(&mut reply).await.unwrap();
        assert!(from == b.id() && reply == b"ping".repeat(50_000));
    };
    timeout(TIMEOUT, exchange).await.unwrap();
}

#[tokio::test]
async fn removing_a_member_ends_its_open_session_and_refuses_new_ones() {
    let (a, b) = pair().await;
    let mut sessions = a.handle.sessions();
    let removal = async {
        let mut client = b.handle.open_session(a.id()).await.unwrap();
        client.write_all(b"x").await.unwrap();
        let _server = sessions.recv().await.unwrap();
        a.handle.set_refused(BTreeSet::from([b.id()]));
        assert!(client.read_u8().await.is_err());
        if let Ok(mut client) = b.handle.open_session(a.id()).await {
            let _ = client.write_all(b"x").await;
            assert!(client.read_u8().await.is_err());
        }
        assert!(sessions.try_recv().is_err());
    };
    timeout(TIMEOUT, removal).await.unwrap();
}
