//! Describes certificates and the failures of their orders for operators.

use std::collections::BTreeSet;

use membership::time::{Millis, Wall};
use shoal_model::io::certificates::{CertificateInfo, is_near_expiry};

use crate::certificates::names::{Orderers, RequestedNames, served_certificates};
use crate::certificates::stored::{AcmeFailure, CertificateBody, CertificateRecords};
use crate::view::View;

/// Returns the status of every name that has or requests a certificate.
pub(crate) fn list_certificates(view: &View, wall: Wall) -> Vec<CertificateInfo> {
    let report = Report::new(view, wall);
    let Report { stored, orderers, requested, .. } = &report;
    let mut names = BTreeSet::from_iter(served_certificates(view, stored).into_keys());
    // If no member can order, the labels are meant for a Traefik that runs alongside shoal.
    if !orderers.is_empty() {
        names.extend(requested.ordered.union(&requested.unavailable).cloned());
        names.extend(stored.txt_records.values().map(|state| state.name.clone()));
    }
    let info = |name: String| CertificateInfo {
        until: stored.issued.get(&name).map(|issued| issued.until),
        is_requested: requested.ordered.contains(&name) || requested.unavailable.contains(&name),
        orderer: if requested.unavailable.contains(&name) {
            None
        } else {
            orderers.for_name(&name)
        },
        in_progress: stored.orders.get(&name).is_some_and(|order| order.value.is_some()),
        error: report.order_error(&name).or_else(|| report.cleanup_error(&name)),
        name,
    };
    names.into_iter().map(info).collect()
}

/// Returns the warning for a body that is about to be stored, if it records a failure.
pub(super) fn failure_warning(view: &View, body: &CertificateBody, wall: Wall) -> Option<String> {
    match body {
        CertificateBody::Account { directory, failure: Some(failure), .. } => Some(format!(
            "cannot create an account with the certificate authority {directory}: {}. {}",
            failure.error,
            describe_retry(failure, wall)
        )),
        CertificateBody::Order { name, order: None, failure: Some(failure) } => {
            Some(Report::new(view, wall).describe_failure(name, failure))
        }
        _ => None,
    }
}

struct Report<'a> {
    stored: CertificateRecords,
    orderers: Orderers<'a>,
    requested: RequestedNames,
    wall: Wall,
}

impl<'a> Report<'a> {
    fn new(view: &'a View, wall: Wall) -> Self {
        let (stored, orderers) = (CertificateRecords::read(view.registers()), Orderers::of(view));
        let requested = RequestedNames::of(view, &orderers, &stored);
        Self { stored, orderers, requested, wall }
    }

    /// Says why the name has no certificate or is not renewed, if something is wrong.
    fn order_error(&self, name: &str) -> Option<String> {
        if self.requested.unavailable.contains(name) {
            return Some(format!(
                "cannot obtain a certificate for {name}: a wildcard needs DNS-01. Start a member with an --acme-dns-hook for its zone, or remove the name from the route"
            ));
        }
        let issued = self.stored.issued.get(name);
        let is_needed = self.requested.ordered.contains(name)
            && issued.is_none_or(|issued| is_near_expiry(issued.from, issued.until, self.wall));
        if is_needed && self.orderers.has_hook_for(name) && self.orderers.for_name(name).is_none() {
            return Some(format!(
                "cannot obtain a certificate for {name}: every member with an --acme-dns-hook for it is down"
            ));
        }
        if let Some(failure) = self.stored.orders.get(name).and_then(|order| order.failure.as_ref())
        {
            return Some(self.describe_failure(name, failure));
        }
        if !is_needed {
            return None;
        }
        let account = self.stored.accounts.values().find(|account| account.value.is_none());
        match account.and_then(|account| account.failure.as_ref()) {
            Some(failure) => Some(self.describe_failure(name, failure)),
            None => Some(format!(
                "the certificate for {name} has not been renewed, and has {} h left. Check that a member runs with --acme, and read its log",
                hours(issued?.until.since(self.wall))
            )),
        }
    }

    fn cleanup_error(&self, name: &str) -> Option<String> {
        // Without a hook nothing is retried, and the message would never go away.
        self.orderers.for_txt_record(name)?;
        let mut records = self.stored.txt_records.iter().filter(|(_, state)| state.name == name);
        let (record, failure) =
            records.find_map(|(record, state)| Some((record, state.failure.as_ref()?)))?;
        let retry = describe_retry(failure, self.wall);
        Some(format!("cannot remove {record}: {}. {retry}", failure.error))
    }

    /// Formats an order failure: the cause, the next retry, and the certificate served in the meantime.
    fn describe_failure(&self, name: &str, failure: &AcmeFailure) -> String {
        let serves = match self.stored.issued.get(name).map(|issued| issued.until) {
            None => "HTTPS is unavailable for this name in the meantime".to_owned(),
            Some(until) if until <= self.wall => {
                "the expired certificate is still served, and clients will reject it".to_owned()
            }
            Some(until) => format!(
                "the current certificate is valid for another {} h",
                hours(until.since(self.wall))
            ),
        };
        format!(
            "cannot obtain a certificate for {name} (attempt {}): {}. {}; {serves}",
            failure.tries,
            failure.error,
            describe_retry(failure, self.wall),
        )
    }
}

fn describe_retry(failure: &AcmeFailure, wall: Wall) -> String {
    match failure.retry_at.since(wall).0.div_ceil(60_000) {
        0 => "Retrying now".to_owned(),
        minutes => format!("Retrying in {minutes} min"),
    }
}

fn hours(span: Millis) -> u64 {
    span.0 / 3_600_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_that_is_due_has_no_delay() {
        let failure = AcmeFailure::new(1, String::new(), Wall(5));
        assert_eq!(describe_retry(&failure, Wall(4)), "Retrying in 1 min");
        assert_eq!(describe_retry(&failure, Wall(6)), "Retrying now");
    }
}
