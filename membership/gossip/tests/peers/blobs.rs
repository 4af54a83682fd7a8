//! Image layer transfers arrive intact, are restricted to members, and do not block other messages.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::{BlobCall, CallError};
use membership::message::Message;
use tokio::sync::mpsc::Receiver;
use tokio::time::timeout;

use crate::support::{Node, TIMEOUT, pair};

const FRAME: usize = 128 * 1024;
const FRAMES: usize = 400;

/// Responds to each call with 100 frames per unit in the request, each filled with its index.
async fn serve_blobs(mut calls: Receiver<BlobCall>) {
    while let Some(BlobCall { request, mut response, .. }) = calls.recv().await {
        for number in 0..request[0] as usize * 100 {
            if response.send(&vec![number as u8; FRAME]).await.is_err() {
                break;
            }
        }
    }
}

async fn fetch_blob(client: &Node, server: &Node, request: &[u8]) -> Result<usize, CallError> {
    let mut response = client.handle.call_for_blob(server.id(), request).await?;
    let mut frames = 0;
    while let Some(frame) = response.next().await {
        let frame = frame?;
        assert!(frame.len() == FRAME && frame.iter().all(|byte| *byte == frames as u8));
        frames += 1;
    }
    Ok(frames)
}

#[tokio::test]
async fn large_transfer_completes_without_blocking_messages() {
    let (a, mut b) = pair().await;
    let serving = tokio::spawn(serve_blobs(a.handle.blob_calls()));
    let fetching = fetch_blob(&b, &a, &[4]);
    assert_eq!(timeout(TIMEOUT, fetching).await.unwrap(), Ok(FRAMES));
    // An unread response fills only its own buffers.
    let stuck = b.handle.call_for_blob(a.id(), &[9]).await.unwrap();
    for seq in 0..20 {
        let ping = async {
            loop {
                a.handle.send(b.id(), Message::Ping { seq }).unwrap();
                if b.message(a.id()).await == (Message::Ping { seq }) {
                    return;
                }
            }
        };
        timeout(TIMEOUT, ping).await.unwrap();
    }
    drop((stuck, a, b));
    timeout(TIMEOUT, serving).await.unwrap().unwrap();
}

/// An unused connection is closed after at most 20 s.
#[tokio::test]
async fn a_silent_call_keeps_its_connection() {
    let (a, b) = pair().await;
    let mut calls = a.handle.blob_calls();
    let mut reader = b.handle.call_for_blob(a.id(), b"scan").await.unwrap();
    let mut call = timeout(TIMEOUT, calls.recv()).await.unwrap().unwrap();
    assert!(timeout(Duration::from_secs(21), call.response.abandoned()).await.is_err());
    call.response.send(b"done").await.unwrap();
    assert_eq!(timeout(TIMEOUT, reader.next()).await.unwrap().unwrap().unwrap(), "done");
}

#[tokio::test]
async fn removed_node_cannot_fetch_blobs() {
    let (a, b) = pair().await;
    let _serving = tokio::spawn(serve_blobs(a.handle.blob_calls()));
    assert_eq!(timeout(TIMEOUT, fetch_blob(&b, &a, &[1])).await.unwrap(), Ok(100));
    a.handle.set_refused(BTreeSet::from([b.id()]));
    let refused = async { while fetch_blob(&b, &a, &[1]).await == Ok(100) {} };
    timeout(TIMEOUT, refused).await.unwrap();
}
