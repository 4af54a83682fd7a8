//! `/shoal/v1/audit`: the merged audit logs of all members. Also logs the joins of hosts, which no request causes here.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::Json;
use axum::extract::RawQuery;
use shoal_model::io::Notice;
use tokio::sync::broadcast::error::RecvError;

use crate::audit::{AuditEntry, AuditQuery};
use crate::error::ApiError;
use crate::extensions::peers;
use crate::node_view::NodeView;
use crate::state::Api;
use crate::v1;

/// The route of a node's own files. Other nodes may request it.
pub(crate) const LOCAL_PATH: &str = "/shoal/v1/audit/local";
/// A member may have to search all its files.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a new member has to record its admission.
const ADMISSION_DELAY: Duration = Duration::from_secs(2);
const ADMISSION_ATTEMPTS: usize = 15;

pub(crate) async fn of_this_node(
    api: Api,
    RawQuery(query): RawQuery,
) -> Result<Json<Vec<AuditEntry>>, ApiError> {
    let query: AuditQuery = serde_urlencoded::from_str(&query.unwrap_or_default())
        .map_err(|error| ApiError::bad_request(format!("cannot read the query: {error}")))?;
    let Some(log) = api.backend.audit() else { return Ok(Json(Vec::new())) };
    let read = log.read(query).await;
    read.map(Json)
        .map_err(|error| ApiError::unavailable(format!("cannot read the audit log: {error}")))
}

pub(crate) async fn of_cluster(
    api: Api,
    RawQuery(query): RawQuery,
) -> Result<Json<v1::Audit>, ApiError> {
    let path = format!("{LOCAL_PATH}?{}", query.as_deref().unwrap_or_default());
    let asking = peers::get_from_all_within::<Vec<AuditEntry>>(&api, &path, SEARCH_TIMEOUT);
    let (own, responses) = tokio::join!(of_this_node(api.clone(), RawQuery(query)), asking);
    let (mut lines, mut unresponsive) = (own?.0, Vec::new());
    for (member, entries) in responses {
        match entries {
            Some(entries) => lines = AuditQuery::merge(lines.into_iter().chain(entries)),
            None => unresponsive.push(member.name),
        }
    }
    Ok(Json(v1::Audit { entries: lines, unresponsive }))
}

/// Logs each host that joins while this process runs. All members use the same id, so a query shows one entry.
pub(crate) async fn record_joins(node: &NodeView) {
    let Some(log) = node.audit() else { return std::future::pending().await };
    let (mut notices, started) = (node.notices(), shoal_system::clock::wall_now());
    let (mut seen, mut new, mut attempts) = (BTreeSet::new(), BTreeSet::new(), 0);
    let mut check_at = tokio::time::Instant::now();
    loop {
        tokio::select! {
            notice = notices.recv() => match notice {
                Ok(Notice::Member { id, .. }) if seen.insert(id) => {
                    new.insert(id);
                    attempts = 0;
                }
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            },
            () = tokio::time::sleep_until(check_at), if !new.is_empty() && attempts < ADMISSION_ATTEMPTS => {
                (check_at, attempts) = (tokio::time::Instant::now() + ADMISSION_DELAY, attempts + 1);
                let members = node.members().await.into_iter().filter(|member| member.created.0 > 0);
                let joined = members.filter(|member| new.remove(&member.id) && member.created >= started && !member.is_me);
                let lines = joined.map(|member| AuditEntry {
                    id: format!("join-{}", member.id),
                    user: "(node)".to_owned(),
                    source: member.addr,
                    object: member.name,
                    status: Some(200),
                    ..log.new_entry("node join")
                });
                log.journal.store(lines.map(|entry| entry.to_line()).collect(), false).await;
            }
        }
    }
}
