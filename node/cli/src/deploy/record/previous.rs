//! While a member runs 0.7.0, the parts of a stack's record that its client knows are stored where that client reads them.
//!
//! Afterwards the nodes refuse that client where it would overlook a part, which a node of 0.7.0 cannot do.

use membership::feature::Feature;
use serde_json::Value;
use shoal_wire::v1::Member;

use super::stored;
use crate::client::docker::Asset;
use crate::client::{Client, ClientError};
use crate::deploy::attempts;

/// Returns false if the part is left to store. `configs` are those that have the part.
pub(super) async fn store_label(
    client: &Client,
    stack: &str,
    part: &str,
    value: &Value,
    configs: &[&Asset],
) -> Result<bool, ClientError> {
    let Some(name) = stored::config_name(stack, part) else { return Ok(false) };
    let members: Vec<Member> = client.get_as("/shoal/v1/members").await?;
    let is_previous = |member: &Member| {
        member.state != "left"
            && member.protocol_version.is_none_or(|own| own < Feature::SafeDefaults.since())
    };
    if !members.iter().any(is_previous) {
        return Ok(false);
    }
    let existing = configs.last().copied().filter(|config| config.name() == name);
    attempts::store_label(client, &name, Some(stack), existing, &value.to_string()).await?;
    Ok(true)
}
