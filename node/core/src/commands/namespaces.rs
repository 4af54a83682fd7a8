//! Commands that add, update and remove namespaces, and the enforcement of their policy in other commands.

use std::collections::BTreeSet;

use membership::id::{AssetId, NetworkId};
use membership::time::Now;
use serde_json::Value;
use shoal_model::access::allowance::{Allowance, AllowanceKind};
use shoal_model::access::namespace::{self, Namespace, Namespaces, Share, ShareChange};
use shoal_model::access::policy::{self, Checker, Names, Violation};
use shoal_model::io::command::{
    CommandError, Outcome, Reply, conflict, done, forbidden, invalid, not_found,
};
use shoal_model::io::problem::{Problem, ProblemKind, Subject};
use shoal_model::spec::document::Definition;
use shoal_model::spec::files::AssetKind;
use shoal_model::spec::json::name_of;
use shoal_model::spec::sharing::PRIORITIES;

use crate::commands::drafter::Drafter;
use crate::network::confinement::unconfined_warning;
use crate::records::json_body;
use crate::view::View;

/// Maximum number of allowances of one namespace.
const MAX_ALLOWANCES: usize = 256;
/// The network of the pods that are in no namespace. Earlier versions accepted a namespace of this name, so stored grants
/// must still parse.
const SHARED_NETWORK: &str = "kubernetes";
const MAX_WEIGHT: u32 = 1_000;
/// How many objects an error message lists.
const MAX_LISTED: usize = 10;

/// The type of an object that a namespace can own.
#[derive(Clone, Copy, Debug)]
pub(super) enum ObjectKind {
    Service,
    Asset(AssetKind),
    Network,
}

impl Names for View {
    fn network(&self, id: NetworkId) -> Option<&str> {
        self.networks().name_of(id)
    }

    fn asset(&self, kind: AssetKind, id: AssetId) -> Option<&str> {
        self.assets().get(kind, id).map(|asset| asset.name())
    }
}

/// Returns the namespace that owns an object, a description of the object, and its violations if it has any.
fn check<'n>(
    view: &View,
    namespaces: &'n Namespaces,
    kind: ObjectKind,
    spec: &Value,
) -> Option<(&'n Namespace, String, Vec<Violation>)> {
    let name = name_of(spec)?;
    let namespace = namespaces.owner(name)?;
    let checker = Checker::new(namespaces, namespace);
    let (noun, violations) = match kind {
        ObjectKind::Service => ("service", checker.service(spec, view)),
        ObjectKind::Asset(kind) => (kind.name(), checker.asset(kind, spec)),
        ObjectKind::Network => ("network", checker.network(spec)),
    };
    (!violations.is_empty()).then(|| (&**namespace, format!("{noun} {name}"), violations))
}

/// Refuses a spec that the policy of its namespace does not allow.
pub(super) fn enforce_policy(
    view: &View,
    kind: ObjectKind,
    spec: &Value,
) -> Result<(), CommandError> {
    check(view, &view.access().namespaces, kind, spec).map_or(Ok(()), |(namespace, object, all)| {
        Err(forbidden(policy::refusal(namespace, &object, &all)))
    })
}

/// Like `enforce_policy`, but a service may go on breaking those rules that its `stored` spec breaks and that older
/// versions of shoal lacked.
pub(super) fn enforce_service_policy(
    view: &View,
    spec: &Value,
    stored: impl FnOnce() -> Option<Value>,
) -> Result<(), CommandError> {
    let namespaces = &view.access().namespaces;
    let Some((namespace, object, mut all)) = check(view, namespaces, ObjectKind::Service, spec)
    else {
        return Ok(());
    };
    if let Some((.., known)) =
        stored().and_then(|stored| check(view, namespaces, ObjectKind::Service, &stored))
    {
        all.retain(|violation| !(violation.is_recent_rule && known.contains(violation)));
    }
    if all.is_empty() { Ok(()) } else { Err(forbidden(policy::refusal(namespace, &object, &all))) }
}

/// Like [`check`], for the definition of a document.
fn check_definition<'n>(
    view: &View,
    namespaces: &'n Namespaces,
    name: &str,
    definition: Option<&Definition>,
) -> Option<(&'n Namespace, String, Vec<Violation>)> {
    let namespace = namespaces.owner(name)?;
    let violations = Checker::new(namespaces, namespace).definition(definition?, view);
    (!violations.is_empty()).then(|| (&**namespace, name.to_owned(), violations))
}

/// Refuses a definition that the policy of its document's namespace does not allow.
pub(super) fn enforce_definition(
    view: &View,
    name: &str,
    definition: Option<&Definition>,
) -> Result<(), CommandError> {
    check_definition(view, &view.access().namespaces, name, definition)
        .map_or(Ok(()), |(namespace, object, all)| {
            Err(forbidden(policy::refusal(namespace, &object, &all)))
        })
}

