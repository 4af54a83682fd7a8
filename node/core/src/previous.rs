//! What is needed only for members that run 0.7.0.

use membership::feature::Feature;
use shoal_model::slot::TaskStatus;

use crate::view::View;
use crate::view::members::MemberEntry;

/// A member whose profile has not arrived counts too, unless it is down.
pub(crate) fn may_run_previous_release(member: &MemberEntry) -> bool {
    let profile = member.profile.as_ref();
    profile.map_or(member.state.holds_claims(), |profile| !profile.supports(Feature::SafeDefaults))
}

/// 0.7.0 understands a reason only as its sentence. Gossip brings a fact to every member, so one such member decides for all.
pub(crate) fn adapt_reasons<'a>(view: &View, tasks: impl Iterator<Item = &'a mut TaskStatus>) {
    if view.members().iter().any(|(_, member)| may_run_previous_release(member)) {
        tasks.for_each(TaskStatus::reduce_to_sentences);
    }
}
