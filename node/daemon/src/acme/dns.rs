//! Runs the steps of a DNS-01 challenge: the calls of the operator's hook, and the propagation check.
//!
//! The hook's arguments are those of lego's `exec` provider, but a name can have two values at once.

use std::time::Duration;

use shoal_model::io::certificates::{DnsResult, DnsStep, TxtRecord};
use shoal_model::spec::routes::domains::{base_domain, is_wildcard};
use shoal_network::txt_lookup::TxtLookup;
use shoal_settings::{AcmeDnsSettings, AcmeSettings};
use shoal_system::hook;
use tracing::{info, warn};

const HOOK_TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the name of the TXT record for a certificate's name, or `None` if HTTP-01 is allowed and avoids an outage.
pub(super) async fn challenge_name(
    settings: &AcmeSettings,
    name: &str,
    allows_http: bool,
) -> Result<Option<String>, String> {
    let lookup = TxtLookup::new(&dns_settings(settings)?.resolvers)?;
    let host = base_domain(name);
    if lookup.is_served_by_wildcard(host).await? {
        if allows_http && !is_wildcard(name) {
            info!(
                "trying HTTP-01 for {name}, because a TXT record would hide it from its wildcard DNS record"
            );
            return Ok(None);
        }
        warn!(
            "{host} may not resolve during its DNS-01 challenge, because only a wildcard DNS record serves it. Give it a record of its own"
        );
    }
    lookup.challenge_name(name).await.map(Some)
}

pub(super) async fn run_step(
    settings: &AcmeSettings,
    step: DnsStep,
    record: &TxtRecord,
) -> Result<DnsResult, String> {
    let settings = dns_settings(settings)?;
    match step {
        DnsStep::Present => {
            call_hook(settings, "present", record).await?;
            info!("waiting for {record} to propagate");
            Ok(DnsResult::Presented { timeout: settings.timeout })
        }
        DnsStep::Check => {
            TxtLookup::new(&settings.resolvers)?.check(record).await?;
            Ok(DnsResult::Checked { problem: None })
        }
        DnsStep::CleanUp => {
            call_hook(settings, "cleanup", record).await?;
            info!("removed {record}");
            Ok(DnsResult::CleanedUp)
        }
    }
}

fn dns_settings(settings: &AcmeSettings) -> Result<&AcmeDnsSettings, &'static str> {
    settings.dns.as_ref().ok_or("this node has no --acme-dns-hook")
}

async fn call_hook(
    settings: &AcmeDnsSettings,
    verb: &str,
    record: &TxtRecord,
) -> Result<(), String> {
    let mut command = hook::command(&settings.hook);
    command.arg(verb).arg(&record.name).arg(&record.value);
    hook::run("DNS hook", command, HOOK_TIMEOUT).await
}
