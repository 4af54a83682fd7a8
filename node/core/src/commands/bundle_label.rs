//! Checks the label with which a service joins a [bundle](crate::desired::bundle_label), and keeps it in updates that omit it.

use membership::feature::Feature;
use membership::member::Resources;
use placement::Host;
use serde_json::Value;
use shoal_model::io::command::{CommandError, invalid};
use shoal_model::spec::schema::SubmittedSpec;
use shoal_model::spec::sharing::refers_to;
use shoal_model::spec::volume_policy::WITH;
use shoal_model::spec::{ServiceSpec, bundle};

use crate::commands::require_feature;
use crate::desired::edits::set_label;
use crate::desired::services::{Service, Services};
use crate::view::View;
use crate::view::bundles::needs_room;
use crate::view::to_placement::request;
use crate::view::volume_placement::suits;

/// Gives a spec without the label the value that the service has. A client that does not know the label would otherwise split the
/// bundle, and so would a return to a version from before it was joined.
pub(crate) fn keep_bundle(spec: &mut Value, service: &Service) {
    let Some(value) = bundle::label(&service.submitted) else { return };
    let fields = SubmittedSpec::of(spec);
    if fields.label(WITH).is_none() && !bundle::is_shadowed(&fields) {
        set_label(spec, WITH, value);
    }
}

/// Returns whether the spec asks for another bundle than the stored one does.
///
/// # Errors
/// The new value is invalid.
pub(super) fn check_key(old: Option<&Service>, parsed: &ServiceSpec) -> Result<bool, CommandError> {
    let before = old.and_then(|old| bundle::label(&old.submitted));
    Ok(before != bundle::label(&parsed.submitted) && bundle::parse(&parsed.submitted)?.is_some())
}

/// Checks the service `new` against the others of its bundle in `after`. Returns a warning.
///
/// # Errors
/// The services cannot run on one host, and this change is the cause.
pub(super) fn check_bundle(
    view: &View,
    after: &Services,
    new: &Service,
    has_new_key: bool,
) -> Result<Option<String>, CommandError> {
    let (Some(spec), Ok(Some(key))) = (new.active(), bundle::parse(&new.submitted)) else {
        return Ok(None);
    };
    let refuse = |reason: &str| {
        invalid(format!(
            "label {WITH}: service {} cannot be in the bundle {key}, because {reason}. To keep its volumes separate, give the label an empty value. Nothing was changed",
            spec.name
        ))
    };
    let old = view.services().get(new.id);
    let before = old.map(|old| members(view.services(), old)).unwrap_or_default();
    let members = members(after, new);
    if let Some(exclusion) = spec.bundle_exclusion() {
        let was_included =
            old.and_then(Service::active).is_some_and(|old| old.bundle_exclusion().is_none());
        if has_new_key || was_included && before.len() > 1 {
            return Err(refuse(&exclusion.to_string()));
        }
        return Ok(was_included.then(|| format!("label {WITH} has no effect, because {exclusion}")));
    }
    if new.bundles.values().all(|bundle| bundle.labelled.is_none()) {
        return Ok(has_new_key.then(describe_lack_of_volumes));
    }
    if spec.has_only_image_volumes()
        && (has_new_key
            || !old.and_then(Service::active).is_some_and(ServiceSpec::has_only_image_volumes))
    {
        require_feature(view, Feature::SafeDefaults, "a bundle with the VOLUME of an image")?;
    }
    let is_known = |service: &&Service| before.iter().any(|known| known.id == service.id);
    let is_joining = members.len() > 1 && !members.iter().all(is_known);
    if let Some(conflict) = find_conflict(&members)
        && (is_joining || has_new_key || find_conflict(&before).is_none())
    {
        return Err(refuse(&conflict));
    }
    // A deploy updates one service at a time, so the services of a bundle may disagree about their hosts for a moment.
    match describe_lack_of_hosts(view, &members) {
        Some(reason) if is_joining => Err(refuse(&reason)),
        reason => Ok(reason.map(|reason| {
            format!("{reason}, which are one bundle: running tasks stay where they are, and after a failover not all of them start")
        })),
    }
}

