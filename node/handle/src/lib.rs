//! The one way into the core from other tasks. The core runs on its own thread, so reads, commands and events are
//! queued, and its loop handles them between two inputs.

pub mod peer_request;
pub mod status;

use std::time::Duration;

use shoal_core::Node;
use shoal_core::query::Revision;
use shoal_core::query::volumes::VolumeCatalog;
use shoal_model::io::answers::{MemberInfo, ServiceInfo};
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Reply};
use shoal_model::io::runtime::RuntimeEvent;
use tokio::sync::{mpsc, oneshot, watch};

/// Capacity of the request queue. Senders wait when it is full.
const REQUEST_QUEUE: usize = 1024;
/// Timeout after which a command's outcome is reported as unknown. It exceeds the core's own timeouts, which give more
/// specific errors; `leave` has the longest of those.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);

/// The channel for a command's reply.
pub type ReplySender = oneshot::Sender<Result<Reply, CommandError>>;

/// A request to the core loop.
#[expect(missing_debug_implementations, reason = "a read is a closure")]
pub enum Request {
    /// A command, and the user who sent it.
    Command(Command, Option<String>, ReplySender),
    Read(Box<dyn FnOnce(&Node) + Send>),
    /// A runtime event from outside the runtime's own report channel.
    Runtime(RuntimeEvent),
}

/// A handle to the core. Cheap to clone.
#[derive(Clone, Debug)]
pub struct CoreHandle(mpsc::Sender<Request>, watch::Receiver<Revision>);

/// A subscription to changes of the core's state, so that a worker does not poll an idle core.
#[derive(Debug)]
pub struct Changes(watch::Receiver<Revision>);

impl Changes {
    /// Waits for `interval`, and then until the state has changed since the last call or the loop has stopped.
    pub async fn next(&mut self, interval: Duration) {
        tokio::time::sleep(interval).await;
        // The caller's next read reports a stopped loop.
        let _ = self.0.changed().await;
    }
}

impl CoreHandle {
    /// Returns a handle, and the queue that the core loop must serve. The loop publishes its revision to `revisions`.
    pub fn new(revisions: watch::Receiver<Revision>) -> (Self, mpsc::Receiver<Request>) {
        let (sender, requests) = mpsc::channel(REQUEST_QUEUE);
        (Self(sender, revisions), requests)
    }

    /// Subscribes to changes. The current state counts as the first.
    pub fn changes(&self) -> Changes {
        let mut revisions = self.1.clone();
        revisions.mark_changed();
        Changes(revisions)
    }

    /// Runs a read in the core loop. `None` if the loop has stopped.
    pub async fn read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Node) -> T + Send + 'static,
    ) -> Option<T> {
        let (reply, response) = oneshot::channel();
        let read = Box::new(move |node: &Node| {
            // Fails only if the caller is gone.
            let _ = reply.send(read(node));
        });
        self.0.send(Request::Read(read)).await.ok()?;
        response.await.ok()
    }

    /// Sends a command and waits for the reply.
    pub async fn command(&self, command: Command) -> Result<Reply, CommandError> {
        send_command(&self.0, |reply| Request::Command(command, None, reply)).await
    }

    /// Like [`Self::command`], and names the author of the events that the command causes.
    pub async fn command_by(&self, command: Command, author: &str) -> Result<Reply, CommandError> {
        send_command(&self.0, |reply| Request::Command(command, Some(author.to_owned()), reply))
            .await
    }

    /// Sends a command and waits until the core has decided it, however long that takes.
    pub async fn command_without_timeout(&self, command: Command) -> Result<Reply, CommandError> {
        let (reply, response) = oneshot::channel();
        self.0.send(Request::Command(command, None, reply)).await.map_err(|_| node_stopping())?;
        response.await.map_err(|_| node_stopping())?
    }

    /// Reports a runtime event. Returns false if the loop has stopped.
    pub async fn report(&self, event: RuntimeEvent) -> bool {
        self.0.send(Request::Runtime(event)).await.is_ok()
    }

    pub async fn members(&self) -> Vec<MemberInfo> {
        self.read(Node::members).await.unwrap_or_default()
    }

    pub async fn services(&self) -> Vec<ServiceInfo> {
        self.read(Node::services).await.unwrap_or_default()
    }

    pub async fn volume_catalog(&self) -> VolumeCatalog {
        self.read(Node::volume_catalog).await.unwrap_or_default()
    }
}

/// Sends a command on one of the core loop's queues and waits for the reply.
pub async fn send_command<R>(
    queue: &mpsc::Sender<R>,
    request: impl FnOnce(ReplySender) -> R,
) -> Result<Reply, CommandError> {
    let (reply, response) = oneshot::channel();
    queue.send(request(reply)).await.map_err(|_| node_stopping())?;
    match tokio::time::timeout(COMMAND_TIMEOUT, response).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(node_stopping()),
        Err(_) => Err(CommandError::new(
            CommandErrorKind::NotStored,
            format!(
                "no response within {COMMAND_TIMEOUT:?}: the change may or may not have been made; check before you retry"
            ),
        )),
    }
}

/// The error for a command that cannot reach the loop.
pub fn node_stopping() -> CommandError {
    CommandError::new(
        CommandErrorKind::NotStored,
        "this node is stopping: nothing was changed; use another node",
    )
}
