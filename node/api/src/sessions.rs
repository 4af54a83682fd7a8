//! The dashboard's sessions and login links, which this node keeps in memory.
//!
//! A session stands for the credential with which it was opened. That credential is looked up on every request, so its
//! revocation, its expiry and its user's grants apply at once. The page sends the session as a bearer token. A cookie would
//! also go to the other ports of the host, on which users publish their services (RFC 6265, section 8.5).
//!
//! A user's 33rd session on a node ends the least recently used one. The node refuses an action whose `Sec-Fetch-Site`
//! or `Origin` header shows that another origin sent it. The audit log has `(dashboard)` after the credential of a
//! session.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use membership::time::Wall;
use shoal_model::access::users::SecretHash;
use shoal_system::lock::locked;

const LINK_MS: u64 = 5 * 60_000;
const IDLE_MS: u64 = 24 * 3_600_000;
const LIFETIME_MS: u64 = 30 * 24 * 3_600_000;
/// A further session ends the user's least recently used one. Only admins add users, so this bounds the table.
const MAX_PER_USER: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SessionKind {
    /// Can only be exchanged for a browser's session, once.
    Link,
    Browser,
}

#[derive(Debug)]
pub(crate) struct Session {
    pub(crate) kind: SessionKind,
    pub(crate) credential: SecretHash,
    pub(crate) expires: Wall,
    user: String,
    last_used_ms: AtomicU64,
    has_ended: AtomicBool,
}

impl Session {
    pub(crate) fn new(kind: SessionKind, user: &str, credential: SecretHash, now: Wall) -> Self {
        let lifetime = if kind == SessionKind::Link { LINK_MS } else { LIFETIME_MS };
        Self {
            kind,
            credential,
            expires: Wall(now.0.saturating_add(lifetime)),
            user: user.to_owned(),
            last_used_ms: now.0.into(),
            has_ended: false.into(),
        }
    }

    pub(crate) fn is_current(&self, now: Wall) -> bool {
        let idle_ms = now.0.saturating_sub(self.last_used_ms.load(Ordering::Relaxed));
        !self.has_ended.load(Ordering::Relaxed) && now < self.expires && idle_ms < IDLE_MS
    }

    /// Returns false if it had already been ended.
    pub(crate) fn end(&self) -> bool {
        !self.has_ended.swap(true, Ordering::Relaxed)
    }
}

/// By the hash of their token.
#[derive(Debug, Default)]
pub(crate) struct Sessions(Mutex<BTreeMap<SecretHash, Arc<Session>>>);

impl Sessions {
    pub(crate) fn insert(&self, token: SecretHash, session: Session, now: Wall) {
        let mut all = locked(&self.0);
        all.retain(|_, other| other.is_current(now));
        let own = all.values().filter(|other| other.user == session.user);
        if own.clone().count() >= MAX_PER_USER
            && let Some(oldest) = own.min_by_key(|other| other.last_used_ms.load(Ordering::Relaxed))
        {
            oldest.end();
        }
        all.insert(token, Arc::new(session));
    }

    /// Returns a current session, and restarts its idle timeout.
    pub(crate) fn resume(&self, token: &SecretHash, now: Wall) -> Option<Arc<Session>> {
        let session = locked(&self.0).get(token).filter(|found| found.is_current(now)).cloned()?;
        session.last_used_ms.store(now.0, Ordering::Relaxed);
        Some(session)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(sessions: &Sessions, kind: SessionKind, user: &str, at: u64) -> SecretHash {
        let token = SecretHash(format!("{user} {at}"));
        sessions.insert(token.clone(), Session::new(kind, user, token.clone(), Wall(at)), Wall(at));
        token
    }

    #[test]
    fn links_and_sessions_expire() {
        let sessions = Sessions::default();
        let link = open(&sessions, SessionKind::Link, "a", 0);
        let [idle, busy] = ["b", "c"].map(|user| open(&sessions, SessionKind::Browser, user, 0));
        let works = |token, at| sessions.resume(token, Wall(at)).is_some();
        assert!(works(&link, LINK_MS - 1) && !works(&link, LINK_MS));
        assert!(!works(&idle, IDLE_MS));
        assert!((0..LIFETIME_MS).step_by(3_600_000).all(|at| works(&busy, at)));
        assert!(!works(&busy, LIFETIME_MS));
    }

    #[test]
    fn too_many_sessions_displace_only_those_of_their_user() {
        let sessions = Sessions::default();
        let other = open(&sessions, SessionKind::Browser, "bob", 0);
        let own =
            Vec::from_iter((1..100).map(|at| open(&sessions, SessionKind::Browser, "ann", at)));
        let works = |token: &SecretHash| sessions.resume(token, Wall(100)).is_some();
        assert!(works(&other));
        assert_eq!(own.iter().position(works), Some(own.len() - MAX_PER_USER));
    }
}
