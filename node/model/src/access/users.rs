//! Users, their grants and credentials, and the CAs of the API.
//!
//! All are immutable records, so no later write and no clock can undo a revocation. A grant or credential names its
//! account, and ends with it. Each record also names the credential with which it was requested. A revocation lists the
//! records that it knows to stem from what it revokes, and these stay valid. Any other that arrives later is void: it was
//! made with the revoked credential on a node that had not heard of the revocation.
//!
//! Redeeming an invitation revokes it, and lists only the new key. If two nodes accept one invitation, both keys are void.

use std::collections::{BTreeMap, BTreeSet};

use membership::record::{Digest, Record};
use membership::time::Wall;
use serde::{Deserialize, Serialize};

use super::role::Grant;
use crate::spec::files::RedactedBytes;

/// Maximum number of accounts, grants and credentials ever issued. A revocation that lists all must fit into a record.
pub const MAX_ISSUED: usize = 20_000;

/// The SHA-256 of a token or a client certificate, in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretHash(pub String);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CredentialKind {
    /// A client certificate.
    Key,
    /// A bearer token.
    Token,
    /// A single-use token that registers a key.
    Invitation,
}

impl CredentialKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Key => "key",
            Self::Token => "token",
            Self::Invitation => "invitation",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Credential {
    pub kind: CredentialKind,
    pub hash: SecretHash,
    pub created: Wall,
    pub expires: Option<Wall>,
}

impl Credential {
    pub fn is_current(&self, now: Wall) -> bool {
        self.expires.is_none_or(|expires| now < expires)
    }
}

/// The body of an immutable record about API clients.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum UserRecord {
    Issue(Issue),
    Revocation { ids: BTreeSet<Digest>, spared: BTreeSet<Digest> },
    Authority { serial: u64, certificate: Vec<u8>, key: Vec<u8> },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Issue {
    /// Greater than that of every issue that the writer knew. It orders a record after those that it names, and makes a
    /// repeated grant a new record.
    pub serial: u64,
    /// The credential with which it was requested.
    pub issuer: Option<Digest>,
    pub item: Item,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Item {
    Account { name: String },
    Grant { account: Digest, grant: Grant },
    Credential { account: Digest, credential: Credential },
}

impl Item {
    fn account(&self) -> Option<Digest> {
        match self {
            Self::Account { .. } => None,
            Self::Grant { account, .. } | Self::Credential { account, .. } => Some(*account),
        }
    }
}

/// An account with its valid grants and credentials, by id. Expired credentials are included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub name: String,
    pub grants: BTreeMap<Digest, Grant>,
    pub credentials: BTreeMap<Digest, Credential>,
}

/// A CA for the API's server certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authority {
    pub serial: u64,
    /// Self-signed, in DER.
    pub certificate: Vec<u8>,
    /// Encrypted.
    pub key: RedactedBytes,
}

#[derive(Clone, Debug, Default)]
pub struct Users {
    /// Both sides of a partition may have added an account with the same name.
    accounts: BTreeMap<Digest, User>,
    /// The account and the id of each valid credential.
    by_hash: BTreeMap<SecretHash, (Digest, Digest)>,
    /// The issuer and the account of each record that is not void, whether it is revoked or not.
    origins: BTreeMap<Digest, (Option<Digest>, Option<Digest>)>,
    issued: usize,
    last_serial: u64,
    authorities: Vec<Authority>,
}

