//! The settings that are normally the same on all members, and that `shoal node add` passes on. None of them is a secret.

use std::collections::BTreeMap;

use super::PartialSettings;
use super::layers::Layers;

/// Values as they were written, by their keys in the configuration file.
pub type SharedSettings = BTreeMap<String, String>;

type Getter = fn(&PartialSettings) -> Option<String>;

macro_rules! getters {
    ($($name:ident),*) => { &[$((stringify!($name), |layer| layer.$name.clone())),*] };
}

const SHARED: &[(&str, Getter)] = getters!(
    profile,
    api_tls,
    http,
    https,
    http_idle,
    trusted_proxies,
    proxy_protocol_from,
    certificates,
    acme,
    acme_agree,
    acme_mail,
    acme_ca,
    acme_dns_hook,
    acme_dns_zones,
    acme_dns_resolvers,
    acme_dns_timeout
);

impl PartialSettings {
    pub fn shared(&self) -> SharedSettings {
        SHARED.iter().filter_map(|(key, get)| Some(((*key).to_owned(), get(self)?))).collect()
    }
}

impl Layers<'_> {
    pub(super) fn shared(&self) -> SharedSettings {
        let read =
            |(key, get): &(&str, Getter)| Some(((*key).to_owned(), self.first(key, *get)?.0));
        SHARED.iter().filter_map(read).collect()
    }
}
