//! Keeps a second copy of a project from taking the requests of the first. Of two equal routes, one gets all requests.

use shoal_model::spec::routes;
use shoal_model::spec::schema::SubmittedSpec;

use super::plan::Plan;
use super::refuse_any;
use crate::exit::Outcome;

/// The rule, the priority and the entry points of each route.
fn keys_of(spec: &SubmittedSpec) -> Vec<(String, i64, bool, bool)> {
    let routes = routes::of_spec(spec).0.into_iter();
    routes.map(|route| (route.rule.to_string(), route.priority, route.http, route.https)).collect()
}

/// Refuses a route that the stack does not have yet, and that one of the `others` has.
pub(super) fn check(plan: &Plan, others: &[SubmittedSpec]) -> Outcome {
    let stored =
        plan.cluster.services.keys().map(|name| SubmittedSpec::of(plan.cluster.spec_of(name)));
    let own = Vec::from_iter(stored.flat_map(|spec| keys_of(&spec)));
    let taken = Vec::from_iter(others.iter().map(|spec| (&spec.name, keys_of(spec))));
    let mut reasons = Vec::new();
    for (service, _) in plan.changed() {
        for key in keys_of(&service.fields()).iter().filter(|key| !own.contains(key)) {
            let owner = taken.iter().find(|(_, keys)| keys.contains(key));
            reasons
                .extend(owner.map(|(owner, _)| {
                    format!("{}: service {owner} routes {}", service.key, key.0)
                }));
        }
    }
    refuse_any(
        "a route could take all requests from another stack. Change its rule or, if that is intended, give it a higher `priority` label",
        &reasons,
    )
}
