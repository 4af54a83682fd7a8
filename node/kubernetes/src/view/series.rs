//! The objects of a resource in a compact form, from which they are built one at a time.
//!
//! Every pod repeats its workload's template, so all pods together can be a million times larger than the state.

use std::collections::BTreeMap;
use std::ops::Range;

use serde_json::Value;
use shoal_model::io::answers::MemberInfo;

use super::replicas::Replica;
use super::{Document, State, Workload, builtin, documents, endpoints, nodes, pods, workloads};
use crate::admit::convert;
use crate::json::{Json, without_nulls};
use crate::resources::{Resource, Storage};

/// The namespace, the name and the kind of a source.
pub(super) type SourceKey = [String; 3];

/// The part of the state that some objects are computed from.
pub(super) enum Source<'a> {
    Workload(&'a Workload),
    Document(&'a Document),
    Member(&'a MemberInfo),
    BuiltIn(Value),
}

/// Objects that differ only in their name, their uid and the labels that repeat these.
pub(super) struct Series<'a> {
    /// Orders the series of one source, together with `numbers`.
    pub stem: String,
    pub numbers: Range<u32>,
    content: Content<'a>,
}

enum Content<'a> {
    Object(Value),
    Replicas { workload: &'a Workload, first: Box<Replica<'a>>, state: &'a State, show: Show },
}

type Show = fn(&Workload, &Replica, &State) -> Option<Value>;

pub(super) fn sources<'a>(
    resource: &Resource,
    state: &'a State,
) -> BTreeMap<SourceKey, Source<'a>> {
    let key = |object: &Value| {
        [object.namespace(), object.name(), object["kind"].text()].map(str::to_owned)
    };
    match resource.kind {
        "Node" | "NodeMetrics" => {
            // Two members can have one name.
            let key =
                |member: &MemberInfo| [String::new(), member.name.clone(), member.id.to_string()];
            nodes::members(state).map(|member| (key(member), Source::Member(member))).collect()
        }
        kind if resource.storage == Storage::Document || kind.starts_with("Endpoint") => {
            let built_in = builtin::objects(kind, state).into_iter();
            let mut all =
                BTreeMap::from_iter(built_in.map(|object| (key(&object), Source::BuiltIn(object))));
            let stored = state.documents.iter();
            all.extend(
                stored.map(|document| (key(&document.stored.object), Source::Document(document))),
            );
            all
        }
        "Pod" | "Event" | "PodMetrics" | "Job" => {
            let source = |workload: &'a Workload| {
                let [namespace, name, kind] = key(&workload.stored.object);
                ([namespace, name, kind + &workload.service.info.name], Source::Workload(workload))
            };
            state.runs().map(source).collect()
        }
        _ => state
            .active()
            .map(|workload| (key(&workload.stored.object), Source::Workload(workload)))
            .collect(),
    }
}

/// Whether two states agree on everything that pods show of their hosts. A member's load changes with every task.
pub(super) fn have_same_hosts(before: &State, after: &State) -> bool {
    let is_same = |(old, new): (&MemberInfo, &MemberInfo)| {
        *old == MemberInfo { health: old.health.clone(), replicas: old.replicas, ..new.clone() }
    };
    before.members.len() == after.members.len()
        && before.members.iter().zip(&after.members).all(is_same)
}

impl<'a> Source<'a> {
    /// Whether its objects are certainly those of `other`, in two states with the same hosts. This saves building pods,
    /// which therefore must not depend on the time.
    pub(super) fn shows_same(
        &self,
        other: &Self,
        resource: &Resource,
        states: [&'a State; 2],
    ) -> bool {
        match (self, other, resource.kind) {
            (Self::Workload(old), Self::Workload(new), "Pod" | "Event") => {
                old.service == new.service
            }
            (Self::Document(old), Self::Document(new), "Endpoints" | "EndpointSlice") => {
                let [before, after] = states.map(|state| {
                    endpoints::candidates(&new.stored.object, state)
                        .map(|workload| &workload.service)
                });
                old.info == new.info && before.eq(after)
            }
            _ => false,
        }
    }

    /// In the order of a list.
    pub(super) fn series(self, resource: &Resource, state: &'a State) -> Vec<Series<'a>> {
        let mut all = match (self, resource.kind) {
            (Self::Workload(workload), "Pod") => {
                let show: Show =
                    |workload, replica, state| Some(pods::pod(workload, replica, state));
                of_replicas(workload, workload.pods(), state, show)
            }
            (Self::Workload(workload), "Event") => {
                let replicas = workload.replicas();
                let mut all = of_objects(
                    replicas.iter().flat_map(|replica| pods::container_events(workload, replica)),
                );
                all.extend(of_replicas(workload, replicas, state, pods::event));
                all
            }
            (Self::Workload(workload), "PodMetrics") => {
                of_replicas(workload, workload.replicas(), state, pods::metrics)
            }
            (Self::Workload(workload), "ReplicaSet") => {
                of_objects(workloads::replica_sets(workload, state.now))
            }
            (Self::Workload(workload), "ControllerRevision") => {
                of_objects(workloads::controller_revisions(workload))
            }
            (Self::Workload(workload), "Job") => of_objects(workloads::job(workload, state.now)),
            (Self::Workload(workload), _) => {
                of_objects([workloads::with_status(workload, state.now)])
            }
            (Self::Document(service), "Endpoints" | "EndpointSlice") => {
                of_objects(endpoints::of_service(resource.kind, service, state))
            }
            (Self::Document(document), _) => {
                of_objects([convert(documents::object(document, state), &resource.api_version())])
            }
            (Self::Member(member), "Node") => of_objects([nodes::node(member)]),
            (Self::Member(member), _) => of_objects(nodes::metrics(member, state)),
            (Self::BuiltIn(object), _) => of_objects([object]),
        };
        all.sort_by(|one, other| one.start().cmp(&other.start()));
        all
    }
}

fn of_objects<'a>(objects: impl IntoIterator<Item = Value>) -> Vec<Series<'a>> {
    let single = |object: Value| Series {
        stem: object.name().to_owned(),
        numbers: 0..1,
        content: Content::Object(object),
    };
    objects.into_iter().map(single).collect()
}

fn of_replicas<'a>(
    workload: &'a Workload,
    replicas: Vec<Replica<'a>>,
    state: &'a State,
    show: Show,
) -> Vec<Series<'a>> {
    let series = |first: Replica<'a>| {
        let (stem, numbers) = first.numbering();
        Series {
            stem: stem.to_owned(),
            numbers,
            content: Content::Replicas { workload, first: first.into(), state, show },
        }
    };
    replicas.into_iter().map(series).collect()
}

impl Series<'_> {
    pub(super) fn start(&self) -> (&str, u32) {
        (&self.stem, self.numbers.start)
    }

    /// The number of the object with this name, or of the one about the pod with this name.
    pub(super) fn number_of(&self, name: &str) -> Option<u32> {
        let offset = match &self.content {
            Content::Object(object) => {
                (object.name() == name || object["involvedObject"]["name"] == name).then_some(0)
            }
            Content::Replicas { first, .. } => first.offset_of(name),
        };
        Some(self.numbers.start + offset?)
    }

    /// `None` for a pod that has no event, or no metrics.
    pub(super) fn build(&self, number: u32) -> Option<Value> {
        let object = match &self.content {
            Content::Object(object) => object.clone(),
            Content::Replicas { workload, first, state, show } => {
                show(workload, &workload.repeat(first, number - self.numbers.start), state)?
            }
        };
        Some(without_nulls(object))
    }
}
