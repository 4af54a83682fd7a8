//! The audit entry of one request. It is written before the request takes effect, and again with the result.

use std::sync::Mutex;

use axum::http::StatusCode;
use shoal_model::access::namespace::check_name;
use shoal_model::access::role::{Permissions, Role};
use shoal_system::lock::locked;

use crate::audit::{AuditEntry, AuditLog};
use crate::caller::{Caller, Identity};
use crate::error::ApiError;
use crate::journal::Receipt;
use crate::v1::MAX_AUDIT_FIELDS;

/// Per user and minute. All anonymous clients count as one user.
const MAX_REFUSALS: u32 = 120;
/// Per minute, for identical requests that change nothing.
const MAX_REPETITIONS: u32 = 10;

/// When a route is audited. Refusals always are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Audit {
    Never,
    /// The request reads something sensitive. It does not wait for a disk.
    Read,
    /// The entry is written before the handler runs.
    Change,
    /// The handler names the object first. The entry is written before its first command.
    NamedChange,
    /// A client repeats the request until it is done, so it gets one entry a minute.
    Polled,
}

#[derive(Debug)]
pub(crate) struct RequestLog {
    log: AuditLog,
    audit: Audit,
    permissions: Permissions,
    /// Whether the request waits until its entry is stored. A client of the socket is root on this host and could stop
    /// the entry anyway, so only its response waits.
    waits: bool,
    is_admin: bool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    entry: AuditEntry,
    has_begun: bool,
    is_foreign: bool,
    /// Whether entries of their own name what the request has read.
    is_itemised: bool,
    receipt: Option<Receipt>,
}

impl RequestLog {
    pub(crate) fn new(log: AuditLog, caller: &Caller, audit: Audit, action: &str) -> Self {
        let credential = match &caller.identity {
            Identity::User { id, credential, session, .. } => {
                let via = if session.is_some() { " (dashboard)" } else { "" };
                format!("{} {}{via}", credential.kind.name(), &format!("{:032x}", id.0)[..12])
            }
            _ => String::new(),
        };
        let (user, source) = (caller.name().to_owned(), caller.source.clone());
        let entry = AuditEntry { user, credential, source, ..log.new_entry(action) };
        Self {
            log,
            audit,
            permissions: caller.permissions.clone(),
            waits: !matches!(caller.identity, Identity::Local),
            is_admin: caller.is_admin(),
            state: Mutex::new(State { entry, ..State::default() }),
        }
    }

    /// Names something that is in no namespace, such as a node, a user or a path.
    pub(crate) fn set_subject(&self, subject: &str) {
        subject.clone_into(&mut locked(&self.state).entry.object);
    }

    /// Names a service, secret, config, network, volume or namespace.
    pub(crate) fn set_object(&self, name: &str) {
        let entry = &mut locked(&self.state).entry;
        name.clone_into(&mut entry.object);
        entry.namespace = self.namespace_of(name);
    }

    /// Names a namespace that does not exist yet.
    pub(crate) fn set_new_namespace(&self, name: &str) {
        self.set_subject(name);
        if check_name(name).is_ok() {
            name.clone_into(&mut locked(&self.state).entry.namespace);
        }
    }

    fn namespace_of(&self, object: &str) -> String {
        self.permissions
            .namespaces()
            .owner(object)
            .map(|namespace| namespace.name.clone())
            .unwrap_or_default()
    }

    pub(crate) fn is_about(&self, object: &str) -> bool {
        locked(&self.state).entry.object == object
    }

    /// Whether the request asks for a change, but has made none so far.
    pub(crate) fn awaits_change(&self) -> bool {
        self.audit == Audit::NamedChange && !locked(&self.state).has_begun
    }

    /// Logs that the caller gets these members of a collection. The entries replace the request's own.
    pub(crate) fn add_reads(&self, collection: &str, names: &[String]) {
        let mut state = locked(&self.state);
        state.is_itemised = true;
        for names in names.chunks(MAX_AUDIT_FIELDS) {
            let AuditEntry { id, time, .. } = self.log.new_entry("");
            self.append_repeatable(AuditEntry {
                id,
                time,
                object: collection.to_owned(),
                namespace: self.namespace_of(collection),
                fields: names.to_vec(),
                status: Some(StatusCode::OK.as_u16()),
                ..state.entry.clone()
            });
        }
    }

    fn append_repeatable(&self, entry: AuditEntry) {
        let key = AuditEntry { id: String::new(), time: String::new(), ..entry.clone() }.to_line();
        self.log.append_limited(entry, &key, MAX_REPETITIONS);
    }

    /// Notes that the object exists outside the caller's namespaces, so that even a lookup is logged.
    pub(crate) fn set_foreign(&self) {
        locked(&self.state).is_foreign = true;
    }

    pub(crate) fn set_fields(&self, fields: Vec<String>) {
        locked(&self.state).entry.fields = fields;
    }

    /// Writes the entry of a change, unless that has been done.
    ///
    /// # Errors
    /// No disk has stored the entry, and the caller is not an admin.
    pub(crate) async fn begin(&self) -> Result<(), ApiError> {
        let receipt = {
            let mut state = locked(&self.state);
            let is_change = matches!(self.audit, Audit::Change | Audit::NamedChange);
            if !is_change || std::mem::replace(&mut state.has_begun, true) {
                return Ok(());
            }
            let receipt = self.log.append_confirmed(&state.entry);
            if !self.waits {
                state.receipt = Some(receipt);
                return Ok(());
            }
            receipt
        };
        if receipt.wait_until_stored().await || self.is_admin {
            return Ok(());
        }
        Err(ApiError::unavailable(
            "no host could store the audit entry of this request, so nothing was changed: ask an admin to check `shoal status`",
        ))
    }

    /// Writes the result. `error` is that of a handler, not of the engine.
    pub(crate) async fn finish(&self, status: StatusCode, error: Option<&ApiError>) {
        let (mut entry, has_begun, is_foreign, is_itemised, receipt) = {
            let mut state = locked(&self.state);
            (
                state.entry.clone(),
                state.has_begun,
                state.is_foreign,
                state.is_itemised,
                state.receipt.take(),
            )
        };
        entry.status = Some(status.as_u16());
        let lacks_own_object = self.permissions.has_for(Role::Deployer, &entry.object)
            && error.is_some_and(|error| error.message.split(' ').any(|word| word == entry.object));
        // A foreign object is reported as missing. Other messages may quote the values in a spec.
        let is_hidden = status == StatusCode::NOT_FOUND
            && !self.is_admin
            && !lacks_own_object
            && (self.audit != Audit::Never || is_foreign);
        let is_refusal =
            is_hidden || matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
        entry.reason =
            error.filter(|_| is_refusal).map(|error| error.message.clone()).unwrap_or_default();
        match self.audit {
            _ if has_begun => self.log.append(&entry),
            _ if entry.is_denied() => {
                let key = entry.user.clone();
                self.log.append_limited(entry, &key, MAX_REFUSALS);
            }
            Audit::Never => {}
            Audit::Polled => {
                let key = format!("{} {}", entry.user, entry.action);
                self.log.append_limited(entry, &key, 1);
            }
            Audit::Read if is_itemised => {}
            Audit::Read | Audit::Change | Audit::NamedChange => self.append_repeatable(entry),
        }
        if let Some(receipt) = receipt {
            receipt.wait_until_stored().await;
        }
    }
}
