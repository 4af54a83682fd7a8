//! Transfers: ordered streams of events from one node to another, or within one node.
//!
//! The receiver polls for batches instead of reading one long response. The other end of an export is an operator's pipe, which can
//! stall for minutes. A stalled QUIC stream would hold the connection's flow-control window, which replication shares, and the
//! connection would be closed as idle.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use gossip::{CallWriter, GossipHandle};
use membership::id::NodeId;
use membership::wire;
use shoal_system::lock::locked;
use shoal_system::rate::BandwidthLimiter;
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::messages::{AdminFailure, DATA_TAG, Request, Status};

/// Maximum data size of one event.
pub(crate) const CHUNK_BYTES: usize = 128 * 1024;
/// Maximum number of events in one response. A batch fits into the queue at each end, and into the stream's window.
const BATCH: usize = 24;
/// How long a poll waits for the first event of its batch, and for each further one.
const FIRST_EVENT_WAIT: Duration = Duration::from_secs(2);
const NEXT_EVENT_WAIT: Duration = Duration::from_millis(5);
const FRAME_TIMEOUT: Duration = Duration::from_secs(60);
/// A transfer that has not been polled for this long is dropped, which ends the operation behind it.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(600);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Event {
    Data(Bytes),
    Status(Status),
}

impl Event {
    fn is_last(&self) -> bool {
        matches!(self, Self::Status(Status::Done { .. } | Status::Failed(_)))
    }
}

/// The receiving end of a transfer. Dropping it cancels the transfer.
#[derive(Debug)]
pub struct Incoming {
    events: mpsc::Receiver<Event>,
    received: u64,
}

impl Incoming {
    fn new(events: mpsc::Receiver<Event>) -> Self {
        Self { events, received: 0 }
    }

    /// Waits for the announcement of an archive, and returns the volume's size.
    pub async fn ready(&mut self) -> Result<u64, AdminFailure> {
        match self.events.recv().await {
            Some(Event::Status(Status::Ready { bytes })) => Ok(bytes),
            Some(Event::Status(Status::Failed(failure))) => Err(failure),
            _ => Err(interrupted()),
        }
    }

    /// Returns `None` only after the sender has confirmed the end and every byte has arrived.
    pub async fn data(&mut self) -> Result<Option<Bytes>, AdminFailure> {
        match self.events.recv().await {
            Some(Event::Data(data)) => {
                self.received += data.len() as u64;
                Ok(Some(data))
            }
            Some(Event::Status(Status::Done { bytes })) if bytes == self.received => Ok(None),
            Some(Event::Status(Status::Failed(failure))) => Err(failure),
            _ => Err(interrupted()),
        }
    }

    /// Waits for the result of an operation that sends no data.
    pub async fn finished(mut self) -> Result<(), AdminFailure> {
        while self.data().await?.is_some() {}
        Ok(())
    }
}

fn interrupted() -> AdminFailure {
    "the transfer was interrupted".to_owned().into()
}

#[derive(Debug)]
struct Outgoing {
    events: mpsc::Receiver<Event>,
    polled: Instant,
}

#[derive(Debug)]
pub(super) struct Transfers {
    gossip: GossipHandle,
    rate: BandwidthLimiter,
    /// By receiver and id. An entry is taken out while it is being polled.
    outgoing: Mutex<BTreeMap<(NodeId, u64), Outgoing>>,
}

impl Transfers {
    pub(super) fn new(gossip: GossipHandle, bytes_per_second: Option<u64>) -> Arc<Self> {
        Arc::new(Self {
            gossip,
            rate: BandwidthLimiter::new(bytes_per_second),
            outgoing: Mutex::default(),
        })
    }

    pub(super) fn me(&self) -> NodeId {
        self.gossip.node()
    }

    /// Opens a transfer that only `receiver` can read.
    pub(super) fn offer(&self, receiver: NodeId, id: u64) -> mpsc::Sender<Event> {
        let (sender, events) = mpsc::channel(BATCH);
        locked(&self.outgoing).insert((receiver, id), Outgoing { events, polled: Instant::now() });
        sender
    }

    pub(super) fn cancel(&self, receiver: NodeId, id: u64) {
        locked(&self.outgoing).remove(&(receiver, id));
    }

    pub(super) fn drop_abandoned(&self) {
        locked(&self.outgoing).retain(|_, transfer| transfer.polled.elapsed() < ABANDONED_AFTER);
    }

