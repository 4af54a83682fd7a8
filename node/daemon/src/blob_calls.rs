//! Dispatches peers' blob calls to their handlers by the first byte of the request.

use gossip::{BlobCall, GossipHandle};
use tokio::sync::mpsc;

use super::supervisor::Supervisor;

/// Queue capacity per call type. Further calls wait at the caller.
const QUEUE: usize = 64;

pub(super) struct Queues {
    pub(super) images: mpsc::Receiver<BlobCall>,
    pub(super) replication: mpsc::Receiver<BlobCall>,
    pub(super) administration: mpsc::Receiver<BlobCall>,
}

pub(super) fn dispatch(gossip: &GossipHandle, tasks: &mut Supervisor) -> Queues {
    let mut calls = gossip.blob_calls();
    let (to_images, images) = mpsc::channel(QUEUE);
    let (to_replication, replication) = mpsc::channel(QUEUE);
    let (to_administration, administration) = mpsc::channel(QUEUE);
    tasks.spawn("peer call", async move {
        while let Some(call) = calls.recv().await {
            let to = match call.request.first() {
                Some(&shoal_volumes::TAG) => &to_replication,
                Some(&shoal_volumes::admin::TAG) => &to_administration,
                _ => &to_images,
            };
            // Without a receiver the call is dropped, and the caller sees an empty response.
            let _ = to.send(call).await;
        }
    });
    Queues { images, replication, administration }
}
