//! Container runtimes, which execute the core's [`RuntimeAction`]s and report what they observe.
//!
//! There are two: [`docker`] uses a Docker engine, and [`process`] runs a service's command as child processes on the
//! host. Neither makes decisions. Both report over one bounded channel: the result of every action ([`Report::Done`])
//! and unsolicited changes ([`Report::Event`]). Neither touches anything that lacks this node's ID *and* this cluster's
//! ID, because several nodes may share an engine and a host.
//!
//! [`Runtime::act`] never blocks. Each action runs in its own Tokio task under a concurrency limit, and each call that
//! it makes has a timeout.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use membership::id::TaskId;
use membership::member::Resources;
use shoal_engine::logs::{LogOptions, LogStream};
use shoal_images::Images;
use shoal_model::io::runtime::{ActionId, ActionResult, RuntimeAction, RuntimeEvent};

pub mod archive;
pub mod docker;
pub mod process;
pub mod spec;

mod admission;
mod frames;
mod memory_files;
mod ownership;
mod probes;
mod reports;

pub use memory_files::selinux::probe_selinux_label;
pub use memory_files::{FilesError, Layout, MemoryFiles};
pub use shoal_engine::owner::Owner;

/// Capacity of the report channel. When it is full, the runtime's tasks wait, so nothing is dropped and the engine gets
/// fewer requests.
const REPORT_QUEUE: usize = 256;

/// A message from a runtime to the core loop.
#[derive(Clone, Debug, PartialEq)]
pub enum Report {
    /// Passed to the core as `Input::Done`. There is exactly one per accepted action.
    Done { id: ActionId, result: ActionResult },
    /// Passed to the core as `Input::Runtime`.
    Event(RuntimeEvent),
}

/// Information about the runtime's host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostInfo {
    /// The host's total resources, before subtracting its own reservation.
    pub capacity: Resources,
    pub hostname: String,
    /// In Docker's notation, such as `linux`.
    pub os: String,
    /// In Docker's notation, such as `x86_64` or `aarch64`.
    pub arch: String,
    pub engine_version: String,
    /// The engine's own labels (`engine.labels.*` in constraints).
    pub labels: BTreeMap<String, String>,
}

/// Why the runtime could not read its host's information.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    #[error(
        "the Docker engine at {engine} is not responding: {reason}. Nothing was changed; shoal keeps retrying. Is dockerd running, and may this user open its socket?"
    )]
    EngineUnavailable { engine: String, reason: String },
    #[error("{0}")]
    Unsupported(&'static str),
    #[error("cannot read {subject} of this host: {reason}")]
    Host { subject: &'static str, reason: String },
}

/// A container runtime. Dropping the last handle stops its background tasks and leaves containers running.
#[async_trait]
pub trait Runtime: fmt::Debug + Send + Sync {
    /// Starts an action and returns immediately. The result arrives as [`Report::Done`] with the same ID. Beyond
    /// `MAX_WAITING_ACTIONS` pending actions, the result is an immediate failure.
    fn act(&self, id: ActionId, action: RuntimeAction);

    /// Returns information about the host. Fails if the engine is lost, or does not describe it in time.
    async fn host(&self) -> Result<HostInfo, HostError>;

    /// Streams the logs of this node's container for `task`, unless it has been removed. A failure is the stream's only
    /// item. Dropping the stream stops the reading.
    fn logs(&self, task: TaskId, options: LogOptions) -> LogStream;

    /// Makes the runtime save a task's log before it removes the container.
    fn set_archive(&self, archive: Arc<archive::LogArchive>);

    /// Saves the log of a task that has ended, and waits for the disk.
    async fn save_log(&self, task: TaskId);

    /// Sets this host's advertised address, once it is known.
    fn set_advertised_address(&self, _address: IpAddr) {}

    /// Provides the network driver's state, which the tasks of confined namespaces wait for.
    fn watch_network(&self, _network: docker::NetworkWatch) {}

    /// Enables fetching missing images from members.
    fn share_images(&self, _images: Arc<Images>) {}

    /// Removes this node's unused cluster networks after it has left the cluster. Returns a message for each network
    /// that remains.
    async fn leave_networks(&self) -> Vec<String> {
        Vec::new()
    }

    /// Returns "docker" or "process", as published to other members.
    fn name(&self) -> &'static str;
}