    /// Receives the transfer `id` of a node, which may be this one. `first` is the first request to a peer.
    pub(super) fn receive(self: &Arc<Self>, sender: NodeId, id: u64, first: Request) -> Incoming {
        let (events, receiver) = mpsc::channel(BATCH);
        if sender == self.me() {
            let local = locked(&self.outgoing).remove(&(sender, id));
            return Incoming::new(local.map_or(receiver, |transfer| transfer.events));
        }
        let transfers = Arc::clone(self);
        spawn_task(async move {
            match transfers.forward(sender, id, first, &events).await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    let failure = format!("the transfer between two hosts failed: {error}").into();
                    // The receiver may have been dropped too.
                    let _ = events.send(Event::Status(Status::Failed(failure))).await;
                }
            }
            // If this is lost, the sender drops the transfer after a timeout.
            let _ = transfers.poll(sender, &Request::Cancel { id }).await;
        });
        Incoming::new(receiver)
    }

    /// Returns whether the transfer has reached its end; false if its receiver was dropped.
    async fn forward(
        &self,
        sender: NodeId,
        id: u64,
        mut request: Request,
        events: &mpsc::Sender<Event>,
    ) -> Result<bool, String> {
        loop {
            for event in self.poll(sender, &request).await? {
                let last = event.is_last();
                if events.send(event).await.is_err() || last {
                    return Ok(last);
                }
            }
            if events.is_closed() {
                return Ok(false);
            }
            request = Request::Poll { id };
        }
    }

    /// Reads one batch, which ends with an empty frame.
    async fn poll(&self, sender: NodeId, request: &Request) -> Result<Vec<Event>, String> {
        let request = wire::encode(request).map_err(|error| error.to_string())?;
        let call = self.gossip.call_for_blob(sender, &request).await;
        let (mut response, mut batch) = (call.map_err(|error| error.to_string())?, Vec::new());
        while batch.len() <= BATCH {
            let frame = timeout(FRAME_TIMEOUT, response.next()).await.map_err(|_| "timed out")?;
            let frame = frame.ok_or("the peer did not respond")?.map_err(|e| e.to_string())?;
            batch.push(match frame.first() {
                None => return Ok(batch),
                Some(&DATA_TAG) => Event::Data(frame.slice(1..)),
                Some(_) => Event::Status(wire::decode(&frame).map_err(|e| e.to_string())?),
            });
        }
        Err("the peer sent too many frames".to_owned())
    }

    /// Responds to a poll. After an error the transfer is dropped, since events may have been lost.
    pub(super) async fn respond(
        &self,
        receiver: NodeId,
        id: u64,
        response: &mut CallWriter,
    ) -> Result<(), String> {
        let transfer = locked(&self.outgoing).remove(&(receiver, id));
        let (mut open, mut wait) = (transfer.map(|transfer| transfer.events), FIRST_EVENT_WAIT);
        for _ in 0..BATCH {
            let event = match &mut open {
                Some(events) => match timeout(wait, events.recv()).await {
                    Ok(event) => event,
                    Err(_) => break,
                },
                None => None,
            };
            let event = event.unwrap_or_else(|| Event::Status(Status::Failed(interrupted())));
            let frame = match &event {
                Event::Data(data) => [&[DATA_TAG], &data[..]].concat(),
                Event::Status(status) => wire::encode(status).map_err(|e| e.to_string())?,
            };
            self.rate.acquire(frame.len()).await;
            response.send(&frame).await.map_err(|error| error.to_string())?;
            if event.is_last() {
                open = None;
                break;
            }
            wait = NEXT_EVENT_WAIT;
        }
        // Reinsert before ending the batch, because the next poll follows immediately.
        if let Some(events) = open {
            let transfer = Outgoing { events, polled: Instant::now() };
            locked(&self.outgoing).insert((receiver, id), transfer);
        }
        response.send(&[]).await.map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_transfer_is_complete_only_if_its_end_and_length_are_confirmed() {
        let result = async |last: Option<Status>| {
            let (events, receiver) = mpsc::channel(2);
            events.send(Event::Data(Bytes::from_static(b"abc"))).await.unwrap();
            if let Some(last) = last {
                events.send(Event::Status(last)).await.unwrap();
            }
            drop(events);
            Incoming::new(receiver).finished().await
        };
        assert_eq!(result(Some(Status::Done { bytes: 3 })).await, Ok(()));
        assert_eq!(result(Some(Status::Done { bytes: 4 })).await, Err(interrupted()));
        assert_eq!(result(None).await, Err(interrupted()));
    }
}
