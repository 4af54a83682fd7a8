//! The driver of floating addresses: one task per address, which executes the core's actions and makes no decisions.

mod interface;
mod owner;
mod worker;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use shoal_model::io::Input;
use shoal_model::io::floating::AddressAction;
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::spec::floating::Address;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tracing::warn;

use crate::DriverStatus;
pub use owner::describe_owner;
use worker::{Context, Worker};

/// Capacity of the queues of actions and events.
const QUEUE: usize = 32;

/// Dropping the driver kills its hooks, and leaves its addresses to expire.
#[derive(Debug)]
pub struct AddressDriver {
    context: Context,
    runtime: Handle,
    workers: BTreeMap<Address, mpsc::Sender<AddressAction>>,
    events: mpsc::Receiver<Input>,
}

impl AddressDriver {
    /// Must be called within the Tokio runtime that should run the tasks.
    pub fn new(
        hook: Option<PathBuf>,
        configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
        status: watch::Receiver<DriverStatus>,
        is_isolated: Option<watch::Receiver<bool>>,
    ) -> Self {
        let (to_core, events) = mpsc::channel(QUEUE);
        let context = Context { hook, configs, status, is_isolated, to_core };
        Self { context, runtime: Handle::current(), workers: BTreeMap::new(), events }
    }

    /// Queues an action. The core repeats one that is dropped.
    pub fn act(&mut self, address: &Address, action: AddressAction) {
        let worker = self.workers.entry(address.clone()).or_insert_with(|| {
            let (sender, actions) = mpsc::channel(QUEUE);
            self.runtime.spawn(Worker::new(address.clone(), self.context.clone()).run(actions));
            sender
        });
        let is_last = action == AddressAction::Forget;
        if let Err(error) = worker.try_send(action) {
            warn!(%address, %error, "cannot queue an action for a floating address");
        }
        if is_last || worker.is_closed() {
            self.workers.remove(address);
        }
    }

    /// Waits for the next input for the core. Cancel safe.
    pub async fn next_event(&mut self) -> Option<Input> {
        self.events.recv().await
    }
}
