//! The choice of the advertised address on hosts with given addresses and routes.

use super::*;
use crate::interfaces::tests::host;
use crate::{DEFAULT_LISTEN, Source};

/// A public and a private network, as at most providers.
const CLOUD: [&str; 5] = [
    "eth0 203.0.113.5/24",
    "eth0 2001:db8::5/64",
    "eth1 10.0.0.5/16",
    "eth1 fd00::5/64",
    "docker0 172.17.0.1/16",
];

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn resolve_on(
    advertise: Option<&str>,
    listen: Option<&str>,
    addresses: HostAddresses,
) -> Result<PeerAddresses, SettingsError> {
    let setting = advertise.map(|text| (text.to_owned(), Source::Flag("--advertise".to_owned())));
    let address = listen.unwrap_or(DEFAULT_LISTEN).parse().unwrap();
    resolve(setting, address, listen.is_none(), || addresses)
}

/// Returns the two addresses, or the error message.
fn outcome(advertise: Option<&str>, listen: Option<&str>, addresses: HostAddresses) -> String {
    match resolve_on(advertise, listen, addresses) {
        Ok(found) => format!("{} at {}", found.advertise, found.listen),
        Err(error) => error.to_string(),
    }
}

fn rule(advertise: Option<&str>) -> AddressRule {
    resolve_on(advertise, None, host(&["eth1 10.1.1.1/24"], &[])).unwrap().rule.unwrap()
}

#[test]
fn the_default_is_listen_then_the_route_then_the_only_address() {
    let cloud = || host(&CLOUD, &["203.0.113.5", "2001:db8::5"]);
    assert_eq!(outcome(None, Some("10.0.0.5:7000"), cloud()), "10.0.0.5:7000 at 10.0.0.5:7000");
    assert_eq!(outcome(None, None, cloud()), "203.0.113.5:7946 at 0.0.0.0:7946");
    assert_eq!(outcome(None, None, host(&CLOUD[2..], &[])), "10.0.0.5:7946 at 0.0.0.0:7946");
    let error = outcome(None, None, host(&CLOUD, &[]));
    assert!(error.contains("(203.0.113.5 on eth0, 10.0.0.5 on eth1)"), "{error}");
    assert!(error.contains("--advertise"), "{error}");
    assert!(outcome(None, None, host(&[], &[])).contains("no address but loopback"));
}

#[test]
fn a_host_whose_only_default_route_is_ipv6_listens_on_ipv6() {
    for unrouted in ["docker0 172.17.0.1/16", "virbr0 192.168.122.1/24"] {
        let addresses = host(&["eth0 2001:db8::5/64", unrouted], &["2001:db8::5"]);
        assert_eq!(outcome(None, None, addresses), "[2001:db8::5]:7946 at [::]:7946");
    }
    let only_ipv6 = || host(&["eth0 fd00::5/64"], &[]);
    assert_eq!(outcome(None, None, only_ipv6()), "[fd00::5]:7946 at [::]:7946");
    let error = outcome(None, Some("0.0.0.0:7946"), only_ipv6());
    assert!(error.contains("listen (0.0.0.0) excludes"), "{error}");
}

#[test]
fn a_node_that_uses_ipv4_never_falls_back_to_ipv6() {
    let select =
        |entries: &[&str]| rule(None).select(Some(IpVersion::V4), &host(entries, &["2001:db8::5"]));
    assert_eq!(select(&["eth0 2001:db8::5/64", "eth1 10.0.0.5/16"]), Ok(ip("10.0.0.5")));
    // At boot, DHCP may take longer than the router's announcement.
    let error = select(&["eth0 2001:db8::5/64"]).unwrap_err();
    assert!(error.may_be_temporary() && error.to_string().contains("uses IPv4"), "{error}");
}

#[test]
fn an_interface_or_a_range_selects_an_address_without_a_default_route() {
    for (advertise, listen, expected) in [
        ("eth1", None, "10.0.0.5:7946 at 0.0.0.0:7946"),
        ("eth1", Some("0.0.0.0:7000"), "10.0.0.5:7000 at 0.0.0.0:7000"),
        ("10.0.0.0/8", None, "10.0.0.5:7946 at 0.0.0.0:7946"),
        ("fd00::/8", None, "[fd00::5]:7946 at [::]:7946"),
        ("2001:db8::9", None, "[2001:db8::9]:7946 at [::]:7946"),
        ("198.51.100.9:7000", None, "198.51.100.9:7000 at 0.0.0.0:7946"),
    ] {
        assert_eq!(outcome(Some(advertise), listen, host(&CLOUD, &["203.0.113.5"])), expected);
    }
}

