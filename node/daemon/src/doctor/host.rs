//! Checks a host's prerequisites: kernel, engine, firewall, disks and clock. None of this needs a running node.

use std::path::{Path, PathBuf};
use std::time::Duration;

use membership::time::ClockState;
use nix::sys::statvfs::statvfs;
use nix::unistd::{AccessFlags, access};
use shoal_api::v1::Check;
use shoal_engine::DockerClient;
use shoal_engine::features::EngineFeatures;
use shoal_model::io::network::devices::{TUNNEL_PORT, WIREGUARD_PORT};
use shoal_model::units::format_size;
use shoal_network::{FirewallKind, HostFirewall};
use shoal_settings::{RuntimeKind, Settings};
use shoal_system::mounts::require_mounted;
use shoal_system::task::spawn_blocking;

use super::{confinement, ingress};
use crate::host_report::low_disk;
use crate::{clock_state, engine_directories};

const DISK_TIMEOUT: Duration = Duration::from_secs(3);
const OLDEST_ENGINE: u32 = 20;

/// `is_reachable` is set if overlay packets from another host have just passed the firewall, and `proxies_ipv6` if a published
/// port accepts IPv6 clients.
pub(super) async fn check(
    settings: &Settings,
    is_reachable: bool,
    proxies_ipv6: bool,
) -> Vec<Check> {
    let mut checks = Vec::new();
    if settings.runtime == RuntimeKind::Docker {
        checks.extend(check_kernel().await);
        let engine = DockerClient::new(&settings.docker).features().await;
        checks.push(match &engine {
            Ok(engine) => check_engine(engine),
            Err(error) => Check::failed(
                "engine",
                format!(
                    "{error}. Start it, or set --docker if its socket is not {}",
                    settings.docker.display()
                ),
            ),
        });
        let (has_engine, engine) = (engine.is_ok(), engine.unwrap_or_default());
        checks.extend(confinement::check(&engine, shoal_runtime::probe_selinux_label));
        match HostFirewall::read().await {
            Ok(firewall) => {
                if has_engine && let Some(text) = Box::pin(firewall.find_engine_conflict()).await {
                    checks.push(Check::failed("firewall", text));
                }
                checks.push(check_firewall(
                    &firewall,
                    &engine,
                    settings.listen.port(),
                    is_reachable,
                ));
                checks.extend(ingress::check_firewall(&firewall, &ingress::addresses(settings)));
                if proxies_ipv6 {
                    checks.extend(ingress::check_ipv6_proxy(&firewall));
                }
            }
            Err(error) => {
                checks.push(Check::warning("firewall", format!("cannot read its rules: {error}")))
            }
        }
        // A node in a container does not see the engine's directories.
        for directory in
            engine_directories::find(&engine).await.into_iter().filter(|path| path.exists())
        {
            checks.push(check_disk(directory).await);
        }
    }
    checks.extend([check_disk(settings.data_dir.clone()).await, check_clock()]);
    checks
}

async fn check_kernel() -> Vec<Check> {
    let missing = shoal_network::missing_prerequisites().await;
    let mut checks = Vec::from_iter(missing.into_iter().map(|text| Check::failed("kernel", text)));
    if !shoal_volume_sync::has_freezer() {
        let text = "cannot freeze containers, which replicated volumes need: run shoal as root, with /sys/fs/cgroup writable";
        checks.push(Check::warning("kernel", text));
    }
    if !["/dev/net/tun", "/proc/sys/net/ipv6"].iter().all(|path| Path::new(path).exists()) {
        let text = "networks that are encrypted or cross NAT need /dev/net/tun and IPv6: load the module 'tun', and boot without ipv6.disable=1";
        checks.push(Check::warning("kernel", text));
    }
    if checks.is_empty() {
        checks.push(Check::ok(
            "kernel",
            "VXLAN, bridge filtering, TUN and the cgroup freezer are available",
        ));
    }
    checks
}

fn check_engine(engine: &EngineFeatures) -> Check {
    let version = &engine.version;
    let major = version.split('.').next().and_then(|number| number.parse::<u32>().ok());
    if let Some(reason) = engine.refusal {
        return Check::failed("engine", reason);
    }
    if major.is_some_and(|major| major < OLDEST_ENGINE) {
        return Check::failed(
            "engine",
            format!("version {version} is not supported: install Docker 20.10 or later"),
        );
    }
    if engine.is_rootless {
        return Check::failed(
            "engine",
            "it is rootless, so overlay networks cannot reach its containers: use an engine that runs as root",
        );
    }
    let cgroup = if engine.has_cgroup_v2 { 2 } else { 1 };
    let store = if engine.has_containerd_store { "containerd" } else { "classic" };
    let firewall = if engine.has_nftables { "nftables" } else { "iptables" };
    let live_restore = if engine.has_live_restore { ", live-restore" } else { "" };
    Check::ok(
        "engine",
        format!(
            "Docker {version}, cgroup v{cgroup}, {store} image store, {firewall}{live_restore}"
        ),
    )
}

