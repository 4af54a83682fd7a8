//! The growth of a cluster. From its second host on, volumes need standby copies.

use membership::id::NodeId;

use crate::backups::Lineage;
use crate::view::View;
use crate::view::members::MemberEntry;

/// Whether the cluster has ever had two hosts. The admission of a host stays on record after it has left or was removed.
pub(crate) fn has_had_second_host(view: &View, me: NodeId) -> bool {
    let others = view.members().iter().filter(|(id, _)| *id != me);
    // Each restore replaces one host with another.
    let lineage = Lineage::read(view.registers().get(&Lineage::KEY));
    let is_replaced = |member: &MemberEntry| {
        member.is_removed()
            && member
                .admission
                .as_ref()
                .is_some_and(|admission| admission.since_ms <= lineage.restored.0)
    };
    others
        .enumerate()
        .any(|(index, (_, member))| index >= lineage.restores.len() || !is_replaced(member))
}
