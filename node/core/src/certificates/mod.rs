//! ACME (RFC 8555) certificates for the host names of HTTP routes.
//!
//! All state is stored in records: the CA account, one open order per name and one certificate per name. Every node can
//! therefore serve any certificate and answer any challenge, and can resume an order that another node opened. Private
//! keys are encrypted before they reach this module.
//!
//! - `stored` decodes the records.
//! - `due` selects the next action from the records and the names that route labels request.
//! - `order` assigns each name to one node by hash, replicates challenge responses, and stores results as records.
//!
//! The driver (`shoal_daemon::acme`) runs one action at a time and reports the result in a command, as an
//! [`AcmeEvent`](shoal_model::io::certificates::AcmeEvent).

mod due;
pub(crate) mod order;
mod stored;

pub(crate) use order::CertificateState;
