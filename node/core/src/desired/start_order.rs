//! The dependency graph of `shoal.after`: resolves the names and finds cycles.

use std::collections::BTreeSet;

use shoal_model::spec::ServiceSpec;

use crate::desired::services::{Service, Services};

pub(crate) struct Dependencies<'a> {
    pub services: &'a Services,
    /// A spec that is about to be stored. It replaces the service of its name.
    pub draft: Option<&'a ServiceSpec>,
}

impl<'a> Dependencies<'a> {
    pub(crate) fn of(services: &'a Services) -> Self {
        Self { services, draft: None }
    }

    /// The service that `from` means by `name`, preferably one of its stack. A service in a namespace or a pool sees only the
    /// services there: its users may not read others, and its hosts do not receive them.
    pub(crate) fn resolve(&self, from: &ServiceSpec, name: &str) -> Option<&'a ServiceSpec> {
        let named = |name: &str| {
            let draft = self.draft.filter(|draft| draft.name == name);
            draft.or_else(|| self.services.named(name)?.active())
        };
        let (namespace, pool) = (self.services.namespace_of(&from.name), from.submitted.pool());
        let is_visible = |to: &&ServiceSpec| {
            namespace.is_none_or(|_| self.services.namespace_of(&to.name) == namespace)
                && pool.is_none_or(|_| to.submitted.pool() == pool)
        };
        let in_stack = from.submitted.stack().and_then(|stack| named(&format!("{stack}_{name}")));
        in_stack.or_else(|| named(name)).filter(is_visible)
    }

    /// Returns the names on a cycle that begins with the dependency of `from` on `name`, and otherwise passes only
    /// services that `may_pass` accepts.
    pub(crate) fn find_cycle(
        &self,
        from: &'a ServiceSpec,
        name: &str,
        may_pass: impl Fn(&str) -> bool,
    ) -> Option<Vec<&'a str>> {
        // Depth-first search. `path` holds the ancestors of the service that is being visited.
        let (mut path, mut visited) = (vec![from.name.as_str()], BTreeSet::new());
        let mut pending = vec![(1, self.resolve(from, name)?)];
        while let Some((depth, spec)) = pending.pop() {
            path.truncate(depth);
            path.push(&spec.name);
            if spec.name == from.name {
                return Some(path);
            }
            if may_pass(&spec.name) && visited.insert(&spec.name) {
                let next = spec.after.iter().filter_map(|name| self.resolve(spec, name));
                pending.extend(next.map(|next| (depth + 1, next)));
            }
        }
        None
    }

    /// Concurrent edits can create a cycle. Returns it if `service` is its youngest member, whose dependency is ignored.
    pub(crate) fn ignored_cycle(&self, service: &'a Service, name: &str) -> Option<Vec<&'a str>> {
        let is_older = |other: &str| {
            let other = self.services.named(other);
            other.is_some_and(|other| (other.created, other.id) < (service.created, service.id))
        };
        self.find_cycle(service.active()?, name, is_older)
    }
}
