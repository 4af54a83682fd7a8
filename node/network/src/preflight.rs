//! Startup checks for missing privileges, kernel features and tools. Each is probed directly, so that the cause of a
//! later failure is known.

use std::path::Path;

use procfs::FromRead;
use procfs::process::Status;
use shoal_model::io::network::devices::TUNNEL_PORT;
use tokio::sync::Mutex;

use super::links::Kernel;
use super::tool::run;

/// The sysctl that passes bridged packets through the IP packet rules.
const BRIDGE_NF_SYSCTL: &str = "/proc/sys/net/bridge/bridge-nf-call-iptables";
/// The bit of `CAP_NET_ADMIN` in a capability set.
const NET_ADMIN: u32 = 12;

/// Returns whether bridge netfilter is available, loading the module if necessary.
pub(super) async fn has_bridge_netfilter() -> bool {
    if !Path::new(BRIDGE_NF_SYSCTL).exists() {
        // This fails if the feature is built in or unsupported.
        let _ = run("modprobe", &["br_netfilter"], None).await;
    }
    Path::new(BRIDGE_NF_SYSCTL).exists()
}

/// Returns one message for each privilege, kernel feature or tool that overlay networks need and this host lacks.
pub async fn missing_prerequisites() -> Vec<String> {
    has_bridge_netfilter().await;
    match Kernel::open() {
        Ok(kernel) => missing(&kernel, TUNNEL_PORT, None).await.general,
        Err(error) => vec![error.to_string()],
    }
}

/// One warning for each missing prerequisite.
#[derive(Debug)]
pub(super) struct Missing {
    general: Vec<String>,
    wireguard: Option<String>,
}

impl Missing {
    /// WireGuard matters only while this host is on an encrypted network.
    pub(super) fn warnings(&self, encrypts: bool) -> impl Iterator<Item = &String> {
        self.general.iter().chain(if encrypts { self.wireguard.as_ref() } else { None })
    }
}

pub(super) async fn missing(kernel: &Kernel, port: u16, no_wireguard: Option<&String>) -> Missing {
    // The device that probes for VXLAN has a fixed name.
    static PROBING: Mutex<()> = Mutex::const_new(());
    let _probing = PROBING.lock().await;
    let mut missing = Vec::new();
    if !has_net_admin() {
        missing.push(
            "shoal may not change this host's network (it is not root and lacks CAP_NET_ADMIN): overlay networks \
             and published service ports are unavailable on this host. Everything else works"
                .to_owned(),
        );
        return Missing { general: missing, wireguard: None };
    }
    if let Err(error) = kernel.probe_vxlan(port).await {
        missing.push(format!(
            "cannot create a VXLAN device ({error}): overlay networks connect only containers on this \
             host. Load the module 'vxlan'"
        ));
    }
    if let Err(error) = run("nft", &["--version"], None).await {
        missing.push(format!(
            "cannot create packet rules ({error}): service virtual IPs and published ports do not work \
             here; containers reach each other by their own addresses and by tasks.NAME. Install the package \
             'nftables'"
        ));
    }
    if let Err(error) = run("iptables", &["--version"], None).await {
        missing.push(format!(
            "cannot open published ports in the engine's firewall ({error}): they are reachable from this host \
             only. Install the package 'iptables'"
        ));
    }
    if !Path::new(BRIDGE_NF_SYSCTL).exists() {
        missing.push(
            "this kernel does not filter bridged packets (br_netfilter): replicas see this host's address \
             instead of the client's on connections to a virtual IP, and services on the ingress \
             network can reach all of each other's ports. Load the module 'br_netfilter'"
                .to_owned(),
        );
    }
    let wireguard = no_wireguard.map(|reason| {
        format!(
            "this kernel has no WireGuard ({reason}): shoal forwards the traffic of encrypted networks itself, which uses \
             more CPU and stops while shoal is down. Load the module 'wireguard'"
        )
    });
    Missing { general: missing, wireguard }
}

fn has_net_admin() -> bool {
    // If the capabilities cannot be read, assume success and let the operations fail.
    let Ok(status) = Status::from_file("/proc/thread-self/status") else { return true };
    status.capeff & (1 << NET_ADMIN) != 0
}