/// The objects of a namespace, with their specs.
fn objects(view: &View, namespaces: &Namespaces, name: &str) -> Vec<(ObjectKind, Value)> {
    let owns = |object: &str| namespaces.owner(object).is_some_and(|owner| owner.name == name);
    let services =
        view.services().iter().filter(|service| service.origin.is_none() && owns(service.name()));
    let mut found: Vec<_> =
        services.map(|service| (ObjectKind::Service, service.api_spec.parse())).collect();
    for kind in [AssetKind::Secret, AssetKind::Config] {
        let assets = view.assets().of_kind(kind).filter(|asset| owns(asset.name()));
        found.extend(assets.map(|asset| (ObjectKind::Asset(kind), Value::clone(&asset.spec))));
    }
    let overlays = view.networks().iter().map(|network| &network.spec);
    let local = view.networks().engine_local().values().map(|network| &network.spec);
    let networks = overlays.chain(local).filter(|spec| owns(&spec.fields().name));
    found.extend(networks.map(|spec| (ObjectKind::Network, Value::clone(spec))));
    found
}

impl Drafter<'_> {
    pub(super) fn add_namespace(
        &mut self,
        name: String,
        allow: BTreeSet<Allowance>,
        now: Now,
    ) -> Outcome {
        namespace::check_name(&name).map_err(invalid)?;
        if name == SHARED_NETWORK {
            return Err(invalid(format!("the name {name} is reserved")));
        }
        let (existing, added) = (
            &self.env.view.access().namespaces,
            Namespace { name, allow, share: Share::default() },
        );
        // A namespace owns objects by the beginning of their names, so neither of two namespaces may own the other's
        // name.
        let alone = Namespaces::from_iter([added.clone()]);
        let inner = existing.iter().find(|other| alone.owner(&other.name).is_some());
        if let Some(other) = inner.or(existing.owner(&added.name).map(|owner| &**owner)) {
            let text = if other.name == added.name {
                format!("namespace {} already exists", other.name)
            } else {
                format!("namespace {} would overlap with namespace {}", added.name, other.name)
            };
            return Err(conflict(text));
        }
        self.write_namespace(&added, &added.allow, true, now)
    }

    pub(super) fn update_namespace(
        &mut self,
        name: &str,
        allow: BTreeSet<Allowance>,
        deny: &BTreeSet<Allowance>,
        now: Now,
    ) -> Outcome {
        let mut namespace = self.namespace(name)?.clone();
        if let Some(missing) = deny.iter().find(|allowance| !namespace.allow.contains(allowance)) {
            let similar = namespace.allow.iter().filter(|allowance| allowance.kind == missing.kind);
            let similar = Vec::from_iter(similar.take(MAX_LISTED).map(ToString::to_string));
            let advice = if similar.is_empty() {
                "`shoal namespace ls` lists them".to_owned()
            } else {
                format!(
                    "it still has {}, and each can only be removed as a whole",
                    similar.join(", ")
                )
            };
            let text = format!("namespace {name} has no allowance {missing}: {advice}");
            return Err(not_found(text));
        }
        let is_replaced = |old: &Allowance| allow.iter().any(|new| set_same_limit(old, new));
        namespace.allow.retain(|allowance| !deny.contains(allowance) && !is_replaced(allowance));
        namespace.allow.extend(allow.iter().cloned());
        self.write_namespace(&namespace, &allow, !deny.is_empty(), now)
    }

    pub(super) fn set_share(&mut self, name: &str, change: ShareChange, now: Now) -> Outcome {
        let mut namespace = self.namespace(name)?.clone();
        namespace.share = namespace.share.with(change);
        if !PRIORITIES.contains(&namespace.share.max_priority)
            || namespace.share.weight > MAX_WEIGHT
        {
            let (min, max) = PRIORITIES.into_inner();
            return Err(invalid(format!(
                "a weight is at most {MAX_WEIGHT}, and a priority is from {min} to {max}"
            )));
        }
        self.write_namespace(&namespace, &BTreeSet::new(), false, now)
    }

    pub(super) fn remove_namespace(&mut self, name: &str, now: Now) -> Outcome {
        self.namespace(name)?;
        let users = self.env.view.access().users.iter().map(|(_, user)| user);
        let users = users.filter(|user| {
            user.grants.values().any(|grant| grant.namespace.as_deref() == Some(name))
        });
        let users: Vec<&str> = users.map(|user| user.name.as_str()).take(MAX_LISTED).collect();
        if !users.is_empty() {
            let text = format!(
                "namespace {name} is granted to {}: revoke those grants first with `shoal user revoke`",
                users.join(", ")
            );
            return Err(conflict(text));
        }
        let key = Namespace::key(name);
        Ok((Vec::from_iter(self.draft(key.kind, key.id, None, now)?), done()))
    }

    fn namespace(&self, name: &str) -> Result<&Namespace, CommandError> {
        let found = self.env.view.access().namespaces.get(name);
        found.ok_or_else(|| not_found(format!("namespace {name} not found")))
    }

    /// Validates a namespace and drafts its record. `added` has the allowances that this command grants. With
    /// `is_stricter`, the namespace is refused if it would forbid one of its existing objects.
    fn write_namespace(
        &mut self,
        namespace: &Namespace,
        added: &BTreeSet<Allowance>,
        is_stricter: bool,
        now: Now,
    ) -> Outcome {
        let (view, name) = (&self.env.view, &namespace.name);
        if namespace.allow.len() > MAX_ALLOWANCES {
            let text = format!("a namespace has at most {MAX_ALLOWANCES} allowances");
            return Err(invalid(text));
        }
        // The set is sorted, so two values for the same limit are adjacent.
        let mut neighbours = added.iter().zip(added.iter().skip(1));
        if let Some((one, other)) = neighbours.find(|(one, other)| set_same_limit(one, other)) {
            return Err(invalid(format!("{one} contradicts {other}: pass only one of them")));
        }
        let namespaces = view.access().namespaces.with(namespace.clone());
        let objects = if is_stricter { objects(view, &namespaces, name) } else { Vec::new() };
        let found = objects.iter().filter_map(|(kind, spec)| check(view, &namespaces, *kind, spec));
        let documents =
            if is_stricter { view.documents().defining().collect() } else { Vec::new() };
        let documents = documents.into_iter().filter_map(|document| {
            check_definition(view, &namespaces, &document.name, document.definition.as_ref())
        });
        let found = found.chain(documents.filter(|(owner, ..)| owner.name == *name));
        let lines = found.flat_map(|(_, object, all)| {
            all.into_iter().map(move |violation| format!("\n  {object}: {violation}"))
        });
        let lines: String = lines.take(MAX_LISTED).collect();
        if !lines.is_empty() {
            let text = format!(
                "nothing was changed, because namespace {name} would refuse existing objects:{lines}"
            );
            return Err(conflict(text));
        }
        let risky = added.iter().filter(|allowance| allowance.may_give_root());
        let warnings = risky
            .map(|allowance| {
                format!("with {allowance}, deployers of {name} may become root on the hosts")
            })
            .chain(overlap_warnings(&namespaces, name, added))
            .chain((!namespace.is_confined()).then(|| unconfined_warning(name)))
            .collect();
        let key = Namespace::key(name);
        let record = self.draft(key.kind, key.id, json_body(&namespace.body())?, now)?;
        Ok((Vec::from_iter(record), Reply::Done { warnings }))
    }
}

