//! Decides which of a member's settings another host gets, and describes those that differ between members. This module does no IO.
//!
//! Files are never copied, because they hold keys and credentials. A setting that cannot work on the host is left out with those
//! that depend on it, so that the result is always a configuration with which the node starts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;

use serde_json::json;
use shoal_model::io::certificates;
use shoal_model::spec::routes::PORTS_LABEL;
use shoal_settings::{DEFAULT_CONFIG, PartialSettings, SettingsFile, SharedSettings};
use shoal_wire::v1::{Member, TLS_API_LABEL};

use super::advertise::{Advertise, is_address};
use super::health;

/// The settings that name a file, each with the prefix of those that need it.
const FILES: [(&str, &str); 3] =
    [("certificates", "certificates"), ("acme_ca", "acme"), ("acme_dns_hook", "acme_dns")];

/// The settings for HTTPS on the standard ports.
pub(super) fn for_letsencrypt(mail: &str) -> SharedSettings {
    let values = [
        ("http", ":80"),
        ("https", ":443"),
        ("acme", "letsencrypt"),
        ("acme_agree", "true"),
        ("acme_mail", mail),
    ];
    values.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

pub(super) fn paths(settings: &SharedSettings) -> impl Iterator<Item = &str> {
    FILES.iter().filter_map(|(key, _)| settings.get(*key).map(String::as_str))
}

/// The change to a host's configuration file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Merge {
    /// `None` if there is nothing to add.
    pub(super) config: Option<String>,
    /// The reason for each setting that the host does not get.
    pub(super) omissions: Vec<String>,
}

/// The settings that the command names, and that therefore replace a host's own.
#[derive(Clone, Debug)]
pub(super) struct Corrections {
    /// The address for Let's Encrypt.
    pub(super) mail: Option<String>,
    pub(super) advertise: Option<Advertise>,
}

impl Corrections {
    /// A host keeps the address for another CA, and an address of its own to advertise.
    pub(super) fn apply(&self, config: &str) -> Result<Merge, String> {
        let own = parse(config)?;
        let (mut text, mut omissions) = (config.to_owned(), Vec::new());
        if let Some(mail) = &self.mail
            && own.acme.as_deref() == Some("letsencrypt")
            && own.acme_mail.as_ref() != Some(mail)
        {
            text = replace(&text, "acme_mail", mail)?;
        }
        if let Some(wanted) = self.advertise.as_ref().map(Advertise::to_string) {
            match own.advertise {
                Some(current) if current == wanted => {}
                Some(current) if is_address(&current) => {
                    omissions
                        .push(format!("advertise, because its file has the address {current}"));
                }
                _ => text = replace(&text, "advertise", &wanted)?,
            }
        }
        Ok(Merge { config: (text != config).then_some(text), omissions })
    }
}

fn parse(config: &str) -> Result<PartialSettings, String> {
    let file = SettingsFile::parse(Path::new(DEFAULT_CONFIG), config);
    Ok(file.map_err(|error| error.to_string())?.settings().clone())
}

/// Sets a key, and keeps the comments and all other lines.
fn replace(config: &str, key: &str, value: &str) -> Result<String, String> {
    let (mut text, mut is_in_table) = (format_setting(key, value), false);
    for line in config.split_inclusive('\n') {
        is_in_table |= line.trim_start().starts_with('[');
        let name = line.split('=').next().unwrap_or_default().trim().trim_matches(['"', '\'']);
        if is_in_table || name != key {
            text += line;
        }
    }
    // The old value may have had several lines.
    match parse(&text) {
        Ok(_) => Ok(text),
        Err(_) => Err(format!("cannot replace {key} in {DEFAULT_CONFIG}: edit it by hand")),
    }
}

/// A JSON string is valid in TOML.
fn format_setting(key: &str, value: &str) -> String {
    format!("{key} = {}\n", json!(value))
}

/// Adds the `wanted` settings that the host's `config` lacks. `present` are those of their [`paths`] that the host has.
pub(super) fn merge(
    wanted: &SharedSettings,
    config: &str,
    present: &[&str],
) -> Result<Merge, String> {
    let own = parse(config)?.shared();
    let (mut added, mut omissions) = (wanted.clone(), Vec::new());
    added.retain(|key, _| !own.contains_key(key));
    if own.keys().any(|key| key.starts_with("acme")) {
        added.retain(|key, _| !key.starts_with("acme"));
    }
    for key in ["http", "https", "api_tls"] {
        let address = added.get(key).and_then(|text| text.parse::<SocketAddr>().ok());
        // Listening on all addresses instead could expose a port that is meant to be private.
        if let Some(ip) = address.map(|address| address.ip())
            && !ip.is_unspecified()
            && !ip.is_loopback()
        {
            added.remove(key);
            omissions.push(format!("{key}, because {ip} is an address of the member"));
        }
    }
    for (key, prefix) in FILES {
        if let Some(path) = added.get(key).filter(|path| !present.contains(&path.as_str())) {
            omissions.push(format!("{key}, because {path} does not exist there"));
            if key == "acme_ca" {
                omissions.push("acme, which needs acme_ca".to_owned());
            }
            added.retain(|key, _| !key.starts_with(prefix));
        }
    }
    for (key, needs) in [("acme", ["http", "acme_dns_hook"]), ("https", ["acme", "certificates"])] {
        let has = |key: &&str| added.contains_key(*key) || own.contains_key(*key);
        if added.contains_key(key) && !needs.iter().any(has) {
            added.retain(|other, _| !other.starts_with(key));
            omissions.push(format!("{key}, which needs {}", needs.join(" or ")));
        }
    }
    // Keys that follow a table would belong to it, so they go first.
    let lines = added.iter().map(|(key, value)| format_setting(key, value));
    let config = (!added.is_empty()).then(|| String::from_iter(lines) + config);
    Ok(Merge { config, omissions })
}

