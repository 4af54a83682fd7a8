//! Runs the ACME actions that the core requests (`shoal_core::certificates`), one at a time.
//!
//! The core chooses each action and its timing, and receives the result as a command.
//! The result is therefore on two disks and visible to every node before the next step. The protocol client is in
//! `authority.rs`.

mod authority;
mod dns;

use std::sync::Arc;
use std::time::Duration;

use instant_acme::CertificateIdentifier;
use membership::time::Millis;
use rustls::pki_types::Der;
use shoal_handle::CoreHandle;
use shoal_model::io::certificates::{
    AcmeAction, AcmeEvent, Certificates, Challenge, DnsResult, DnsStep,
};
use shoal_model::io::command::Command;
use shoal_secrets::vault::{Vault, certificate_key_name};
use shoal_secrets::x509;
use shoal_settings::AcmeSettings;
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::{debug, info, warn};

use authority::{AcmeClient, AcmeError, OrderOutcome};

/// Timeout for one action. A CA normally validates a name within seconds.
const DEADLINE: Duration = Duration::from_secs(180);
/// An action is repeated if the core still requests it this long after its result was reported.
const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// Delay before polling again when a CA provides no renewal information.
const RENEWAL_POLL_INTERVAL: Millis = Millis(86_400_000);

/// Runs ACME actions until the core stops.
pub(crate) async fn run(
    settings: AcmeSettings,
    has_http: bool,
    mut desired: watch::Receiver<Arc<Certificates>>,
    vault: Arc<Vault>,
    core: CoreHandle,
) {
    let mut last: Option<AcmeAction> = None;
    loop {
        let latest = desired.borrow_and_update().clone();
        let action = latest.action.clone();
        if action.is_none() {
            // After an idle period an identical action counts as a new one.
            last = None;
        }
        let Some(action) = action.filter(|action| last.as_ref() != Some(action)) else {
            match timeout(REPEAT_AFTER, desired.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return,
                // The result was lost or could not be stored.
                Err(_) => last = None,
            }
            continue;
        };
        debug!(?action, "running ACME action");
        let report = match timeout(
            DEADLINE,
            Box::pin(run_action(&settings, has_http, &vault, &action, &latest)),
        )
        .await
        {
            Ok(Ok(report)) => report,
            Ok(Err(error)) => failure_report(&settings.directory, &action, error),
            Err(_) => {
                let reason = format!("{} did not finish within {DEADLINE:?}", settings.directory);
                failure_report(&settings.directory, &action, AcmeError::new(reason))
            }
        };
        if let AcmeEvent::Issued { name, issued } = &report {
            let days = issued.until.since(issued.from).0 / 86_400_000;
            info!(%name, days, "certificate issued");
        }
        if let Err(error) = core.command(Command::Certificate(report)).await {
            warn!(%error, "could not store the result of an ACME action on two nodes");
        }
        last = Some(action);
    }
}

fn failure_report(directory: &str, action: &AcmeAction, error: AcmeError) -> AcmeEvent {
    let AcmeError { reason, wait, lost_account } = error;
    match action.clone() {
        AcmeAction::FetchRenewalInfo { name, until, .. } => {
            // Harmless: the node falls back to its own renewal schedule.
            debug!(%name, reason, "the CA provided no renewal window");
            AcmeEvent::Renewal {
                name,
                until,
                window: None,
                wait: wait.unwrap_or(RENEWAL_POLL_INTERVAL),
            }
        }
        AcmeAction::Dns { step: DnsStep::Check, name, record, .. } => {
            AcmeEvent::Dns { name, record, result: DnsResult::Checked { problem: Some(reason) } }
        }
        AcmeAction::Dns { step: DnsStep::CleanUp, name, record, .. } => {
            warn!("cannot remove {record}: {reason}");
            AcmeEvent::Dns { name, record, result: DnsResult::CleanupFailed { reason } }
        }
        _ => {
            // Nothing can be ordered without an account, so a new one is registered first.
            let name = if lost_account { None } else { action.name().map(str::to_owned) };
            AcmeEvent::Failed { directory: directory.to_owned(), name, reason, wait }
        }
    }
}

async fn run_action(
    settings: &AcmeSettings,
    has_http: bool,
    vault: &Vault,
    action: &AcmeAction,
    latest: &Certificates,
) -> Result<AcmeEvent, AcmeError> {
    // The identifier of the current certificate, if this CA issued it.
    let current_id = |directory: &str, name: &str| {
        let issued = latest.issued.get(name).filter(|issued| issued.directory == directory);
        let id = x509::certificate_id(&issued?.chain)?;
        let (key, serial) = (Der::from_slice(&id.authority_key), Der::from_slice(&id.serial));
        Some(CertificateIdentifier::new(key, serial).into_owned())
    };
    match action {
        AcmeAction::Register { directory, .. } => {
            let account = authority::register(settings, directory).await?;
            let account = vault.encrypt(&account_name(directory), &account)?;
            Ok(AcmeEvent::Registered { directory: directory.clone(), account })
        }
        AcmeAction::Dns { step, name, record, .. } => {
            let result = dns::run_step(settings, *step, record).await.map_err(AcmeError::new)?;
            Ok(AcmeEvent::Dns { name: name.clone(), record: record.clone(), result })
        }
        AcmeAction::Open { directory, account, name, challenge, tries, .. } => {
            let txt_name = match challenge {
                Challenge::Http => None,
                Challenge::Dns => {
                    // Port 80 may be closed to the CA, and an expired certificate is the worse outage.
                    let allows_http = has_http && *tries == 0;
                    dns::challenge_name(settings, name, allows_http)
                        .await
                        .map_err(AcmeError::new)?
                }
            };
            let account = vault.decrypt(&account_name(directory), account)?;
            let client = AcmeClient::connect(settings, &account).await?;
            let encrypt = |key: &[u8]| vault.encrypt(&certificate_key_name(name), key);
            let opened = client.open(name, txt_name, current_id(directory, name), encrypt).await;
            let order = opened.map_err(|error| client.with_retry_after(error))?;
            Ok(AcmeEvent::Opened { name: name.clone(), order })
        }
        AcmeAction::Finish { directory, account, name, order } => {
            let account = vault.decrypt(&account_name(directory), account)?;
            let key = vault.decrypt(&certificate_key_name(name), &order.key)?;
            let client = AcmeClient::connect(settings, &account).await?;
            let finished = client.finish(name, order, &key).await;
            let certificate = match finished.map_err(|error| client.with_retry_after(error))? {
                OrderOutcome::Issued(certificate) => certificate,
                OrderOutcome::Later(wait) => {
                    return Ok(AcmeEvent::Processing {
                        name: name.clone(),
                        order: order.clone(),
                        wait,
                    });
                }
            };
            let issued = shoal_model::io::certificates::IssuedCertificate {
                directory: directory.clone(),
                chain: certificate.chain,
                key: order.key.clone(),
                from: certificate.from,
                until: certificate.until,
            };
            Ok(AcmeEvent::Issued { name: name.clone(), issued })
        }
        AcmeAction::FetchRenewalInfo { directory, name, until } => {
            let cert_id = current_id(directory, name)
                .ok_or_else(|| AcmeError::new("the certificate has no authority key identifier"))?;
            let (between, wait) = authority::renewal_window(settings, directory, &cert_id).await?;
            Ok(AcmeEvent::Renewal { name: name.clone(), until: *until, window: between, wait })
        }
    }
}

/// The name to which the encrypted account is bound. It contains a space, so it cannot collide with a secret's name.
fn account_name(directory: &str) -> String {
    format!("the account at {directory}")
}
