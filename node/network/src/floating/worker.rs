//! Executes the actions for one floating address, and reports the machines that use it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use nix::unistd::{AccessFlags, access};
use shoal_model::io::Input;
use shoal_model::io::floating::{AddressAction, AddressEvent, HOOK_TIMEOUT, Inspection};
use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::spec::floating::Address;
use shoal_system::hook;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::interface::{Interface, Interfaces};
use crate::DriverStatus;
use crate::arp::ArpSocket;

/// Limits the inputs that a flood of ARP packets causes.
const MIN_REPORT_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Debug)]
pub(super) struct Context {
    pub hook: Option<PathBuf>,
    pub configs: watch::Receiver<Arc<DesiredNetworkConfig>>,
    pub status: watch::Receiver<DriverStatus>,
    /// The verdict of the data path checks. `None` on a host without overlay networks.
    pub is_isolated: Option<watch::Receiver<bool>>,
    pub to_core: mpsc::Sender<Input>,
}

pub(super) struct Worker {
    address: Address,
    context: Context,
    /// `None` if the address cannot or need not be assigned to this host.
    interface: Option<Interface>,
    socket: Option<ArpSocket>,
    /// Open from the first renewal until the release.
    netlink: Option<rtnetlink::Handle>,
    has_rules: bool,
    hooks: JoinSet<Result<(), String>>,
}

impl Worker {
    pub(super) fn new(address: Address, context: Context) -> Self {
        Self {
            address,
            context,
            interface: None,
            socket: None,
            netlink: None,
            has_rules: false,
            hooks: JoinSet::new(),
        }
    }

    pub(super) async fn run(mut self, mut actions: mpsc::Receiver<AddressAction>) {
        let mut report_at = Instant::now();
        loop {
            let event = tokio::select! {
                action = actions.recv() => match action {
                    Some(action) => self.execute(action).await.unwrap_or_else(|error| Some(AddressEvent::Failed(error))),
                    None => return,
                },
                received = receive(self.socket.as_ref()) => match received {
                    Ok(event) if Instant::now() >= report_at => {
                        report_at = Instant::now() + MIN_REPORT_INTERVAL;
                        Some(event)
                    }
                    // The socket fails once when its interface goes down, which the next inspection reports.
                    _ => None,
                },
                Some(ended) = self.hooks.join_next() => {
                    let result = ended.unwrap_or_else(|error| Err(error.to_string()));
                    if let Err(error) = &result {
                        warn!(address = %self.address, "address hook failed: {error}");
                    }
                    Some(AddressEvent::HookEnded(result))
                }
            };
            if let Some(event) = event {
                // This fails only if the driver is gone, which also ends the actions.
                let _ = self
                    .context
                    .to_core
                    .send(Input::Address { address: self.address.clone(), event })
                    .await;
            }
        }
    }

    async fn execute(&mut self, action: AddressAction) -> Result<Option<AddressEvent>, String> {
        match action {
            AddressAction::Inspect => return self.inspect().await,
            AddressAction::Probe => {
                let Some(socket) = &self.socket else { return Ok(None) };
                return socket
                    .probe()
                    .await
                    .map(Some)
                    .map_err(|error| format!("cannot send an ARP probe: {error}"));
            }
            AddressAction::Renew => {
                self.renew()
                    .await
                    .map_err(|error| format!("cannot assign the address: {error}"))?;
            }
            AddressAction::Release | AddressAction::Forget => self.release().await,
            AddressAction::CallHook(arguments) => {
                let mut command =
                    hook::command(self.context.hook.as_deref().ok_or("it has no hook")?);
                debug!(?arguments, "calling the address hook");
                command.args(arguments);
                self.hooks.spawn(hook::run(
                    "address hook",
                    command,
                    Duration::from_millis(HOOK_TIMEOUT.0),
                ));
            }
        }
        Ok(None)
    }

    async fn inspect(&mut self) -> Result<Option<AddressEvent>, String> {
        // A standby would otherwise notice only during a failover.
        if let (Some(hook), Address::Provider(_) | Address::Dns(_)) =
            (&self.context.hook, &self.address)
        {
            access(hook.as_path(), AccessFlags::X_OK)
                .map_err(|error| format!("cannot execute {}: {}", hook.display(), error.desc()))?;
        }
        // The listing waits for a kernel lock, which is busy while containers start.
        let interfaces = match tokio::task::spawn_blocking(Interfaces::list).await {
            Ok(Ok(interfaces)) => interfaces,
            // One failed listing is no reason to give the address up.
            _ if self.interface.is_some() => return Ok(None),
            _ => return Err("cannot list the network interfaces".to_owned()),
        };
        let found = match &self.address {
            Address::Arp(ip) => interfaces.for_arp(*ip).map(Some),
            _ if self.context.hook.is_none() => Err("it has no --address-hook".to_owned()),
            Address::Provider(ip) if !interfaces.has_address(*ip) => Ok(interfaces.named("lo")),
            Address::Provider(_) | Address::Dns(_) => Ok(None),
        };
        let interface = found.clone().ok().flatten();
        if interface != self.interface {
            self.release().await;
            (self.interface, self.socket) = (interface, None);
        }
        if let (Address::Arp(ip), Some(interface), None) =
            (&self.address, &self.interface, &self.socket)
        {
            let socket = ArpSocket::open(&interface.link, *ip).map_err(|error| {
                format!("cannot open a packet socket, which needs CAP_NET_RAW: {error}")
            })?;
            self.socket = Some(socket);
        }
        self.check_rules();
        let inspection = Inspection {
            mac: self.socket.as_ref().map(ArpSocket::mac),
            has_rules: self.has_rules,
            is_isolated: self.context.is_isolated.as_ref().is_some_and(|verdict| *verdict.borrow()),
        };
        Ok(Some(AddressEvent::Inspected(found.and(Ok(inspection)))))
    }

    /// A host that needed no rules stays ready while it loads its first, or the first published port would move the address.
    fn check_rules(&mut self) {
        let config = Arc::clone(&self.context.configs.borrow());
        let needs_none = config.is_synced && !config.needs_rules();
        self.has_rules =
            self.context.status.borrow().has_rules.unwrap_or(self.has_rules || needs_none);
    }

    async fn renew(&mut self) -> io::Result<()> {
        let (Some(interface), Some(ip)) = (&self.interface, self.address.ip()) else {
            return Ok(());
        };
        let netlink = match self.netlink.clone() {
            Some(netlink) => netlink,
            None => {
                info!(address = %ip, interface = %interface.name, "taking a floating address");
                let (connection, netlink, _) = rtnetlink::new_connection()?;
                tokio::spawn(connection);
                self.netlink.insert(netlink).clone()
            }
        };
        interface.assign(&netlink, ip).await.map_err(io::Error::other)?;
        // A full transmit queue is no reason to give the address up. The next renewal announces it again.
        if let Some(Err(error)) = self.socket.as_ref().map(ArpSocket::announce) {
            warn!(address = %ip, %error, "cannot announce a floating address");
        }
        Ok(())
    }

    async fn release(&mut self) {
        if let (Some(netlink), Some(interface), Some(ip)) =
            (self.netlink.take(), &self.interface, self.address.ip())
        {
            info!(address = %ip, interface = %interface.name, "releasing a floating address");
            if let Err(error) = interface.remove(&netlink, ip).await {
                debug!(address = %ip, %error, "the address has expired already, or is left to expire");
            }
        }
    }
}

async fn receive(socket: Option<&ArpSocket>) -> io::Result<AddressEvent> {
    match socket {
        Some(socket) => socket.receive().await,
        None => std::future::pending().await,
    }
}
