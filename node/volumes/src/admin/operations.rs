//! Runs an operator's command on the host that has the data, whichever node received it.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use gossip::BlobCall;
use membership::id::NodeId;
use membership::wire;
use shoal_model::io::answers::MemberInfo;
use shoal_system::task::spawn_task;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tracing::debug;

use super::VolumeAdmin;
use super::export::Purpose;
use super::messages::{AdminFailure, Operation, Request, Status};
use super::transfers::{ABANDONED_AFTER, CHUNK_BYTES, Event, Incoming};

impl VolumeAdmin {
    /// Starts an operation on a member, which may be this node.
    pub fn start(
        self: &Arc<Self>,
        host: &MemberInfo,
        operation: Operation,
    ) -> Result<Incoming, AdminFailure> {
        let id = rand::random();
        if host.is_me {
            self.spawn(host.id, id, operation);
            return Ok(self.transfers.receive(host.id, id, Request::Poll { id }));
        }
        if !host.state.holds_claims() {
            return Err(format!("{} is unreachable", host.name).into());
        }
        Ok(self.transfers.receive(host.id, id, Request::Start { id, operation }))
    }

    /// Sends an archive to a member, and waits until it has become the volume's data there.
    pub async fn import_on(
        self: &Arc<Self>,
        host: &MemberInfo,
        volume: String,
        archive: &mut (impl Stream<Item = Result<Bytes, axum::Error>> + Unpin),
    ) -> Result<(), AdminFailure> {
        let upload = rand::random();
        let events = self.transfers.offer(host.id, upload);
        let import =
            async { self.start(host, Operation::Import { volume, upload })?.finished().await };
        let sending = async {
            let status = match send_all(archive, &events).await {
                Ok(bytes) => Status::Done { bytes },
                Err(error) => Status::Failed(format!("the upload failed: {error}").into()),
            };
            // If the import has stopped reading, its result gives the reason.
            let _ = events.send(Event::Status(status)).await;
            std::future::pending().await
        };
        let result = tokio::select! {
            result = import => result,
            never = sending => never,
        };
        self.transfers.cancel(host.id, upload);
        result
    }

    /// Responds to peers until the node stops.
    pub(super) async fn serve(self: &Arc<Self>, mut calls: mpsc::Receiver<BlobCall>) {
        loop {
            let call = timeout(ABANDONED_AFTER / 10, calls.recv()).await;
            self.transfers.drop_abandoned();
            match call {
                Ok(Some(call)) => drop(spawn_task(Arc::clone(self).respond(call))),
                Ok(None) => return,
                Err(_) => {}
            }
        }
    }

    async fn respond(self: Arc<Self>, BlobCall { from, request, mut response }: BlobCall) {
        let id = match wire::decode(&request) {
            Ok(Request::Start { id, operation }) => {
                self.spawn(from, id, operation);
                id
            }
            Ok(Request::Poll { id }) => id,
            Ok(Request::Cancel { id }) => return self.transfers.cancel(from, id),
            Err(error) => return debug!(%from, %error, "cannot decode a volume request"),
        };
        if let Err(error) = self.transfers.respond(from, id, &mut response).await {
            debug!(%from, %error, "a volume transfer failed");
        }
    }

    /// The operation is never aborted, so that it can clean up. It notices a cancellation when it sends or receives data.
    fn spawn(self: &Arc<Self>, caller: NodeId, id: u64, operation: Operation) {
        let (admin, events) = (Arc::clone(self), self.transfers.offer(caller, id));
        spawn_task(async move {
            let status = match Arc::clone(&admin).execute(caller, operation, &events).await {
                Ok(bytes) => Status::Done { bytes },
                Err(failure) => Status::Failed(failure),
            };
            // Housekeeping has left the operation's volumes alone.
            admin.wake();
            // The caller may have disconnected.
            let _ = events.send(Event::Status(status)).await;
        });
    }

    /// Returns the number of data bytes sent to `events`.
    async fn execute(
        self: Arc<Self>,
        caller: NodeId,
        operation: Operation,
        events: &mpsc::Sender<Event>,
    ) -> Result<u64, AdminFailure> {
        match operation {
            Operation::Export { volume } => {
                return self.export(&[volume], Purpose::Export, events, None).await;
            }
            Operation::Import { volume, upload: id } => {
                let archive = self.transfers.receive(caller, id, Request::Poll { id });
                self.import(&volume, archive).await?;
            }
            Operation::Promote { copy } => self.promote(&copy).await?,
            Operation::Take { volume } => self.force_promote(&volume).await?,
            Operation::CheckIdle { volume } => self.check_idle(&volume).await?,
        }
        Ok(0)
    }
}

async fn send_all(
    archive: &mut (impl Stream<Item = Result<Bytes, axum::Error>> + Unpin),
    events: &mpsc::Sender<Event>,
) -> Result<u64, String> {
    let mut bytes = 0;
    while let Some(data) = archive.next().await {
        let data = data.map_err(|error| error.to_string())?;
        bytes += data.len() as u64;
        for chunk in data.chunks(CHUNK_BYTES) {
            let event = Event::Data(data.slice_ref(chunk));
            events.send(event).await.map_err(|_| "the import has stopped")?;
        }
    }
    Ok(bytes)
}