pub(super) fn describe_lack_of_volumes() -> String {
    format!("label {WITH} has no effect: the service has no volume with a standby copy")
}

/// The service, and the others of its bundle. A predeploy job has the settings of its origin.
fn members<'s>(services: &'s Services, service: &'s Service) -> Vec<&'s Service> {
    let partners = service.bundle_partners().into_iter().filter_map(|id| services.get(id));
    [service].into_iter().chain(partners.filter(|other| other.origin.is_none())).collect()
}

fn specs<'s>(members: &[&'s Service]) -> Vec<&'s ServiceSpec> {
    members.iter().filter_map(|service| service.active()).collect()
}

/// Returns why the services exclude each other on every host, if they do.
fn find_conflict(members: &[&Service]) -> Option<String> {
    let specs = specs(members);
    let ports = |spec: &ServiceSpec| {
        let fixed = spec.host_ports.iter().filter(|port| port.published != 0 && needs_room(spec));
        Vec::from_iter(fixed.map(|port| (port.protocol, port.published)))
    };
    for (one, other) in specs.iter().flat_map(|one| specs.iter().map(move |other| (one, other))) {
        let is_same = one.name == other.name;
        if is_same && !(needs_room(one) && one.replicas > 1) {
            continue;
        }
        let pair = match is_same {
            true => format!("the replicas of {}", one.name),
            false => format!("{} and {}", one.name, other.name),
        };
        let mut rules = one.affinities.iter().filter(|rule| !rule.is_equality());
        if let Some(rule) = rules.find(|rule| refers_to(rule, &one.submitted, &other.submitted)) {
            return Some(format!("the constraint {rule} keeps {pair} apart"));
        }
        if let Some((_, port)) = ports(one).into_iter().find(|port| ports(other).contains(port)) {
            return Some(format!("{pair} publish the same host port {port}"));
        }
    }
    None
}

/// Returns why no host can run all the services, even without any other load.
fn describe_lack_of_hosts(view: &View, members: &[&Service]) -> Option<String> {
    if members.len() < 2 {
        return None;
    }
    let (cluster, specs) = (view.cluster(), specs(members));
    let requests =
        members.iter().filter_map(|service| Some(request(service.id, service.active()?)));
    let requests = Vec::from_iter(requests);
    let belongs = |host: &&Host| {
        view.members().get(host.id).is_some_and(|member| member.belongs())
            && view.pool_of(host.id).is_none()
    };
    let hosts = || cluster.hosts().filter(belongs);
    let mut names = Vec::from_iter(specs.iter().map(|spec| spec.name.as_str()));
    names.sort_unstable();
    let names = names.join(", ");
    let suits_all = |host: &&Host| requests.iter().all(|request| suits(cluster, request, host.id));
    if !hosts().any(|host| suits_all(&host)) {
        // A service that no host suits by itself would wait without a bundle too, for example until a host is labelled.
        let has_host = |request| hosts().any(|host| suits(cluster, request, host.id));
        return requests
            .iter()
            .all(has_host)
            .then(|| format!("no host satisfies the constraints and platforms of all of {names}"));
    }
    let fits = |host: &Host, amount: fn(&Resources) -> u64| {
        let lasting = specs.iter().filter(|spec| needs_room(spec));
        let each =
            lasting.map(|spec| amount(&spec.reservation).saturating_mul(spec.replicas.into()));
        // A host that reports no capacity sets no limit.
        amount(&host.capacity) == 0 || each.fold(0, u64::saturating_add) <= amount(&host.capacity)
    };
    let has_capacity = |host: &Host| {
        fits(host, |resources| resources.cpu_milli)
            && fits(host, |resources| resources.memory_bytes)
    };
    (!hosts().filter(suits_all).any(has_capacity))
        .then(|| format!("no host is large enough for the reservations of all of {names}"))
}
