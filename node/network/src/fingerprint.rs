//! Reads this host's [`Fingerprint`] from the kernel, without sending any packets.
//!
//! Nothing on the disk takes part, because a clone has the same disk. Neither does the boot id: a host that reboots must
//! count at once, also when the majority depends on it.
//!
//! The fingerprint consists of hashes of the machine's UUID, the MAC address of the advertised interface and, for a
//! private address, the MAC address of that interface's IPv4 default gateway. It applies once any member has been
//! behind NAT. A new public address, a relay or a reboot does not change it. If the router is down when shoal starts,
//! the host's grants count again once the router responds; after ten minutes, the host is treated like one with a new
//! router.

use std::fs::read_to_string;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use membership::member::Fingerprint;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use shoal_model::io::network::encryption::is_private;
use shoal_settings::ip_of;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

const FIRST_RETRY: Duration = Duration::from_millis(250);
const MAX_RETRY: Duration = Duration::from_secs(10);
const UNRESOLVED: &str = "00:00:00:00:00:00";

/// Returns the fingerprint of the host that advertises `address`. It changes at most once, when the kernel has resolved
/// the router's address. A router that is replaced later does not make a running process a clone.
pub fn watch_fingerprint(address: IpAddr) -> watch::Receiver<Fingerprint> {
    let entries: Vec<InterfaceAddress> = getifaddrs().into_iter().flatten().collect();
    let own = entries.iter().find(|entry| entry.address.and_then(ip_of) == Some(address));
    let device = own.map(|entry| entry.interface_name.clone()).unwrap_or_default();
    let mut of_device = entries.iter().filter(|entry| entry.interface_name == device);
    let mac = of_device.find_map(|entry| entry.address?.as_link_addr()?.addr()).unwrap_or_default();
    // Many small boards have no UUID.
    let uuid = read_to_string("/sys/class/dmi/id/product_uuid").unwrap_or_default();
    let hardware = hash(&[uuid.trim().to_ascii_lowercase().as_bytes(), &mac].concat());
    // A public address exists at only one site.
    let needs_router = is_private(address) && !address.is_loopback();
    let router = if needs_router { read_router(&device) } else { None };
    let (sender, receiver) = watch::channel(Fingerprint { hardware, router });
    if needs_router && router.is_none() {
        tokio::spawn(wait_for_router(device, sender));
    }
    receiver
}

async fn wait_for_router(device: String, sender: watch::Sender<Fingerprint>) {
    let mut delay = FIRST_RETRY;
    while !sender.is_closed() {
        tokio::time::sleep(delay).await;
        delay = MAX_RETRY.min(delay * 2);
        let device = device.clone();
        if let Ok(Some(router)) = spawn_blocking(move || read_router(&device)).await {
            return sender.send_modify(|fingerprint| fingerprint.router = Some(router));
        }
    }
}

/// procfs would lose the long hardware addresses of InfiniBand, and one entry that it cannot parse fails the whole table.
fn read_router(device: &str) -> Option<u64> {
    let gateway = find_gateway(&read_to_string("/proc/net/route").ok()?, device)?;
    let neighbours = read_to_string("/proc/net/arp").ok()?;
    find_mac(&neighbours, device, gateway).map(|mac| hash(mac.as_bytes()))
}

/// Finds the gateway of the device's first default route. The kernel prints addresses as numbers in native byte order.
fn find_gateway(routes: &str, device: &str) -> Option<Ipv4Addr> {
    routes.lines().find_map(|line| match Vec::from_iter(line.split_whitespace())[..] {
        [name, "00000000", gateway, ..] if name == device => {
            Some(u32::from_str_radix(gateway, 16).ok()?.to_ne_bytes().into())
        }
        _ => None,
    })
}

fn find_mac<'a>(neighbours: &'a str, device: &str, address: Ipv4Addr) -> Option<&'a str> {
    neighbours.lines().find_map(|line| match Vec::from_iter(line.split_whitespace())[..] {
        [ip, _, _, mac, _, name]
            if name == device && ip.parse() == Ok(address) && mac != UNRESOLVED =>
        {
            Some(mac)
        }
        _ => None,
    })
}

/// The result is stored in admission records, so this function must not change.
fn hash(bytes: &[u8]) -> u64 {
    digest(&SHA256, bytes).as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn router_is_the_resolved_default_gateway_of_the_device() {
        let routes = "wlan0\t00000000\t0100000A\t0003\neth0\t0001A8C0\t00000000\t0001\neth0\t00000000\t0101A8C0\t0003\n";
        let gateway = Ipv4Addr::new(192, 168, 1, 1);
        assert_eq!(find_gateway(routes, "eth0"), Some(gateway));
        assert_eq!(find_gateway(routes, "eth1"), None);
        let neighbours = "192.168.1.1 0x1 0x0 00:00:00:00:00:00 * eth1\n192.168.1.1 0x1 0x2 02:00:00:00:00:07 * eth0\n";
        assert_eq!(find_mac(neighbours, "eth0", gateway), Some("02:00:00:00:00:07"));
        assert_eq!(find_mac(neighbours, "eth1", gateway), None);
    }

    #[test]
    fn hash_is_stable() {
        assert_eq!(hash(b"abc"), 0xba78_16bf_8f01_cfea);
    }
}
