//! Admits restricted hosts, and checks the services that run on them.

use std::net::SocketAddr;

use membership::id::NodeId;
use membership::record::Kind;
use membership::time::Now;
use shoal_model::io::command::{CommandError, Outcome, conflict, done, invalid};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::pool::{POOL_LABEL, check_name};

use crate::commands::drafter::Drafter;
use crate::desired::services::Service;
use crate::records::json_body;
use crate::view::View;
use crate::view::members::{Admission, AdmissionBody};

impl Drafter<'_> {
    /// Admits a restricted host: one that runs only the services of its pool, has no vote, and does not receive all
    /// records.
    pub(super) fn admit_restricted(
        &mut self,
        id: NodeId,
        name: String,
        addr: SocketAddr,
        pool: String,
        now: Now,
    ) -> Outcome {
        let view = &self.env.view;
        check_name(&pool).map_err(invalid)?;
        if let Some(known) = view.members().get(id) {
            // The host may repeat a join that failed after its admission.
            if known.belongs() && known.pool.as_ref() == Some(&pool) {
                return Ok((Vec::new(), done()));
            }
            let text = format!(
                "node {id} is already known to the cluster: join its host with an empty data directory"
            );
            return Err(conflict(text));
        }
        let mut records = Vec::new();
        if !view.trust().is_approved(id) {
            records.push(self.draft_immutable(&view.trust().approval(id))?);
        }
        let body = AdmissionBody {
            v: 1,
            state: Admission::Admitted,
            name,
            addr,
            since_ms: now.wall.0,
            // A restricted host has no vote.
            learner: true,
            moved_to: None,
            fingerprint: None,
            behind_nat: false,
            timing_profile: None,
            needs_confirmed_ports: true,
            pool: Some(pool),
        };
        records.extend(self.draft(Kind::Admission, id.0, json_body(&body)?, now)?);
        Ok((records, done()))
    }
}

/// Checks the pool of a new or updated service, and returns warnings.
///
/// # Errors
/// Fails if the pool would change: its hosts keep the records that they have received, and would go on running the service.
pub(super) fn accept_pool(
    view: &View,
    old: Option<&Service>,
    new: &ServiceSpec,
) -> Result<Vec<String>, CommandError> {
    let pool = new.submitted.pool();
    if old.is_some_and(|old| old.pool() != pool) {
        let text = format!(
            "the label {POOL_LABEL} of service {} cannot be changed: remove the service, and create it again",
            new.name
        );
        return Err(invalid(text));
    }
    let mut warnings = Vec::new();
    if let Some(pool) = pool
        && !view.restricted_hosts().any(|(_, own)| own == pool)
    {
        warnings.push(format!(
            "pool {pool} has no hosts, so no task starts: `shoal token --pool {pool}` adds one"
        ));
    }
    for network in new.networks.iter().map(|attachment| attachment.network) {
        let Some(users) = view.attached().by_network.get(&network) else { continue };
        // A service without a pool can only differ from services that have one, which saves looking at the rest.
        let candidates = if pool.is_some() { users } else { &view.services().index().with_pool };
        let mut users = users.intersection(candidates).filter_map(|id| view.services().get(*id));
        warnings.extend(users.find(|other| other.pool() != pool).map(|other| {
            format!(
                "service {} cannot be reached over network {}: networks do not span pools. Publish a port instead",
                other.name(),
                view.networks().name_of(network).unwrap_or_default()
            )
        }));
    }
    Ok(warnings)
}
