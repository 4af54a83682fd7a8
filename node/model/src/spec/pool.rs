//! The label that assigns a service to a pool of restricted hosts.

use placement::Constraint;

use super::{Partition, ServiceSpec, SpecError, SubmittedSpec, invalid};

/// Service label: The pool of [restricted hosts](docs/guides/sharing.md#restricted-hosts) that runs the service. It
/// cannot be changed.
///
/// Placement also sees it as an engine label on the hosts of the pool.
pub const POOL_LABEL: &str = "shoal.pool";
/// Host label: For constraints only: the host is restricted.
pub const RESTRICTED_LABEL: &str = "shoal.restricted";
const MAX_NAME_BYTES: usize = 40;

/// # Errors
/// The reason why the name is invalid.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_word = |word: &str| {
        !word.is_empty()
            && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    if name.len() <= MAX_NAME_BYTES && name.split('-').all(is_word) {
        return Ok(());
    }
    Err(format!(
        "'{}' is not a pool name: use up to {MAX_NAME_BYTES} lower-case letters and digits, with single hyphens between them",
        name.escape_debug()
    ))
}

impl SubmittedSpec {
    /// The pool that the service runs in. `None` if it runs on the members.
    pub fn pool(&self) -> Option<&str> {
        self.label(POOL_LABEL).filter(|name| !name.is_empty())
    }
}

/// The constraint that keeps a service in its pool, or off all pools.
pub fn constraint(pool: Option<&str>) -> Option<Constraint> {
    let text = match pool {
        Some(name) => format!("engine.labels.{POOL_LABEL}=={name}"),
        None => format!("engine.labels.{RESTRICTED_LABEL}!=true"),
    };
    Constraint::parse(&text).ok()
}

/// Refuses the features that depend on votes or on records from the task's host.
pub(super) fn check(spec: &ServiceSpec) -> Result<(), SpecError> {
    let Some(name) = spec.submitted.pool() else { return Ok(()) };
    check_name(name).map_err(|reason| invalid(format!("label {POOL_LABEL}: {reason}")))?;
    let feature = if spec.replication.is_some() {
        "replicated volumes"
    } else if spec.partition != Partition::Available {
        "a partition policy other than available"
    } else {
        return Ok(());
    };
    Err(invalid(format!(
        "a service in pool {name} cannot use {feature}: restricted hosts have no vote, and hold no leases"
    )))
}
