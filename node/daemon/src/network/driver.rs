//! The loop that keeps the kernel as the picture of the networks says.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use gossip::GossipHandle;
use membership::id::{NetworkId, NodeId};
use node::io::network::devices::USUAL_MTU;
use node::io::network::picture::Picture;
use node::network::kernel::repair::{Found, repair};
use node::network::kernel::wanted::{Host, Wanted};
use node::network::kernel::wireguard::Way;
use rtnetlink::{MulticastGroup, new_multicast_connection};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::encrypted::Encrypted;
use super::links::Kernel;
use super::round::Driver;
use super::tables::Tables;
use super::wireguard::{Control, Identity};
use super::{DriveError, firewall, powers, proxied};

/// How often everything is compared, if nothing tells of a change.
const LOOK: Duration = Duration::from_secs(5);
/// Devices come and go several at a time; one look for all of them.
const SETTLE: Duration = Duration::from_millis(30);
/// Whoever has bound this name in a network namespace has its networks. It is gone with the process.
const TURN: &str = "shoal-networks";

/// Where a driver works.
#[derive(Clone, Debug)]
pub struct Place {
    /// Where the other hosts send packets of the networks to: an address of this host.
    pub address: IpAddr,
    /// The UDP port of all hosts' tunnels.
    pub port: u16,
    /// The engine's Unix socket.
    pub engine: PathBuf,
    pub me: NodeId,
    /// What carries the packets of encrypted networks to the other hosts; none: they do not leave this one.
    pub gossip: Option<GossipHandle>,
    /// What the other hosts were told of this kernel's WireGuard; or why it has none.
    pub wireguard: Result<Identity, String>,
}

/// What a driver says of its host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Said {
    /// What cannot be had here, one sentence each.
    pub complaints: Vec<String>,
    /// How the packets of the networks that are here travel.
    pub ways: BTreeMap<NetworkId, Way>,
    /// How many connections were led to each service's replicas, by the service's id.
    pub connections: BTreeMap<String, u64>,
}

impl Said {
    fn complaint(text: String) -> Self {
        Self { complaints: vec![text], ..Self::default() }
    }
}

/// Keeps this host's kernel as the latest picture says, until `stop`. Does
/// nothing before there is one, and leaves everything as it is at the end.
pub async fn drive(
    place: Place,
    mut pictures: watch::Receiver<Arc<Picture>>,
    said: watch::Sender<Said>,
    stop: CancellationToken,
) {
    let Some(_turn) = stop.run_until_cancelled(turn(&said)).await else { return };
    let (mut kernel, mut changes) = match open() {
        Ok(opened) => opened,
        Err(error) => {
            let text = format!("{error}: containers on this host are on no overlay network");
            warn!("{text}");
            said.send_replace(Said::complaint(text));
            return;
        }
    };
    let wireguard = match place.wireguard {
        Ok(identity) => {
            let told = identity.told;
            Control::open(identity).await.map(|control| (control, told)).map_err(|e| e.to_string())
        }
        Err(why) => Err(why),
    };
    let host = Host {
        address: place.address,
        way_mtu: USUAL_MTU,
        port: place.port,
        sees_bridged: powers::sees_bridged().await,
        me: place.me,
        encrypts: place.gossip.is_some(),
        wireguard: wireguard.as_ref().ok().map(|(_, told)| *told),
        listening: Vec::new(),
    };
    let missing = powers::missing(&kernel, &host, wireguard.as_ref().err()).await;
    kernel.wireguard = wireguard.ok().map(|(control, _)| control);
    let complaints: Vec<String> =
        missing.iter().filter(|text| powers::matters(text, false)).cloned().collect();
    complaints.iter().for_each(|text| warn!("{text}"));
    said.send_replace(Said { complaints, ..Said::default() });
    let (failing, closed) = watch::channel(Vec::new());
    let mut passing_on = JoinSet::new();
    passing_on.spawn(proxied::serve(pictures.clone(), failing));
    let gossip = place.gossip.clone();
    let encrypted = place.gossip.map(|gossip| Encrypted::new(place.me, gossip, pictures.clone()));
    let mut driver = Driver::new(place.engine, host, kernel, gossip, encrypted, missing);
    let mut look = interval(LOOK);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    // An empty picture that nobody has sent says nothing of what should be taken away.
    let mut heard = !pictures.borrow().networks.is_empty();
    loop {
        let mut all = tokio::select! {
            () = stop.cancelled() => return,
            changed = pictures.changed() => {
                if changed.is_err() {
                    return;
                }
                heard = true;
                true
            }
            _ = look.tick() => true,
            Some(_) = changes.next() => {
                sleep(SETTLE).await;
                while changes.next().now_or_never().flatten().is_some() {}
                false
            }
        };
        let (picture, new) = latest(&mut pictures);
        heard |= new;
        // A picture that came while devices were looked at has other packet rules, too.
        all |= new;
        if heard {
            driver.round(&picture, all).await;
            said.send_if_modified(|said| {
                let mut new = driver.said(&picture);
                new.complaints.extend(closed.borrow().iter().cloned());
                let changed = *said != new;
                *said = new;
                changed
            });
        }
    }
}