fn set_same_limit(one: &Allowance, other: &Allowance) -> bool {
    matches!(one.kind, AllowanceKind::Max(_)) && one.kind == other.kind
}

fn overlap_warnings(
    namespaces: &Namespaces,
    name: &str,
    added: &BTreeSet<Allowance>,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for other in namespaces.iter().filter(|other| other.name != name) {
        for own in added {
            warnings.extend(other.allow.iter().find(|theirs| own.overlaps(theirs)).map(|theirs| {
                format!(
                    "{own} overlaps with {theirs} of namespace {}, so each team can take the other's traffic",
                    other.name
                )
            }));
        }
    }
    warnings.truncate(MAX_LISTED);
    warnings
}

/// Warns about objects that violate their namespace's policy. They were changed on a node that had not received it.
pub(crate) fn violation_warnings(view: &View) -> Vec<Problem> {
    let namespaces = &view.access().namespaces;
    let services = view
        .services()
        .iter()
        .filter(|service| service.namespace.is_some() && service.origin.is_none());
    let found = services.filter_map(|service| {
        let (namespace, object, all) =
            check(view, namespaces, ObjectKind::Service, &service.api_spec.parse())?;
        let first = all.first().map(ToString::to_string).unwrap_or_default();
        let text = format!("{object} violates the policy of namespace {}: {first}", namespace.name);
        Some(Problem::new(
            ProblemKind::Namespace,
            Subject::Service(service.name().to_owned()),
            text,
        ))
    });
    let reserved = namespaces.get(SHARED_NETWORK).map(|_| {
        format!("namespace {SHARED_NETWORK} owns the network of all pods outside namespaces: move its objects to another namespace, and remove it")
    });
    found.chain(ProblemKind::Namespace.of_cluster(reserved)).collect()
}
