//! Checks that visitors can reach the HTTP ingress and the published ports, as far as this host can tell.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};

use shoal_api::v1::Check;
use shoal_model::io::network::devices::IPV6_PROXY_PORT;
use shoal_network::{FirewallKind, HostFirewall};
use shoal_settings::Settings;

pub(super) fn addresses(settings: &Settings) -> Vec<SocketAddr> {
    Vec::from_iter([settings.http.plain, settings.http.secure].into_iter().flatten())
}

/// A missing rule is only a warning, because a broader one may admit the visitors or their load balancer.
pub(super) fn check_firewall(firewall: &HostFirewall, addresses: &[SocketAddr]) -> Option<Check> {
    let public = addresses.iter().filter(|address| !address.ip().is_loopback());
    let ports = Vec::from_iter(public.map(SocketAddr::port));
    if ports.is_empty() {
        return None;
    }
    let mut missing = Vec::new();
    for port in ports.into_iter().filter(|port| !firewall.has_rule_for("tcp", *port)) {
        missing.extend(firewall.kind.map(|kind| opening_rule(kind, port)));
    }
    if missing.is_empty() {
        let text = "this host's firewall admits its ports. A firewall of your provider must admit them too";
        return Some(Check::ok("ingress", text));
    }
    if firewall.kind == Some(FirewallKind::Firewalld) {
        missing.push("firewall-cmd --reload".to_owned());
    }
    let text = format!(
        "the firewall blocks visitors and Let's Encrypt, unless broader rules admit them. Add: {}",
        missing.join("; ")
    );
    Some(Check::warning("ingress", text))
}

/// For a host that proxies the IPv6 clients of published ports. firewalld admits redirected connections by itself, and the
/// rules of plain iptables say nothing about IPv6.
pub(super) fn check_ipv6_proxy(firewall: &HostFirewall) -> Option<Check> {
    let kind =
        firewall.kind.filter(|kind| matches!(kind, FirewallKind::Ufw | FirewallKind::Nftables))?;
    if firewall.has_rule_for("tcp", IPV6_PROXY_PORT) {
        return None;
    }
    let text = format!(
        "the firewall blocks the IPv6 clients of published ports, unless broader rules admit them. To open all of these ports, add: {}",
        opening_rule(kind, IPV6_PROXY_PORT)
    );
    Some(Check::warning("firewall", text))
}

fn opening_rule(kind: FirewallKind, port: u16) -> String {
    match kind {
        FirewallKind::Ufw => format!("ufw allow {port}/tcp"),
        FirewallKind::Firewalld => format!("firewall-cmd --permanent --add-port {port}/tcp"),
        FirewallKind::Iptables => format!("iptables -I INPUT -p tcp --dport {port} -j ACCEPT"),
        FirewallKind::Nftables => format!("tcp dport {port} accept"),
    }
}

/// For a host on which no node is running.
pub(super) fn check_free(address: SocketAddr) -> Option<Check> {
    let is_taken =
        TcpListener::bind(address).is_err_and(|error| error.kind() == ErrorKind::AddrInUse);
    let text = format!(
        "another program listens at {address}: stop it, or change the settings `http` and `https`. `ss -ltnp` names it"
    );
    is_taken.then(|| Check::failed("ingress", text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_without_a_rule_is_named_although_a_container_has_the_same() {
        let rules = "-A ufw-user-input -p tcp -m tcp --dport 443 -j ACCEPT\n\
                     -A DOCKER -d 172.17.0.2/32 ! -i docker0 -o docker0 -p tcp -m tcp --dport 80 -j ACCEPT";
        let check = |kind, ip: [u8; 4]| {
            let firewall = HostFirewall { kind, drops_forwarded: true, rules: rules.into() };
            check_firewall(&firewall, &[80, 443].map(|port| SocketAddr::from((ip, port))))
        };
        let blocked = check(Some(FirewallKind::Ufw), [0; 4]).unwrap();
        assert_eq!(blocked.result, Check::WARNING);
        assert!(blocked.text.ends_with("Add: ufw allow 80/tcp"), "{}", blocked.text);
        assert_eq!(check(None, [0; 4]).unwrap().result, Check::OK);
        assert!(check(Some(FirewallKind::Ufw), [127, 0, 0, 1]).is_none());
    }

    #[test]
    fn the_port_for_ipv6_clients_is_named_if_the_firewall_needs_a_rule() {
        let check = |kind, rules: &str| {
            check_ipv6_proxy(&HostFirewall { kind, drops_forwarded: true, rules: rules.into() })
        };
        let ufw = Some(FirewallKind::Ufw);
        assert!(check(ufw, "").unwrap().text.ends_with("ufw allow 4794/tcp"));
        assert!(check(ufw, "-A ufw-user-input -p tcp -m tcp --dport 4794 -j ACCEPT").is_none());
        assert!(check(Some(FirewallKind::Firewalld), "").is_none() && check(None, "").is_none());
    }

    #[test]
    fn a_port_that_another_server_has_fails() {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        assert_eq!(check_free(server.local_addr().unwrap()).unwrap().result, Check::FAILED);
        assert!(check_free(SocketAddr::from(([127, 0, 0, 1], 0))).is_none());
    }
}
