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
use shoal_settings::{DEFAULT_CONFIG, SettingsFile, SharedSettings};
use shoal_wire::v1::{Member, TLS_API_LABEL};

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

/// Adds the `wanted` settings that the host's `config` lacks. `present` are those of their [`paths`] that the host has.
pub(super) fn merge(
    wanted: &SharedSettings,
    config: &str,
    present: &[&str],
) -> Result<Merge, String> {
    let file = SettingsFile::parse(Path::new(DEFAULT_CONFIG), config);
    let own = file.map_err(|error| error.to_string())?.settings().shared();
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
    // Keys that follow a table would belong to it, so they go first. A JSON string is valid in TOML.
    let lines = added.iter().map(|(key, value)| format!("{key} = {}\n", json!(value)));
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
    use shoal_settings::{PartialSettings, Settings};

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
