//! Lists the objects that a request selects, and their changes between two states.
//!
//! The iterators yield `None` for each object that they examine and leave out, so that every step is short.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::series::{Series, Source, SourceKey, have_same_hosts, sources};
use super::{State, events_api};
use crate::failure::ApiFailure;
use crate::json::{Json, estimate_bytes};
use crate::names::{POD_INDEX, POD_NAME};
use crate::resources::{EVENTS, Resource, Target};
use crate::selector::Selector;

/// The fields that differ within a series.
const IDENTITY: [&str; 3] = ["metadata.name", "involvedObject.name", "involvedObject.uid"];

pub type Steps<'a, T> = Box<dyn Iterator<Item = T> + Send + 'a>;
/// The type of a watch event, and its object.
pub type Event = (&'static str, Value);

/// An object before and after a change.
#[derive(Debug, Default)]
pub struct Change([Option<Value>; 2]);

impl Change {
    pub fn estimate_bytes(&self) -> usize {
        self.0.iter().flatten().map(estimate_bytes).sum()
    }
}

/// The place of an object in a list. Lists are ordered by namespace and name, and pods by workload and slot.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Position {
    source: SourceKey,
    stem: String,
    number: u32,
}

#[derive(Clone, Debug)]
pub struct Selection {
    resource: &'static Resource,
    /// Empty for all, like the name.
    namespace: String,
    name: String,
    labels: Selector,
    fields: Selector,
}

/// Builds all objects at once, which suits only simulations and tests.
pub fn list(resource: &'static Resource, state: &State) -> Vec<Value> {
    Selection::named(resource, "").objects(state, None).filter_map(|(_, object)| object).collect()
}

pub fn find(resource: &'static Resource, state: &State, name: &str) -> Option<Value> {
    Selection::named(resource, name).objects(state, None).find_map(|(_, object)| object)
}

impl Selection {
    /// Selects all objects if the name is empty.
    pub fn named(resource: &'static Resource, name: &str) -> Self {
        Self {
            resource,
            namespace: String::new(),
            name: name.to_owned(),
            labels: Selector::default(),
            fields: Selector::default(),
        }
    }

    /// # Errors
    /// A selector is invalid.
    pub fn parse(target: &Target, labels: &str, fields: &str) -> Result<Self, ApiFailure> {
        let fields = match target.resource.group {
            EVENTS => events_api::to_core_selector(fields),
            _ => fields.to_owned(),
        };
        Ok(Self {
            namespace: target.namespace.clone(),
            labels: Selector::parse(labels)?,
            fields: Selector::parse_fields(target.resource.kind, &fields)?,
            ..Self::named(target.resource, &target.name)
        })
    }

    /// The only name that it selects. Empty if it may select several.
    pub fn name(&self) -> &str {
        match self.name.as_str() {
            "" => self.fields.required_value("metadata.name").unwrap_or_default(),
            name => name,
        }
    }

