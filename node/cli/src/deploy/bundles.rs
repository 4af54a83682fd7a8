//! Asks the cluster what the decision on a stack's bundle needs, applies that decision to a plan, and words it.

use std::collections::BTreeMap;

use shoal_compose::bundles::{Amounts, Decision, Host, Move, Separation, Situation};
use shoal_model::units::format_size;
use shoal_wire::v1::{HostRoom, ServiceChange, StackRoom};

use super::plan::{Plan, Purpose};
use super::volumes::Survey;
use crate::client::{Client, ClientError, Refusal};
use crate::exit::Outcome;
use crate::previous;

const OPT_IN: &str = "`x-shoal: {bundle: true}`";
const OPT_OUT: &str = "`x-shoal: {bundle: false}`";

/// Labels the services, and has the node check them.
///
/// The first check is of a stack to whose bundle nothing is added, which the node cannot refuse because of a bundle. It also
/// describes the hosts. A stack whose services are all in their bundle needs no second one.
pub(super) async fn decide_and_check(client: &Client, plan: &mut Plan) -> Outcome {
    let mut kept = Vec::from_iter(plan.cluster.services.iter());
    kept.retain(|(name, _)| !plan.removals.contains(name));
    kept.sort_by_key(|(_, service)| (&service.created_at, &service.id));
    let stored = kept.iter().map(|(name, service)| (String::clone(name), service.spec.clone()));
    let mut situation = Situation {
        stored: stored.collect(),
        by_age: kept.iter().map(|(name, _)| String::clone(name)).collect(),
        is_rollback: plan.purpose == Purpose::Rollback,
        ..Situation::default()
    };
    let unlabelled = plan.stack.clone();
    let first = unlabelled.decide_bundle(&situation);
    plan.stack.apply_bundle(&first);
    plan.check_services(client).await?;
    if first.is_open {
        let survey = Survey::take(client, &unlabelled).await?;
        situation.data_hosts = survey.data_hosts();
        situation.others = survey.others;
        situation.members_without_image_volumes = previous::list_members(client).await?;
    }
    if let Some(StackRoom { hosts }) = plan.room.take() {
        situation.hosts = Some(hosts.into_iter().map(convert).collect());
    }
    plan.bundle = unlabelled.decide_bundle(&situation);
    if plan.bundle.labels != first.labels {
        plan.stack.apply_bundle(&plan.bundle);
        match plan.try_services(client).await {
            Err(ClientError::Refused { reason: Refusal::Invalid | Refusal::Conflict, .. }) => {
                situation.was_refused = true;
                plan.bundle = unlabelled.decide_bundle(&situation);
                plan.stack = unlabelled;
                plan.stack.apply_bundle(&plan.bundle);
                plan.check_services(client).await?;
            }
            checked => checked?,
        }
    }
    add_moves(&plan.bundle, &mut plan.changes.services);
    Ok(())
}

/// The node plans each service against the present specs of the others, and so misses the moves of a join.
pub(super) fn add_moves(decision: &Decision, changes: &mut [ServiceChange]) {
    for change in changes {
        let moves = decision.moves.iter().any(|one| one.services.contains(&change.name));
        if moves && change.version.is_some() && change.moves.is_empty() {
            if change.restarts.is_empty() {
                change.restarts.push(change.name.clone());
            }
            change.moves.clone_from(&change.restarts);
        }
    }
}

fn convert(host: HostRoom) -> Host {
    let HostRoom { name, is_available, suitable, admitted, free, free_generic } = host;
    Host {
        name,
        is_available,
        suitable: suitable.into_iter().collect(),
        admitted: admitted.into_iter().collect(),
        free: Amounts {
            cpu_milli: free.cpu_milli,
            memory_bytes: free.memory_bytes,
            generic: free_generic,
        },
    }
}

fn join(names: &[String]) -> String {
    match names {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

/// The line of a plan that joins volumes.
pub(super) fn announce(plan: &Plan) -> Option<String> {
    let decision = &plan.bundle;
    let way_out = match plan.stack.bundle {
        None => format!(". {OPT_OUT} keeps them apart"),
        Some(_) => String::new(),
    };
    decision.joins.then(|| {
        format!(
            "+ bundle: {} run on one host, and their volumes fail over as one state{way_out}",
            join(&decision.services)
        )
    })
}

/// `sizes` has the bytes in each volume, where they are known.
pub(super) fn describe_move(
    Move { services, volumes, from, to }: &Move,
    sizes: &BTreeMap<String, u64>,
) -> String {
    let describe = |volume: &String| match sizes.get(volume) {
        Some(bytes) => format!("{volume} ({})", format_size(*bytes)),
        None => volume.clone(),
    };
    format!(
        "moves {} from {} to {} without loss, and restarts {} there. `shoal status` warns until then",
        join(&Vec::from_iter(volumes.iter().map(describe))),
        join(&Vec::from_iter(from.iter().cloned())),
        to.as_deref().unwrap_or("a host that can run all services"),
        join(services)
    )
}

pub(super) fn warnings(decision: &Decision) -> Vec<String> {
    let mut warnings = Vec::from_iter(decision.separation.iter().map(describe_separation));
    if !decision.without_backups.is_empty() {
        warnings.push(format!(
            "the backups of the bundle leave out the volumes of {}, as their labels request. After a restore, that data may not match the rest",
            join(&decision.without_backups)
        ));
    }
    warnings
}

fn describe_separation(Separation { services, obstacles, offer }: &Separation) -> String {
    let mut text = format!(
        "the data of {} is not one state: after a crash it can be from different moments, so that a database refers to files that no longer exist",
        join(services)
    );
    let mut by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for (service, obstacle) in obstacles {
        by_reason.entry(obstacle.to_string()).or_default().push(service.clone());
    }
    if !by_reason.is_empty() {
        let each =
            by_reason.iter().map(|(reason, names)| format!("{} ({reason})", names.join(", ")));
        text += &format!(". Not in a bundle: {}", Vec::from_iter(each).join("; "));
    }
    if !offer.is_empty() {
        text += &format!(
            ". To join {} in one bundle, add {OPT_IN} to the file; `false` ends this warning",
            join(offer)
        );
    }
    text
}
