//! The part of a deploy's plan from which the client decides whether the stack's services can be one bundle.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use shoal_core::query::deploy::ServicePreview;
use shoal_core::what_if::{HostRoom, Snapshot};
use shoal_model::io::command::CommandError;

use crate::state::Api;
use crate::v1;

pub(super) struct Question {
    /// The drafts, and the stored services of their stack.
    services: BTreeSet<ServiceId>,
}

impl Question {
    /// Returns `None` if no draft has a local volume.
    pub(super) async fn prepare(
        api: &Api,
        stack: &str,
        drafts: &[Result<ServicePreview, CommandError>],
    ) -> Option<Self> {
        if drafts.iter().flatten().all(|draft| draft.spec.local_volumes.is_empty()) {
            return None;
        }
        let stored = api.backend.services().await;
        let own = stored.iter().filter(|service| service.spec.fields().stack() == Some(stack));
        let drafted = drafts.iter().flatten().map(|draft| draft.id);
        let services = own.map(|service| service.id).chain(drafted).collect();
        Some(Self { services })
    }

    /// `after` has the drafts.
    pub(super) fn answer(self, after: &Snapshot) -> v1::StackRoom {
        let convert = |host: HostRoom| {
            let HostRoom { name, is_available, suitable, admitted, free, free_generic } = host;
            v1::HostRoom { name, is_available, suitable, admitted, free, free_generic }
        };
        let hosts = after.room_for(&self.services).into_iter().map(convert).collect();
        v1::StackRoom { hosts }
    }
}
