//! Builds the [rules](PolicyRules) with which this host enforces network policies.
//!
//! Egress rules apply on the client's host, and ingress rules on the server's. `identity` describes each task as policies
//! see it, and [`resolve`] turns selectors into addresses.
//!
//! The edge cases are:
//! - A host that cannot load its rules, or lacks `br_netfilter`, does not start selected tasks; they fail after 30 s.
//!   Its earlier rules stay, and can cut off a pod that restarts meanwhile.
//! - A client that the host has not heard of yet is denied for that moment, and TCP retransmits.
//! - The tasks of a member that is down no longer match as peers, but their open connections stay.
//! - A host that is cut off keeps its last policies. Released addresses are reused last, and after 10 s at the
//!   earliest, so that outdated rules rarely match another task.
//! - The label `shoal.allow-from` arrives with its service, whereas a pod can reach a host before its policy.
//! - Connections from a node's own processes to its node ports pass. So does an Ingress, because the built-in proxy is
//!   no pod that a rule could name.

pub mod identity;
pub mod resolve;

use std::sync::Arc;

use shoal_model::io::network::config::DesiredNetworkConfig;
use shoal_model::io::network::policy::PolicyRules;
use shoal_model::io::problem::{Problem, ProblemKind};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::network_policy::{Peer, allow_from};

use self::resolve::Inventory;
use crate::desired::start_order::Dependencies;
use crate::env::Env;
use crate::network::networking::Networking;
use crate::tasks::Tasks;
use crate::tasks::own_slot::{OwnSlot, Stage};
use crate::view::View;

impl Networking {
    /// Returns `None` if the cluster has no policy.
    pub(super) fn build_policy_rules(
        &mut self,
        env: &Env,
        tasks: &Tasks,
        config: &DesiredNetworkConfig,
    ) -> Option<Arc<PolicyRules>> {
        if !env.view.has_network_policies() && !self.still_needs_policy_rules(tasks) {
            self.identities.clear();
            return None;
        }
        let found = identity::list_tasks(env, tasks, &self.identities);
        self.identities = found.iter().map(|task| (task.id, Arc::clone(&task.identity))).collect();
        let documents = env.view.documents();
        let inventory = Inventory::new(&found, |name| identity::namespace_labels(documents, name));
        let mut rules = inventory.resolve(documents.network_policies(), config);
        // A container can outlive its task for a moment, so a released address stays closed until it may be reused.
        if let Some(previous) = &self.config.policies {
            for (filter, before) in
                [(&mut rules.ingress, &previous.ingress), (&mut rules.egress, &previous.egress)]
            {
                let cooling = self.addresses.cooling();
                filter.isolated.extend(cooling.filter(|address| before.isolated.contains(address)));
            }
        }
        Some(Arc::new(rules))
    }

    /// After the last policy is gone, a start may still wait for the rules, and a removed service may still have tasks.
    fn still_needs_policy_rules(&self, tasks: &Tasks) -> bool {
        let mut runs = tasks.slots().values().flat_map(OwnSlot::runs);
        let has_label =
            |task| self.identities.get(&task).is_some_and(|identity| identity.allow_from.is_some());
        self.config.policies.is_some()
            && (runs.any(|run| matches!(run.stage, Stage::Starting(_)) || has_label(run.id()))
                || tasks.stopping().keys().copied().any(has_label))
    }
}

/// Names the labels that do not work as written.
pub(crate) fn warnings(view: &View) -> Vec<Problem> {
    let mut warnings = Vec::new();
    let labelled = view.services().index().with_allow_from.iter();
    for spec in labelled.filter_map(|id| view.services().active_spec(*id)) {
        let problems = label_problems(view, spec).into_iter();
        warnings.extend(
            problems.map(|text| Problem::of_service(ProblemKind::Network, &spec.name, text)),
        );
    }
    warnings
}

fn label_problems(view: &View, spec: &ServiceSpec) -> Vec<String> {
    let rules = match allow_from::parse(spec.submitted.label(allow_from::LABEL).unwrap_or_default())
    {
        Ok(rules) => rules,
        Err(error) => return vec![format!("{error}. No other service can connect to it")],
    };
    let services = Dependencies::of(view.services());
    let describe = |peer: &Peer| match peer {
        Peer::Service(name) if services.resolve(spec, name).is_none() => {
            Some(format!("{} names the service {name}, which does not exist", allow_from::LABEL))
        }
        _ => None,
    };
    rules.iter().flat_map(|rule| &rule.peers).filter_map(describe).collect()
}