fn check_firewall(
    firewall: &HostFirewall,
    engine: &EngineFeatures,
    port: u16,
    is_reachable: bool,
) -> Check {
    if engine.has_nftables && firewall.drops_forwarded {
        return Check::warning(
            "firewall",
            "the engine uses nftables, so the DROP policy of iptables' FORWARD chain applies to containers. Unless your own \
             rules accept their traffic, run `iptables -P FORWARD ACCEPT` or `ufw default allow routed`",
        );
    }
    let (name, template) = match firewall.kind {
        None => return Check::ok("firewall", "incoming packets are accepted by default"),
        Some(FirewallKind::Ufw) => {
            ("ufw", "ufw allow from MEMBERS to any port PORT proto PROTOCOL")
        }
        Some(FirewallKind::Firewalld) => {
            ("firewalld", "firewall-cmd --permanent --add-port PORT/PROTOCOL")
        }
        Some(FirewallKind::Iptables) => {
            ("iptables", "iptables -I INPUT -s MEMBERS -p PROTOCOL --dport PORT -j ACCEPT")
        }
        Some(FirewallKind::Nftables) => ("nftables", "ip saddr MEMBERS PROTOCOL dport PORT accept"),
    };
    let ports = [("udp", port), ("tcp", port), ("udp", TUNNEL_PORT), ("udp", WIREGUARD_PORT)];
    let missing: Vec<String> = ports
        .iter()
        .filter(|(protocol, port)| !firewall.has_rule_for(protocol, *port))
        .map(|(protocol, port)| {
            template.replace("PROTOCOL", protocol).replace("PORT", &port.to_string())
        })
        .collect();
    if missing.is_empty() {
        Check::ok("firewall", format!("{name} is active, and has rules for the cluster's ports"))
    } else if is_reachable && missing.len() == ports.len() {
        Check::ok(
            "firewall",
            format!("{name} is active, and admits members without rules for single ports"),
        )
    } else {
        Check::warning(
            "firewall",
            format!(
                "{name} is active. Unless broader rules admit the members, add: {}",
                missing.join("; ")
            ),
        )
    }
}

async fn check_disk(directory: PathBuf) -> Check {
    let name = directory.display().to_string();
    if let Err(error) = require_mounted(vec![directory.clone()]).await {
        return Check::failed("disk", format!("cannot use {name}: {error}"));
    }
    let reading = spawn_blocking(move || {
        // The data directory does not exist before the first start.
        let existing = directory.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
        access(existing, AccessFlags::W_OK)?;
        statvfs(existing).map(|disk| {
            (disk.blocks_available().saturating_mul(disk.fragment_size()), low_disk(existing))
        })
    });
    match tokio::time::timeout(DISK_TIMEOUT, reading).await {
        Ok(Ok(Ok((free, None)))) => {
            Check::ok("disk", format!("{name} has {} free", format_size(free)))
        }
        Ok(Ok(Ok((_, Some(shortage))))) => {
            Check::failed("disk", format!("{shortage}: delete files or enlarge it"))
        }
        Ok(Ok(Err(error))) => Check::failed(
            "disk",
            format!(
                "{name} is not writable ({error}): run shoal as root, on a writable file system"
            ),
        ),
        _ => Check::failed(
            "disk",
            format!("the disk of {name} does not respond: check the kernel's log"),
        ),
    }
}

fn check_clock() -> Check {
    match clock_state::read() {
        ClockState::Settling | ClockState::Unsynchronised => Check::warning(
            "clock",
            "the kernel does not report it as synchronised: enable NTP, for example with `timedatectl set-ntp true`",
        ),
        ClockState::Synchronised => Check::ok("clock", "synchronised"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_firewall_check_names_only_what_is_missing() {
        let rules = "-p udp -m multiport --dports 7946,4792,47900 -j ACCEPT\n-p tcp --dport 7946 -j ACCEPT\n\
                     -p tcp --dport 4790 -j ACCEPT\n-p udp --dport 4790 -j DROP";
        let ufw = HostFirewall {
            kind: Some(FirewallKind::Ufw),
            drops_forwarded: true,
            rules: rules.into(),
        };
        let text = check_firewall(&ufw, &EngineFeatures::default(), 7946, true).text;
        assert!(text.ends_with("add: ufw allow from MEMBERS to any port 4790 proto udp"), "{text}");
        let nftables = EngineFeatures { has_nftables: true, ..EngineFeatures::default() };
        assert!(check_firewall(&ufw, &nftables, 7946, true).text.contains("-P FORWARD ACCEPT"));
    }
}
