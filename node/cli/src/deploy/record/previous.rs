//! While a member runs 0.7.0, the parts of a stack's record that its client knows are stored where that client reads them.
//!
//! Afterwards the nodes refuse that client where it would overlook a part, which a node of 0.7.0 cannot do.

use membership::feature::Feature;
use shoal_wire::v1::Member;

use super::{Parts, stored};
use crate::client::docker::Asset;
use crate::client::{Client, ClientError};
use crate::deploy::attempts;

/// Returns the changes that are left to store, which include all removals.
pub(super) async fn store_labels(
    client: &Client,
    stack: &str,
    configs: &[Asset],
    mut changes: Parts,
) -> Result<Parts, ClientError> {
    let members: Vec<Member> = client.get_as("/shoal/v1/members").await?;
    let is_previous = |member: &Member| {
        member.state != "left"
            && member.protocol_version.is_none_or(|own| own < Feature::SafeDefaults.since())
    };
    if !members.iter().any(is_previous) {
        return Ok(changes);
    }
    for (field, name) in stored::list_names(stack) {
        let Some(value) = changes.get(field).filter(|value| !value.is_null()) else { continue };
        let label = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let existing = configs.iter().find(|config| config.name() == name);
        attempts::store_label(client, &name, Some(stack), existing, &label).await?;
        changes.shift_remove(field);
    }
    Ok(changes)
}
