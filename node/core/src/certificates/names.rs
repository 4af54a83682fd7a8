//! Decides which names get a certificate, with which challenge, and which member orders it.
//!
//! A name is validated with DNS-01 if a member has a DNS hook for its zone, and otherwise with HTTP-01. A host name needs no
//! certificate of its own if a wildcard covers it.
//!
//! A name that already has a certificate keeps it until the wildcard is issued. For a name that only a wildcard DNS
//! record serves, a node with an HTTP listener tries HTTP-01 first: the TXT record would take the name offline, and
//! resolvers cache that for the zone's negative TTL. If that fails, the node uses DNS-01 and logs a warning.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::{NodeId, ServiceId};
use membership::member::{MemberState, Profile};
use membership::record::Key;
use shoal_model::access::allowance::AllowanceKind;
use shoal_model::access::namespace::Namespace;
use shoal_model::io::certificates::{
    ALL_ZONES, Challenge, DNS_LABEL, IssuedCertificate, LABEL, is_near_expiry,
};
use shoal_model::spec::document::StoredContent;
use shoal_model::spec::routes::Route;
use shoal_model::spec::routes::domains::{base_domain, is_wildcard, wildcard_of};

use crate::certificates::stored::{CertificateRecords, account_key, order_key};
use crate::view::View;

/// After this many failed orders of a wildcard, which take about six minutes, its hosts get certificates of their own.
const MAX_WILDCARD_TRIES: u32 = 3;

/// The members that can order certificates.
pub(super) struct Orderers<'a> {
    members: Vec<Orderer<'a>>,
}

struct Orderer<'a> {
    id: NodeId,
    is_live: bool,
    profile: &'a Profile,
}

impl Orderer<'_> {
    fn has_hook_for(&self, name: &str) -> bool {
        let contains_name = |zone: &str| {
            let prefix = name.strip_suffix(zone);
            zone == ALL_ZONES
                || prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
        };
        self.profile.labels.get(DNS_LABEL).is_some_and(|zones| zones.split(',').any(contains_name))
    }
}

