//! The objects and fields that a caller may see.

use std::sync::Arc;

use serde_json::Value;
use shoal_model::access::allowance::AllowanceKind;
use shoal_model::access::fields::{self, Fields};
use shoal_model::access::role::{Permissions, Role};
use shoal_model::io::answers::{AssetInfo, ServiceInfo, TaskInfo};
use shoal_model::io::problem::{Problem, Subject};
use shoal_model::spec::files::{AssetKind, RedactedBytes};
use shoal_model::spec::schema::TaskTemplate;
use shoal_model::stack_record::CONFIG_SUFFIX;

use crate::caller::Caller;

#[derive(Clone)]
pub(crate) enum Scope {
    /// For admins, and for the node's own use.
    Unrestricted,
    /// An object is visible if the caller has this role for it. The role depends on the route.
    Restricted(Arc<Caller>, Role),
}

impl Scope {
    pub(crate) fn is_restricted(&self) -> bool {
        matches!(self, Self::Restricted(..))
    }

    pub(crate) fn allows(&self, check: impl FnOnce(&Permissions, Role) -> bool) -> bool {
        match self {
            Self::Unrestricted => true,
            Self::Restricted(caller, role) => check(&caller.permissions, *role),
        }
    }

    pub(crate) fn shows(&self, name: &str) -> bool {
        self.allows(|permissions, role| permissions.has_for(role, name))
    }

    pub(crate) fn shows_shared(&self, kind: AllowanceKind, name: &str) -> bool {
        self.shows(name) || self.allows(|permissions, role| permissions.shares(role, kind, name))
    }

    pub(crate) fn shows_private(&self, name: &str) -> bool {
        self.allows(|permissions, _| permissions.has_for(Role::Deployer, name))
    }

    /// Whether free text is visible, which may name any object.
    pub(crate) fn shows_texts(&self) -> bool {
        self.allows(|permissions, _| permissions.has_everywhere(Role::Viewer))
    }

    /// The viewer of a namespace sees only the warnings about its services.
    pub(crate) fn shows_warning(&self, warning: &Problem) -> bool {
        let is_own = |name| self.allows(|permissions, _| permissions.has_for(Role::Viewer, name));
        self.shows_texts() || matches!(&warning.subject, Subject::Service(name) if is_own(name))
    }

    pub(crate) fn restrict_service(&self, mut service: ServiceInfo) -> Option<ServiceInfo> {
        if self.shows_private(&service.name) {
            return Some(service);
        }
        if !self.shows(&service.name) {
            return None;
        }
        for spec in service.previous_spec.iter_mut().chain([&mut service.spec]) {
            spec.edit(|tree| fields::redact(fields::SERVICE, tree));
        }
        Some(service)
    }

    pub(crate) fn restrict_tasks(&self, mut tasks: Vec<TaskInfo>) -> Vec<TaskInfo> {
        tasks.retain(|task| self.shows(&task.service_name));
        // The tasks of a service are adjacent, and mostly share a template.
        let mut last: Option<(Arc<TaskTemplate>, Arc<TaskTemplate>)> = None;
        for task in tasks.iter_mut().filter(|task| !self.shows_private(&task.service_name)) {
            if !self.allows(|permissions, _| permissions.has_for(Role::Viewer, &task.service_name))
            {
                task.check_output = None;
            }
            last.take_if(|(original, _)| !Arc::ptr_eq(original, &task.template));
            let (_, public) = last.get_or_insert_with(|| {
                let json = redacted(fields::TASK_TEMPLATE, task.template.json.parse());
                (Arc::clone(&task.template), Arc::new(TaskTemplate::of(&json)))
            });
            task.template = Arc::clone(public);
        }
        tasks
    }

    pub(crate) fn restrict_assets(
        &self,
        kind: AssetKind,
        mut assets: Vec<AssetInfo>,
    ) -> Vec<AssetInfo> {
        let shared = match kind {
            AssetKind::Secret => AllowanceKind::Secret,
            AssetKind::Config => AllowanceKind::Config,
        };
        assets.retain(|asset| self.shows_shared(shared, &asset.name));
        for asset in assets.iter_mut().filter(|asset| !self.shows_private(&asset.name)) {
            // A removal must see which volumes another stack keeps, even if its user may only view that stack.
            let lists_volumes = asset
                .name
                .strip_suffix(CONFIG_SUFFIX)
                .is_some_and(|rest| rest.ends_with("_volumes-"));
            if kind == AssetKind::Secret || !lists_volumes {
                asset.content = RedactedBytes::default();
            }
            asset.spec = Arc::new(redacted(fields::ASSET, Value::clone(&asset.spec)).into());
        }
        assets
    }
}

fn redacted(fields: Fields, mut value: Value) -> Value {
    fields::redact(fields, &mut value);
    value
}