/// The latest picture, and whether it was not looked at before: found out in one step. Between two, a picture could come
/// that is then taken for an old one, and nothing would be done for it until the next.
fn latest(pictures: &mut watch::Receiver<Arc<Picture>>) -> (Arc<Picture>, bool) {
    let picture = pictures.borrow_and_update();
    (Arc::clone(&picture), picture.has_changed())
}

/// Takes away everything that shoal made on this host.
///
/// # Errors
/// [`DriveError`]: the first failure; the rest was tried.
pub async fn clear() -> Result<(), DriveError> {
    let mut kernel = Kernel::open()?;
    let scan = kernel.scan().await?;
    let found = Found { links: scan.links.clone(), ..Found::default() };
    let mut first = Ok(());
    for step in repair(&Wanted::default(), &found) {
        first = first.and(kernel.carry_out(&step, &scan).await);
    }
    let tables = Tables::default().ensure(None).await.map(drop);
    first.and(tables).and(firewall::ensure(&BTreeSet::new()).await.map(drop))
}

/// News of devices; what they say does not matter, for everything is looked at again.
type Changes = BoxStream<'static, ()>;

fn open() -> Result<(Kernel, Changes), DriveError> {
    let kernel = Kernel::open()?;
    let (connection, _, changes) =
        new_multicast_connection(&[MulticastGroup::Link]).map_err(DriveError::Netlink)?;
    tokio::spawn(connection);
    Ok((kernel, changes.map(drop).boxed()))
}

/// Waits until no other process drives the networks of this host.
async fn turn(said: &watch::Sender<Said>) -> Option<UnixDatagram> {
    let mut told = false;
    loop {
        let bound =
            SocketAddr::from_abstract_name(TURN).and_then(|name| UnixDatagram::bind_addr(&name));
        match bound {
            Ok(socket) => return Some(socket),
            Err(error) => {
                if !told {
                    let text = format!(
                        "another shoal on this host has its networks ({error}): containers of this node are on no \
                         overlay network until that one ends"
                    );
                    info!("{text}");
                    said.send_replace(Said::complaint(text));
                    told = true;
                }
                sleep(LOOK).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    // Looked at in two steps, every fifth was.
    #[test]
    fn no_picture_is_taken_for_an_old_one() {
        for _ in 0..200 {
            let (sender, mut pictures) = watch::channel(Arc::<Picture>::default());
            let sending = std::thread::spawn(move || {
                sender.send_replace(Arc::default());
                sender
            });
            let mut new = 0;
            while !sending.is_finished() {
                new += usize::from(latest(&mut pictures).1);
            }
            new += usize::from(latest(&mut pictures).1);
            assert_eq!(new, 1);
        }
    }
}