/// Returns a line for each shared setting that members advertise with different values. Restricted hosts are not compared.
pub(crate) fn describe_differences(members: &[Member]) -> Vec<String> {
    let compared = [
        ("The ports of http and https", PORTS_LABEL),
        ("acme", certificates::LABEL),
        ("The port of api_tls", TLS_API_LABEL),
    ];
    let mut lines = Vec::new();
    for (setting, label) in compared {
        let mut hosts = BTreeMap::<&str, BTreeSet<&str>>::new();
        for member in members.iter().filter(|one| health::is_current(one) && one.pool.is_none()) {
            let Some(labels) = &member.host_labels else { continue };
            let mut value = labels.get(label).map_or("none", String::as_str);
            if label == TLS_API_LABEL {
                value = value.rsplit(':').next().unwrap_or(value);
            }
            hosts.entry(value).or_default().insert(&member.name);
        }
        if hosts.len() > 1 {
            let groups = hosts.iter().map(|(value, names)| format!("{value} on {}", list(names)));
            lines.push(format!("{setting}: {}", Vec::from_iter(groups).join("; ")));
        }
    }
    lines
}

fn list(names: &BTreeSet<&str>) -> String {
    let names = Vec::from_iter(names.iter().copied());
    match names.as_slice() {
        [first, second, third, _, _, ..] => {
            format!("{first}, {second}, {third} and {} more", names.len() - 3)
        }
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use shoal_settings::Settings;

    use super::*;

    /// Returns the keys with which the host starts, and the number of omissions.
    fn apply(changes: &[(&str, &str)], config: &str, present: &[&str]) -> (String, usize) {
        let mut wanted = for_letsencrypt("ops\"@example.org");
        wanted.extend(changes.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
        let Merge { config, omissions } = merge(&wanted, config, present).unwrap();
        let config = config.unwrap_or_default();
        assert_eq!(merge(&wanted, &config, present).unwrap().config, None, "a second run");
        let file = SettingsFile::parse(Path::new("file"), &config).unwrap();
        let flags =
            PartialSettings { advertise: Some("10.0.0.9".into()), ..PartialSettings::default() };
        let settings = Settings::layered(flags, |_| None, Some(file)).unwrap();
        (Vec::from_iter(settings.shared.into_keys()).join(" "), omissions.len())
    }

    #[test]
    fn a_host_gets_only_the_settings_that_work_there() {
        let all = "acme acme_agree acme_mail http https";
        assert_eq!(apply(&[], "zone = 'a'\n[labels]\ndisk = 'ssd'", &[]), (all.into(), 0));
        assert_eq!(apply(&[("api_tls", "10.0.0.1:2376")], "", &[]), (all.into(), 1));
        assert_eq!(apply(&[("http", "10.0.0.1:80")], "", &[]), (String::new(), 3));
        let hook = [("acme_dns_hook", "/hook"), ("acme_dns_zones", "example.org")];
        assert_eq!(apply(&hook, "", &[]), (all.into(), 1));
        assert!(apply(&hook, "", &["/hook"]).0.contains("acme_dns_hook acme_dns_zones"));
        assert_eq!(apply(&[("acme_ca", "/ca.pem")], "", &[]), ("http".into(), 3));
        let own = "acme = 'letsencrypt-staging'\nacme_agree = true\nhttp = ':8080'";
        assert_eq!(apply(&[], own, &[]), ("acme acme_agree http https".into(), 0));
    }

    #[test]
    fn a_correction_replaces_only_its_own_line() {
        let corrections = Corrections {
            mail: Some("new@shop.org".to_owned()),
            advertise: Advertise::parse("eth1").ok(),
        };
        let kept = "#advertise = 'x'\nacme = 'letsencrypt'\n[labels]\nadvertise = 'y'";
        let old = format!("acme_mail='old@shop.org'\r\n 'advertise' = 'eth0'\n{kept}");
        let new = corrections.apply(&old).unwrap().config.unwrap();
        assert_eq!(new, format!("advertise = \"eth1\"\nacme_mail = \"new@shop.org\"\n{kept}"));
        assert_eq!(corrections.apply(&new), Ok(Merge::default()));

        let own = "acme = 'https://ca.example'\nacme_mail = 'a@b'\nadvertise = '10.0.0.1:7000'";
        let Merge { config, omissions } = corrections.apply(own).unwrap();
        assert_eq!((config, omissions.len()), (None, 1));
        assert!(corrections.apply("advertise = '''\neth0'''").unwrap_err().contains("by hand"));
    }

    #[test]
    fn members_are_grouped_by_their_values() {
        let member = |name: &str, state: &str, ports: Option<&str>| {
            let mut labels = json!({TLS_API_LABEL: format!("{name}:2376")});
            if let Some(ports) = ports {
                labels[PORTS_LABEL] = json!(ports);
            }
            json!({"name": name, "state": state, "host_labels": labels})
        };
        let members = json!([
            member("a", "alive", Some("80,443")),
            member("b", "down", Some("80,443")),
            member("c", "alive", None),
            member("d", "left", Some("80")),
        ]);
        let members: Vec<Member> = serde_json::from_value(members).unwrap();
        let expected = ["The ports of http and https: 80,443 on a, b; none on c"];
        assert_eq!(describe_differences(&members), expected);
        assert!(describe_differences(&members[..2]).is_empty());
    }
}