impl Users {
    /// Reads records of `Kind::Entry`.
    pub(crate) fn read<'r>(records: impl Iterator<Item = &'r Record>) -> Self {
        let (mut users, mut issues) = (Self::default(), Vec::new());
        let (mut revoked_by, mut spared_by) = (BTreeMap::<Digest, Vec<usize>>::new(), Vec::new());
        for record in records.filter(|record| record.key.is_immutable()) {
            match serde_json::from_slice(record.body.as_deref().unwrap_or_default()) {
                Ok(UserRecord::Issue(issue)) => issues.push((Digest(record.key.id), issue)),
                Ok(UserRecord::Revocation { ids, spared }) => {
                    ids.iter()
                        .for_each(|id| revoked_by.entry(*id).or_default().push(spared_by.len()));
                    spared_by.push(spared);
                }
                Ok(UserRecord::Authority { serial, certificate, key }) => {
                    users.authorities.push(Authority {
                        serial,
                        certificate,
                        key: RedactedBytes::new(key),
                    });
                }
                // A record about hosts, or of a later version.
                Err(_) => {}
            }
        }
        users
            .authorities
            .sort_by(|a, b| (a.serial, &a.certificate).cmp(&(b.serial, &b.certificate)));
        issues.sort_by_key(|(id, issue)| (issue.serial, *id));
        users.issued = issues.len();
        users.last_serial = issues.last().map_or(0, |(_, issue)| issue.serial);
        for (id, Issue { issuer, item, .. }) in issues {
            let is_sound = |issuer: Digest| {
                users.origins.get(&issuer).is_some_and(|(_, account)| {
                    let ended = account.iter().chain([&issuer]).filter_map(|id| revoked_by.get(id));
                    ended.flatten().all(|revocation| spared_by[*revocation].contains(&id))
                })
            };
            let account = item.account();
            if issuer.is_none_or(is_sound)
                && account.is_none_or(|id| users.origins.contains_key(&id))
            {
                users.origins.insert(id, (issuer, account));
                if !revoked_by.contains_key(&id) {
                    users.insert(id, item);
                }
            }
        }
        users
    }

    fn insert(&mut self, id: Digest, item: Item) {
        let user = item.account().and_then(|account| self.accounts.get_mut(&account));
        match (item, user) {
            (Item::Account { name }, _) => {
                self.accounts.insert(id, User { name, ..User::default() });
            }
            (Item::Grant { grant, .. }, Some(user)) => drop(user.grants.insert(id, grant)),
            (Item::Credential { account, credential }, Some(user)) => {
                self.by_hash.entry(credential.hash.clone()).or_insert((account, id));
                user.credentials.insert(id, credential);
            }
            (_, None) => {}
        }
    }

    /// All accounts with their ids.
    pub fn iter(&self) -> impl Iterator<Item = (Digest, &User)> {
        self.accounts.iter().map(|(id, user)| (*id, user))
    }

    /// The CAs, oldest first. The last one signs.
    pub fn authorities(&self) -> &[Authority] {
        &self.authorities
    }

    pub fn find(&self, hash: &SecretHash) -> Option<(&User, (&Digest, &Credential))> {
        let (account, id) = self.by_hash.get(hash)?;
        let user = self.accounts.get(account)?;
        Some((user, user.credentials.get_key_value(id)?))
    }

    /// The account of a credential that has not been revoked.
    pub fn account_of(&self, credential: Digest) -> Option<Digest> {
        let account = self.origins.get(&credential)?.1?;
        self.accounts.get(&account)?.credentials.contains_key(&credential).then_some(account)
    }

    /// The serial number of the next issue; `None` at the limit.
    pub fn next_serial(&self) -> Option<u64> {
        (self.issued < MAX_ISSUED).then(|| self.last_serial.saturating_add(1))
    }

    /// Returns a revocation that spares the known records that were requested with these credentials or accounts.
    pub fn revocation(&self, ids: BTreeSet<Digest>) -> UserRecord {
        let ends = |issuer: &Digest| {
            let account = self.origins.get(issuer).and_then(|(_, account)| *account);
            ids.contains(issuer) || account.is_some_and(|account| ids.contains(&account))
        };
        let stemming = self.origins.iter().filter(|(_, (issuer, _))| issuer.iter().any(ends));
        let spared = stemming.map(|(id, _)| *id).collect();
        UserRecord::Revocation { ids, spared }
    }
}

/// # Errors
/// The reason why the name is invalid.
pub fn check_name(name: &str) -> Result<(), String> {
    let is_inner = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    if name.len() <= 64
        && name.starts_with(|c: char| c.is_ascii_alphanumeric())
        && name.chars().all(is_inner)
    {
        return Ok(());
    }
    Err(format!(
        "'{}' is not a user name: use up to 64 letters, digits and the characters -_.@, and begin with a letter or a digit",
        name.escape_debug()
    ))
}
