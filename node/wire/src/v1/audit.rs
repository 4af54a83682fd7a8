//! The entries of the audit log, and queries over them. docs/operations/security.md describes the keys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use shoal_model::rfc3339;
use shoal_model::slot::truncate_middle;

/// Maximum number of entries in one response.
pub const MAX_AUDIT_ENTRIES: usize = 1000;
/// With these limits a line fits into a peer request, and [`MAX_AUDIT_ENTRIES`] lines into a response.
const MAX_OBJECT_BYTES: usize = 200;
const MAX_REASON_BYTES: usize = 500;
pub const MAX_AUDIT_FIELDS: usize = 16;
const MAX_FIELD_BYTES: usize = 64;

/// One audited request. It holds names, but no value of a field and no header.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AuditEntry {
    /// In RFC 3339 format of fixed width, by the clock of `node`.
    pub time: String,
    pub id: String,
    pub node: String,
    pub user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub credential: String,
    pub source: String,
    pub action: String,
    pub object: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<String>,
    /// The HTTP status. `None` until the request has ended.
    pub status: Option<u16>,
    /// The reason for a refusal.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// How many entries the rate limit dropped before this one.
    #[serde(skip_serializing_if = "is_zero")]
    pub skipped: u64,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

impl AuditEntry {
    pub fn is_denied(&self) -> bool {
        !self.reason.is_empty()
    }

    pub fn to_line(&self) -> String {
        // JSON would expand each of these characters.
        let shorten = |text: &str, limit| {
            truncate_middle(
                &text.replace('"', "'").replace(|c: char| c.is_control() || c == '\\', "?"),
                limit,
            )
        };
        let fields = self.fields.iter().take(MAX_AUDIT_FIELDS);
        let bounded = Self {
            action: shorten(&self.action, MAX_FIELD_BYTES),
            object: shorten(&self.object, MAX_OBJECT_BYTES),
            reason: shorten(&self.reason, MAX_REASON_BYTES),
            fields: fields.map(|field| shorten(field, MAX_FIELD_BYTES)).collect(),
            ..self.clone()
        };
        serde_json::to_string(&bounded).unwrap_or_default()
    }
}

/// Selects the latest entries that meet all conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditQuery {
    /// In milliseconds since the Unix epoch. Both bounds are inclusive.
    pub since: Option<u64>,
    pub until: Option<u64>,
    pub user: Option<String>,
    pub namespace: Option<String>,
    pub denied: bool,
}

impl AuditQuery {
    pub fn matches(&self, entry: &AuditEntry) -> bool {
        let time = Self::millis(entry);
        self.since.is_none_or(|since| time >= since)
            && self.until.is_none_or(|until| time <= until)
            && self.user.as_ref().is_none_or(|user| user.eq_ignore_ascii_case(&entry.user))
            && self
                .namespace
                .as_ref()
                .is_none_or(|name| name.eq_ignore_ascii_case(&entry.namespace))
            && (!self.denied || entry.is_denied())
    }

    /// A quick test that every matching line passes.
    pub fn may_match(&self, line: &str) -> bool {
        let mut texts = self.user.iter().chain(&self.namespace);
        texts.all(|text| line.to_ascii_lowercase().contains(&text.to_ascii_lowercase()))
            && (!self.denied || line.contains("\"reason\""))
    }

    /// The time of an entry, in the unit of `since` and `until`.
    pub fn millis(entry: &AuditEntry) -> u64 {
        rfc3339::parse(&entry.time)
            .and_then(|nanos| u64::try_from(nanos / 1_000_000).ok())
            .unwrap_or(0)
    }

    /// Keeps one line of each entry, preferably the one with the result. Returns the latest entries, oldest first.
    pub fn merge(lines: impl IntoIterator<Item = AuditEntry>) -> Vec<AuditEntry> {
        let mut by_id = BTreeMap::<String, AuditEntry>::new();
        for line in lines {
            let rank = |entry: &AuditEntry| {
                (entry.status.is_none(), entry.time.clone(), entry.node.clone())
            };
            if by_id.get(&line.id).is_none_or(|known| rank(&line) < rank(known)) {
                by_id.insert(line.id.clone(), line);
            }
        }
        let mut entries: Vec<AuditEntry> = by_id.into_values().collect();
        entries.sort_by(|a, b| a.time.cmp(&b.time));
        entries.split_off(entries.len().saturating_sub(MAX_AUDIT_ENTRIES))
    }
}
