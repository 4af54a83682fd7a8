//! Access control for API clients: users, roles, namespaces and the policy of a namespace.
//!
//! The daemon authenticates a request and checks its role against a snapshot of [`Access`]. The core enforces the policy
//! itself when it executes a command, so the policy binds every client.

pub mod allowance;
pub mod fields;
pub mod limits;
pub mod namespace;
pub mod policy;
pub mod role;
mod routing;
pub mod users;

#[cfg(test)]
mod policy_tests;
#[cfg(test)]
mod users_tests;

use std::collections::BTreeSet;
use std::sync::Arc;

use membership::record::{Digest, Key, Kind};
use membership::registers::Registers;
use membership::time::Wall;
use serde::{Deserialize, Serialize};

use crate::record_keys;
use crate::spec::files::RedactedBytes;
use crate::spec::floating::AddressSpec;
use allowance::Allowance;
use namespace::{Namespaces, ShareChange};
use role::{Grant, Permissions};
use users::{Credential, SecretHash, Users};

/// The register of the cluster's unlock key.
pub const AUTOLOCK: Key = record_keys::AUTOLOCK;

/// The body of [`AUTOLOCK`].
#[derive(Debug, Serialize, Deserialize)]
pub struct AutolockBody {
    pub v: u16,
    /// Encrypted.
    pub key: Vec<u8>,
}

/// A snapshot of the records that control access. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub users: Arc<Users>,
    pub namespaces: Namespaces,
    /// The floating addresses, which the API's certificate names.
    pub addresses: Vec<AddressSpec>,
    /// The encrypted unlock key, if autolock is on.
    pub unlock_key: Option<RedactedBytes>,
    /// This node was removed from the cluster. It receives no more revocations, so it accepts no credential.
    pub is_removed: bool,
}

impl Access {
    pub fn read(registers: &Registers, is_removed: bool) -> Self {
        let autolock = registers.get(&AUTOLOCK).and_then(|record| record.body.as_deref());
        let autolock = autolock.and_then(|body| serde_json::from_slice::<AutolockBody>(body).ok());
        Self {
            users: Arc::new(Users::read(registers.live(Kind::Entry).map(|(_, record)| record))),
            namespaces: Namespaces::read(registers),
            addresses: registers
                .live(Kind::Cluster)
                .filter_map(|(_, record)| AddressSpec::decode(record))
                .collect(),
            unlock_key: autolock.map(|body| RedactedBytes::new(body.key)),
            is_removed,
        }
    }

    /// Returns the credential with this hash and its user's permissions, unless it is unknown, revoked or expired.
    pub fn authenticate(&self, hash: &SecretHash, now: Wall) -> Option<Authenticated<'_>> {
        let (user, credential) = self
            .users
            .find(hash)
            .filter(|(_, entry)| !self.is_removed && entry.1.is_current(now))?;
        let grants = user.grants.values().cloned().collect();
        Some(Authenticated {
            user: &user.name,
            id: *credential.0,
            credential: credential.1,
            permissions: Permissions::new(grants, self.namespaces.clone()),
        })
    }
}

#[derive(Clone, Debug)]
pub struct Authenticated<'a> {
    pub user: &'a str,
    /// The id of the credential.
    pub id: Digest,
    pub credential: &'a Credential,
    pub permissions: Permissions,
}

/// A change to [`Access`]. `issuer` is the credential with which the change was requested; the local socket has none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccessChange {
    AddUser {
        name: String,
        grants: BTreeSet<Grant>,
        issuer: Option<Digest>,
    },
    RemoveUser {
        name: String,
    },
    AddGrant {
        user: String,
        grant: Grant,
        issuer: Option<Digest>,
    },
    AddCredential {
        user: String,
        credential: Credential,
        issuer: Option<Digest>,
    },
    /// `target` is a grant, or the prefix of a credential's id.
    Revoke {
        user: String,
        target: String,
    },
    /// Replaces an invitation with a client certificate.
    Redeem {
        invitation: SecretHash,
        certificate: SecretHash,
    },
    /// Adds a CA for the API's server certificates. Unless `rotate` is set, an existing CA stays the current one.
    AddAuthority {
        certificate: Vec<u8>,
        key: RedactedBytes,
        rotate: bool,
    },
    AddNamespace {
        name: String,
        allow: BTreeSet<Allowance>,
    },
    UpdateNamespace {
        name: String,
        allow: BTreeSet<Allowance>,
        deny: BTreeSet<Allowance>,
    },
    SetShare {
        name: String,
        change: ShareChange,
    },
    RemoveNamespace {
        name: String,
    },
    /// Sets the encrypted unlock key, or turns autolock off.
    SetUnlockKey(Option<RedactedBytes>),
}
