//! A simulated ACME certificate authority (CA), modelled only as far as a core can observe it.
//!
//! The CA has accounts and orders. Each order has a challenge, which is sent to one of the cluster's hosts. A correct
//! response yields a certificate for the order's key; a wrong one invalidates the order. All orders are recorded,
//! because real CAs enforce rate limits.

use std::collections::BTreeMap;

use membership::time::{Millis, Wall};
use shoal_model::io::certificates::{AcmeAction, AcmeEvent, AcmeOrder, IssuedCertificate};
use shoal_model::spec::files::RedactedBytes;

use crate::kernel::rng::SimRng;
use crate::kernel::time::{At, Span};
use crate::models::links::HostIx;

/// The ACME directory URL: nodes whose [`shoal_model::io::certificates::LABEL`] label has this value use this CA.
pub const DIRECTORY: &str = "https://authority.sim/directory";

#[derive(Debug)]
pub struct SimCa {
    pub(crate) rng: SimRng,
    /// Lifetime of issued certificates.
    pub lifetime: Millis,
    pub accounts: u64,
    pub orders: Vec<CaOrder>,
}

/// An order that the CA has accepted.
#[derive(Clone, Debug)]
pub struct CaOrder {
    pub at: At,
    pub by: HostIx,
    pub name: String,
    pub stage: OrderStatus,
    order: AcmeOrder,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OrderStatus {
    Open,
    Issued(IssuedCertificate),
    /// The name did not resolve to a host that knew the challenge response.
    Invalid,
}

impl SimCa {
    pub fn new(rng: SimRng) -> Self {
        Self { rng, lifetime: Millis(90 * 86_400_000), accounts: 0, orders: Vec::new() }
    }

    /// Draws the duration of an ACME action.
    pub(crate) fn latency(&mut self) -> Span {
        self.rng.long_tailed(Span::ms(100), Span::secs(20))
    }

    /// Executes an ACME action. `responses` holds the challenge responses that the validated host currently serves.
    pub(crate) fn respond(
        &mut self,
        at: At,
        wall: Wall,
        by: HostIx,
        action: &AcmeAction,
        responses: &BTreeMap<String, String>,
    ) -> AcmeEvent {
        match action {
            AcmeAction::Register { directory, .. } => {
                self.accounts += 1;
                let account = RedactedBytes::new(self.accounts.to_be_bytes().as_slice());
                AcmeEvent::Registered { directory: directory.clone(), account }
            }
            AcmeAction::Open { name, .. } => {
                let number = self.orders.len();
                let order = AcmeOrder {
                    url: number.to_string(),
                    key: RedactedBytes::new(format!("key {number}").into_bytes()),
                    token: format!("token {number}"),
                    answer: format!("answer {number}"),
                };
                let (name, stage) = (name.clone(), OrderStatus::Open);
                self.orders.push(CaOrder {
                    at,
                    by,
                    name: name.clone(),
                    stage,
                    order: order.clone(),
                });
                AcmeEvent::Opened { name, order }
            }
            AcmeAction::FetchRenewalInfo { name, until, .. } => {
                let (name, wait) = (name.clone(), Millis(21_600_000));
                AcmeEvent::Renewal { name, until: *until, window: None, wait }
            }
            AcmeAction::Finish { directory, name, order, .. } => {
                let failed = |reason: &str| AcmeEvent::Failed {
                    directory: directory.clone(),
                    name: Some(name.clone()),
                    reason: reason.to_owned(),
                    wait: None,
                };
                let number = order.url.parse::<usize>().ok();
                let Some(accepted) = number.and_then(|number| self.orders.get_mut(number)) else {
                    return failed("no such order");
                };
                if accepted.stage == OrderStatus::Open {
                    let right =
                        responses.get(&accepted.order.token) == Some(&accepted.order.answer);
                    let until = Wall(wall.0 + self.lifetime.0);
                    let chain = format!("{name}, {}", accepted.order.url);
                    let key = accepted.order.key.clone();
                    let directory = directory.clone();
                    let issued = IssuedCertificate { directory, chain, key, from: wall, until };
                    accepted.stage =
                        if right { OrderStatus::Issued(issued) } else { OrderStatus::Invalid };
                }
                match &accepted.stage {
                    OrderStatus::Issued(issued) => {
                        AcmeEvent::Issued { name: name.clone(), issued: issued.clone() }
                    }
                    _ => failed("the name does not resolve to a host with the challenge response"),
                }
            }
        }
    }
}