impl<'a> Orderers<'a> {
    pub(super) fn of(view: &'a View) -> Self {
        let mut members = Vec::new();
        for (id, member) in view.members().iter().filter(|(_, member)| member.is_member()) {
            let Some(profile) = member.profile.as_ref() else { continue };
            if profile.labels.contains_key(LABEL) {
                let is_live = matches!(member.state, MemberState::Alive | MemberState::Draining);
                members.push(Orderer { id, is_live, profile });
            }
        }
        Self { members }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    pub(super) fn has_hook_for(&self, name: &str) -> bool {
        self.members.iter().any(|member| member.has_hook_for(name))
    }

    /// Members that are down count too, so that a reboot does not send the CA to a port that may be closed.
    pub(super) fn challenge(&self, name: &str) -> Challenge {
        if self.has_hook_for(name) { Challenge::Dns } else { Challenge::Http }
    }

    pub(super) fn for_account(&self, directory: &str) -> Option<NodeId> {
        self.choose(account_key(directory), |_| true)
    }

    /// Returns the member that is responsible for the order and the certificate of a name.
    pub(super) fn for_name(&self, name: &str) -> Option<NodeId> {
        match self.challenge(name) {
            Challenge::Http => self.choose(order_key(name), |_| true),
            Challenge::Dns => self.for_txt_record(name),
        }
    }

    /// A domain and its wildcard share one TXT name. They get the same member, so that their hook calls never overlap.
    pub(super) fn for_txt_record(&self, name: &str) -> Option<NodeId> {
        self.choose(order_key(base_domain(name)), |member| member.has_hook_for(name))
    }

    /// Picks one live and capable member by a hash of `key`, so that all nodes with the same view pick the same one.
    fn choose(&self, key: Key, is_capable: impl Fn(&Orderer<'a>) -> bool) -> Option<NodeId> {
        let capable = self.members.iter().filter(|member| member.is_live && is_capable(member));
        // Any id can be hashed, and a register's id is unique.
        placement::coordinator_for(ServiceId(key.id), capable.map(|member| member.id))
    }
}

/// The names for which routes request a certificate.
#[derive(Default)]
pub(super) struct RequestedNames {
    /// The names to order and renew.
    pub ordered: BTreeSet<String>,
    /// The wildcards for which DNS-01 is not available.
    pub unavailable: BTreeSet<String>,
}

impl RequestedNames {
    pub(super) fn of(view: &View, orderers: &Orderers<'_>, stored: &CertificateRecords) -> Self {
        let mut names = Self::default();
        for (owner, route) in routes(view).filter(|(_, route)| route.certificate) {
            // An Ingress that brings its own certificate needs none from the CA.
            if route.domains.iter().any(|name| has_secret_for(view, owner, name)) {
                continue;
            }
            names.ordered.extend(route.rule.names());
            for name in &route.domains {
                if orderers.challenge(name) == Challenge::Dns {
                    names.ordered.insert(name.clone());
                } else if is_wildcard(name) {
                    names.unavailable.insert(name.clone());
                }
            }
        }
        let excluded = excluded_from_wildcards(view);
        let is_covered = |name: &String| {
            let Some(wildcard) = wildcard_of(name) else { return false };
            // An existing certificate is renewed until the wildcard can replace it.
            let is_needed =
                stored.issued.contains_key(name) && !stored.issued.contains_key(&wildcard);
            names.ordered.contains(&wildcard)
                && !excluded.contains(name)
                && !is_needed
                && !is_failing(stored, &wildcard)
        };
        names.ordered = names.ordered.iter().filter(|name| !is_covered(name)).cloned().collect();
        names
    }
}

/// Whether the orders of a wildcard keep failing, and it has no certificate that lasts well beyond the next attempt.
fn is_failing(stored: &CertificateRecords, wildcard: &str) -> bool {
    let Some(failure) = stored.orders.get(wildcard).and_then(|order| order.failure.as_ref()) else {
        return false;
    };
    let expires =
        |issued: &IssuedCertificate| is_near_expiry(issued.from, issued.until, failure.retry_at);
    failure.tries >= MAX_WILDCARD_TRIES && stored.issued.get(wildcard).is_none_or(expires)
}

/// Returns every route with the name of its service or document.
fn routes(view: &View) -> impl Iterator<Item = (&str, &Route)> {
    let services =
        view.attached().routed.iter().filter_map(|id| view.services().get(*id)?.active());
    let services = services.map(|spec| (&spec.name, &spec.routes));
    let documents =
        view.documents().routing().map(|(document, _)| (&document.name, &document.routes));
    services
        .chain(documents)
        .flat_map(|(owner, routes)| routes.iter().map(move |route| (owner.as_str(), route)))
}

/// Whether `owner` is an Ingress that names an existing Secret for a wildcard.
fn has_secret_for(view: &View, owner: &str, wildcard: &str) -> bool {
    let ingress = view.documents().routing().find(|(document, _)| document.name == owner);
    let secret = ingress.and_then(|(_, routes)| routes.certificates.get(wildcard));
    secret.is_some_and(|secret| view.documents().get(secret).is_some())
}

/// Returns the host names that one namespace routes although their wildcard belongs to another. A wildcard belongs to the
/// namespaces whose allowance covers it. If there are none, only an admin can request it, and it serves everybody.
pub(super) fn excluded_from_wildcards(view: &View) -> BTreeSet<String> {
    let namespaces = &view.access().namespaces;
    let mut excluded = BTreeSet::new();
    for (owner, route) in routes(view) {
        let Some(own) = namespaces.owner(owner) else { continue };
        for name in route.rule.names() {
            let Some(wildcard) = wildcard_of(&name) else { continue };
            let owns_wildcard =
                |namespace: &Namespace| namespace.allows(AllowanceKind::Domain, &wildcard);
            if !owns_wildcard(own) && namespaces.iter().any(owns_wildcard) {
                excluded.insert(name);
            }
        }
    }
    excluded
}

/// Returns the issued certificates without those that a wildcard has replaced, which are no longer renewed.
pub(super) fn served_certificates(
    view: &View,
    stored: &CertificateRecords,
) -> BTreeMap<String, IssuedCertificate> {
    let mut served = stored.issued.clone();
    let provided = provided_certificates(view);
    if stored.has_wildcard() || provided.keys().any(|name| is_wildcard(name)) {
        let ordered = RequestedNames::of(view, &Orderers::of(view), stored).ordered;
        let excluded = excluded_from_wildcards(view);
        let is_current = |wildcard: String| {
            provided.contains_key(&wildcard)
                || ordered.contains(&wildcard) && stored.issued.contains_key(&wildcard)
        };
        served.retain(|name, _| {
            ordered.contains(name)
                || excluded.contains(name)
                || !wildcard_of(name).is_some_and(is_current)
        });
    }
    served
}

/// The certificates that the routes of documents name. The oldest route wins a host name.
pub(super) fn provided_certificates(view: &View) -> BTreeMap<String, (String, StoredContent)> {
    let mut all = BTreeMap::new();
    for (host, name) in view.documents().routing().flat_map(|(_, routes)| &routes.certificates) {
        if let Some(document) = view.documents().get(name) {
            all.entry(host.clone()).or_insert_with(|| (name.clone(), document.content.clone()));
        }
    }
    all
}