    /// Lists the objects, beginning at `from`.
    pub fn objects<'a>(
        &'a self,
        state: &'a State,
        from: Option<Position>,
    ) -> Steps<'a, (Position, Option<Value>)> {
        let from = from.unwrap_or_default();
        let sources = self.sources(state, &|_| true).split_off(&from.source).into_iter();
        let all = sources.flat_map(move |(key, source)| {
            source.series(self.resource, state).into_iter().map(move |series| (key.clone(), series))
        });
        Box::new(all.flat_map(move |(source, series)| {
            let first = match (&source, &series.stem).cmp(&(&from.source, &from.stem)) {
                std::cmp::Ordering::Less => u32::MAX,
                std::cmp::Ordering::Equal => from.number,
                std::cmp::Ordering::Greater => 0,
            };
            self.narrow(&series, first.max(series.numbers.start)..series.numbers.end).map(
                move |number| {
                    let position =
                        Position { source: source.clone(), stem: series.stem.clone(), number };
                    (position, self.build(&series, number).map(|object| self.convert(object)))
                },
            )
        }))
    }

    /// The changes from one state to the next, in the namespaces that pass `is_visible`.
    pub fn changes<'a>(
        &'a self,
        before: Option<&'a State>,
        after: &'a State,
        is_visible: &(dyn Fn(&str) -> bool + Sync),
    ) -> Steps<'a, Option<Change>> {
        let mut old = before.map(|state| self.sources(state, is_visible)).unwrap_or_default();
        let comparable = before.filter(|before| have_same_hosts(before, after));
        let mut kept = Vec::new();
        for (key, new) in self.sources(after, is_visible) {
            match (old.remove(&key), comparable) {
                (Some(old), Some(before))
                    if old.shows_same(&new, self.resource, [before, after]) => {}
                (old, _) => kept.push((old, Some(new))),
            }
        }
        let removed = old.into_values().map(|source| (Some(source), None));
        let overlaps = removed.chain(kept).flat_map(move |(old, new)| {
            let old = old.zip(before).map(|(source, state)| source.series(self.resource, state));
            let new = new.map(|source| source.series(self.resource, after));
            align([old, new].map(Option::unwrap_or_default))
        });
        Box::new(overlaps.flat_map(move |overlap| {
            let numbers = self.changed_numbers(&overlap);
            numbers.map(move |number| {
                let [old, new] =
                    overlap.sides.each_ref().map(|side| self.build(side.as_ref()?, number));
                (old != new).then_some(Change([old, new]))
            })
        }))
    }

    /// The events for a change, which may be one of a wider selection. An object that stops matching counts as deleted,
    /// and a deletion precedes the addition of an object with the same name.
    pub fn events(&self, Change(sides): &Change) -> [Option<Event>; 2] {
        let event = |kind, object: &Value| (kind, self.convert(object.clone()));
        match sides.each_ref().map(|side| side.as_ref().filter(|object| self.matches(object))) {
            [Some(old), Some(new)] if old["metadata"]["uid"] == new["metadata"]["uid"] => {
                [None, Some(event("MODIFIED", new))]
            }
            [old, new] => {
                [old.map(|old| event("DELETED", old)), new.map(|new| event("ADDED", new))]
            }
        }
    }

    fn sources<'a>(
        &self,
        state: &'a State,
        is_visible: &dyn Fn(&str) -> bool,
    ) -> BTreeMap<SourceKey, Source<'a>> {
        let mut all = sources(self.resource, state);
        all.retain(|[namespace, ..], _| self.has_namespace(namespace) && is_visible(namespace));
        all
    }

    fn has_namespace(&self, namespace: &str) -> bool {
        self.namespace.is_empty() || self.namespace == namespace
    }

    fn changed_numbers(&self, Overlap { numbers, sides }: &Overlap) -> Range<u32> {
        if let [Some(old), Some(new)] = sides
            && numbers.len() > 1
            && old.build(numbers.start) == new.build(numbers.start)
        {
            return 0..0;
        }
        let selected = sides.iter().flatten().map(|series| self.narrow(series, numbers.clone()));
        selected.max_by_key(ExactSizeIterator::len).unwrap_or_default()
    }

    /// The part of `numbers` that may be selected. It builds at most one object.
    fn narrow(&self, series: &Series, numbers: Range<u32>) -> Range<u32> {
        let name = match (self.resource.kind, self.name()) {
            (_, "") => self.fields.required_value("involvedObject.name"),
            ("Event", name) => Some(name.rsplit_once('.').map_or(name, |(pod, _)| pod)),
            (_, name) => Some(name),
        };
        if let Some(name) = name {
            let number = series.number_of(name).filter(|number| numbers.contains(number));
            return number.map_or(0..0, |number| number..number + 1);
        }
        let may_match = |sample: Value| {
            self.labels
                .without(&[POD_NAME, POD_INDEX])
                .matches_labels(&sample["metadata"]["labels"])
                && self.fields.without(&IDENTITY).matches_fields(&sample)
        };
        if numbers.len() <= 1 || series.build(numbers.start).is_some_and(may_match) {
            numbers
        } else {
            0..0
        }
    }

    fn build(&self, series: &Series, number: u32) -> Option<Value> {
        series.build(number).filter(|object| self.matches(object))
    }

    fn matches(&self, object: &Value) -> bool {
        self.has_namespace(object.namespace())
            && (self.name.is_empty() || object.name() == self.name)
            && self.labels.matches_labels(&object["metadata"]["labels"])
            && self.fields.matches_fields(object)
    }

    fn convert(&self, object: Value) -> Value {
        if self.resource.group == EVENTS { events_api::from_core(object) } else { object }
    }
}

/// Numbers that belong to at most one old and one new series.
struct Overlap<'a> {
    numbers: Range<u32>,
    sides: [Option<Arc<Series<'a>>>; 2],
}

/// Cuts the old and the new series of a source wherever one of them begins or ends.
fn align(sides: [Vec<Series<'_>>; 2]) -> Vec<Overlap<'_>> {
    let sides = sides.map(|all| Vec::from_iter(all.into_iter().map(Arc::new)));
    let all = sides.iter().flatten();
    let cuts = BTreeSet::from_iter(
        all.flat_map(|series| [series.start(), (series.stem.as_str(), series.numbers.end)]),
    );
    let pieces = cuts.iter().zip(cuts.iter().skip(1)).filter(|(start, end)| start.0 == end.0);
    let overlaps = pieces.map(|(&(stem, start), &(_, end))| Overlap {
        numbers: start..end,
        sides: sides.each_ref().map(|all| {
            let begun = &all[..all.partition_point(|series| series.start() <= (stem, start))];
            begun
                .last()
                .filter(|series| series.stem == stem && series.numbers.contains(&start))
                .cloned()
        }),
    });
    overlaps.collect()
}
