//! What the CLI needs only to work with shoal 0.7.0.

use membership::feature::Feature;
use shoal_model::io::backups::MISSING_SERIES_PREFIX;
use shoal_wire::v1::{Member, Outage};

use crate::client::{Client, ClientError};

/// Its `shoal node add` passes this name of `--timeout` to `shoal join` on the new host, which may have a later version.
pub(crate) const JOIN_TIMEOUT_FLAG: &str = "wait";

/// Its nodes rotate the token after a removal only if the request has this parameter.
pub(crate) const ROTATE_TOKEN_PARAMETER: &str = "revoke=true";

pub(crate) fn runs_on(member: &Member) -> bool {
    member.protocol_version.is_some_and(|version| version < Feature::SafeDefaults.since())
}

/// The names of the members that run it.
pub(crate) async fn list_members(client: &Client) -> Result<Vec<String>, ClientError> {
    let mut members: Vec<Member> = client.get_as("/shoal/v1/members").await?;
    members.retain(|member| member.state != "left" && runs_on(member));
    Ok(members.into_iter().map(|member| member.name).collect())
}

/// For the routes that its nodes lack. Only an admin gets this error, and the caller goes on without the route.
pub(crate) fn lacks_route(error: &ClientError) -> bool {
    error.is_not_found()
}

/// Its nodes do not report the data that backups lack. Such an outage thus appears during an upgrade, which has not caused it.
pub(crate) fn is_unreported(outage: &Outage) -> bool {
    outage.kind == "backup" && outage.text.contains(MISSING_SERIES_PREFIX)
}