#[test]
fn a_floating_address_is_not_selected() {
    for floating in
        ["eth1:sh 10.0.0.2/32", "eth1 10.0.0.2/32", "eth1 10.0.0.2/16", "eth1:0 10.9.0.2/24"]
    {
        for advertise in ["eth1", "10.0.0.0/8"] {
            let addresses = host(&["eth1 10.0.0.5/16", floating], &[]);
            let found = outcome(Some(advertise), None, addresses);
            assert_eq!(found, "10.0.0.5:7946 at 0.0.0.0:7946", "{floating}");
        }
    }
}

#[test]
fn no_match_and_several_matches_are_errors_that_a_restart_may_cure() {
    // The private address is a /32 at some providers, and must not lose to that of another interface.
    let entries = ["eth0 203.0.113.5/20", "eth0 10.10.0.5/16", "eth1 10.0.0.5/32"];
    for (advertise, listen, expected) in [
        (
            "eth2",
            None,
            "no address yet. Bring the network up, or choose from 203.0.113.5 on eth0, ",
        ),
        ("192.168.0.0/16", None, "no interface that is up has an address in this range"),
        ("eth0", None, "several addresses match (203.0.113.5 on eth0, 10.10.0.5 on eth0)"),
        ("10.0.0.0/8", None, "several addresses match (10.10.0.5 on eth0, 10.0.0.5 on eth1)"),
        ("eth1", Some("203.0.113.5:7946"), "listen (203.0.113.5) excludes"),
    ] {
        let error = resolve_on(Some(advertise), listen, host(&entries, &[])).unwrap_err();
        let text = error.to_string();
        let start = format!("advertise = '{advertise}' (from the flag --advertise): ");
        assert!(text.starts_with(&start) && text.contains(expected), "{text}");
        assert!(error.may_be_temporary(), "{text}");
    }
}

#[test]
fn a_malformed_value_is_a_permanent_error() {
    for advertise in ["", "10.0.0.300", "10.0.0.0/33", "eth1:7946", "eth 1", "host-a.example.org"] {
        let error = resolve_on(Some(advertise), None, host(&CLOUD, &[])).unwrap_err();
        assert!(!error.may_be_temporary(), "{error}");
    }
}

#[test]
fn the_address_changes_only_if_it_is_lost_or_the_first_returns() {
    let (first, second) = (ip("10.1.1.1"), ip("10.2.2.2"));
    let [one, two, three] = ["eth1 10.1.1.1/24", "eth2 10.2.2.2/24", "eth3 10.3.3.3/24"];
    let next = |advertised, entries: &[&str], routed: &[&str]| {
        rule(None).next(first, advertised, &host(entries, routed))
    };
    assert_eq!(next(first, &[one, two], &["10.2.2.2"]), None);
    assert_eq!(next(first, &[two], &["10.2.2.2"]), Some(second));
    assert_eq!(next(second, &[two, three], &["10.3.3.3"]), None);
    assert_eq!(next(second, &[one, two], &["10.2.2.2"]), Some(first));
    // Between two DHCP leases there is no better address, and one of the other IP version is none.
    assert_eq!(next(first, &[], &[]), None);
    assert_eq!(next(first, &[two], &["10.3.3.3"]), None);
    assert_eq!(next(first, &["eth1 2001:db8::5/64"], &["2001:db8::5"]), None);
}

#[test]
fn a_node_follows_only_its_own_interface() {
    let first = ip("10.1.1.1");
    let next =
        |entries: &[&str]| rule(Some("eth1")).next(first, first, &host(entries, &["203.0.113.5"]));
    assert_eq!(next(&["eth0 203.0.113.5/24"]), None);
    assert_eq!(next(&["eth0 203.0.113.5/24", "eth1 10.1.1.2/24"]), Some(ip("10.1.1.2")));
}

#[test]
fn members_to_join_have_a_common_version_only_if_all_are_addresses() {
    let version = |targets: &[&str]| {
        IpVersion::common_to(&Vec::from_iter(targets.iter().map(ToString::to_string)))
    };
    assert_eq!(version(&["[fd00::1]:7946", "[fd00::2]:7946"]), Some(IpVersion::V6));
    assert_eq!(version(&["10.0.0.1:7946"]), Some(IpVersion::V4));
    assert_eq!(version(&["[fd00::1]:7946", "10.0.0.1:7946"]), None);
    assert_eq!(version(&["[fd00::1]:7946", "host-a:7946"]), None);
    assert_eq!(version(&[]), None);
}
