//! Commands that change users, their grants and credentials, the API's CA and the unlock key. [`shoal_model::access::users`] has
//! the rules.

use std::collections::BTreeSet;

use membership::record::{Digest, Record};
use membership::time::Now;
use shoal_model::access::role::Grant;
use shoal_model::access::users::{
    self, Credential, CredentialKind, Issue, Item, MAX_ISSUED, SecretHash, UserRecord, Users,
};
use shoal_model::access::{AUTOLOCK, AccessChange, AutolockBody};
use shoal_model::io::command::{
    CommandError, Outcome, conflict, done, forbidden, invalid, not_found,
};
use shoal_model::spec::files::RedactedBytes;

use crate::commands::drafter::Drafter;
use crate::records::json_body;

type Drafted = Result<Vec<Record>, CommandError>;

impl Drafter<'_> {
    pub(super) fn change_access(&mut self, change: AccessChange, now: Now) -> Outcome {
        let records = match change {
            AccessChange::AddUser { name, grants, issuer } => self.add_user(name, grants, issuer),
            AccessChange::RemoveUser { name } => self.revoke(self.accounts(&name)?),
            AccessChange::AddGrant { user, grant, issuer } => self.add_grant(&user, &grant, issuer),
            AccessChange::AddCredential { user, credential, issuer } => {
                let account = self.accounts(&user)?.first().copied().unwrap_or_default();
                self.add_credential(account, credential, issuer).map(|record| vec![record])
            }
            AccessChange::Revoke { user, target } => self.revoke(self.targets(&user, &target)?),
            AccessChange::Redeem { invitation, certificate } => {
                self.redeem(&invitation, certificate, now)
            }
            AccessChange::AddAuthority { certificate, key, rotate } => {
                self.add_authority(certificate, &key, rotate)
            }
            AccessChange::SetUnlockKey(key) => self.set_unlock_key(key, now),
            AccessChange::AddNamespace { name, allow } => {
                return self.add_namespace(name, allow, now);
            }
            AccessChange::UpdateNamespace { name, allow, deny } => {
                return self.update_namespace(&name, allow, &deny, now);
            }
            AccessChange::SetShare { name, change } => return self.set_share(&name, change, now),
            AccessChange::RemoveNamespace { name } => return self.remove_namespace(&name, now),
        };
        Ok((records?, done()))
    }

    fn users(&self) -> &Users {
        &self.env.view.access().users
    }

    /// The ids of the accounts with this name. There is at least one.
    fn accounts(&self, name: &str) -> Result<BTreeSet<Digest>, CommandError> {
        let named = self.users().iter().filter(|(_, user)| user.name == name);
        Some(named.map(|(id, _)| id).collect::<BTreeSet<_>>())
            .filter(|ids| !ids.is_empty())
            .ok_or_else(|| not_found(format!("user {name} not found")))
    }

    /// Drafts an account, a grant or a credential. `issuer` is the credential with which it was requested, if any.
    /// `later` is added to its serial number, and is 1 for an item that names another record of the same command.
    fn issue(
        &self,
        item: Item,
        issuer: Option<Digest>,
        later: u64,
    ) -> Result<Record, CommandError> {
        if issuer.is_some_and(|issuer| self.users().account_of(issuer).is_none()) {
            return Err(forbidden("this credential has been revoked"));
        }
        let serial = self.users().next_serial().ok_or_else(|| {
            let text = format!(
                "the limit of {MAX_ISSUED} users, grants and credentials ever issued is reached"
            );
            conflict(text)
        })?;
        let serial = serial.saturating_add(later);
        self.draft_immutable(&UserRecord::Issue(Issue { serial, issuer, item }))
    }

    fn add_user(&self, name: String, grants: BTreeSet<Grant>, issuer: Option<Digest>) -> Drafted {
        users::check_name(&name).map_err(invalid)?;
        if self.users().iter().any(|(_, user)| user.name.eq_ignore_ascii_case(&name)) {
            return Err(conflict(format!("user {name} already exists")));
        }
        let mut records = vec![self.issue(Item::Account { name }, issuer, 0)?];
        let account = Digest(records[0].key.id);
        for grant in grants {
            self.check_grant(&grant)?;
            records.push(self.issue(Item::Grant { account, grant }, issuer, 1)?);
        }
        Ok(records)
    }

    fn check_grant(&self, grant: &Grant) -> Result<(), CommandError> {
        let Some(name) = &grant.namespace else { return Ok(()) };
        self.env.view.access().namespaces.get(name).map(drop).ok_or_else(|| {
            let text =
                format!("namespace {name} not found: add it with `shoal namespace add {name}`");
            not_found(text)
        })
    }

    fn add_grant(&self, name: &str, grant: &Grant, issuer: Option<Digest>) -> Drafted {
        self.check_grant(grant)?;
        let accounts = self.accounts(name)?;
        let lacking = self.users().iter().filter(|(account, user)| {
            accounts.contains(account) && !user.grants.values().any(|held| held == grant)
        });
        let issue =
            |(account, _)| self.issue(Item::Grant { account, grant: grant.clone() }, issuer, 0);
        lacking.map(issue).collect()
    }

    fn add_credential(
        &self,
        account: Digest,
        credential: Credential,
        issuer: Option<Digest>,
    ) -> Result<Record, CommandError> {
        if self.users().find(&credential.hash).is_some() {
            return Err(conflict("this key is already registered"));
        }
        self.issue(Item::Credential { account, credential }, issuer, 0)
    }

    /// The ids of a user's grants that are written as `target`, or of the one credential whose id begins with it.
    fn targets(&self, name: &str, target: &str) -> Result<BTreeSet<Digest>, CommandError> {
        let accounts = self.accounts(name)?;
        let users =
            || self.users().iter().filter(|(id, _)| accounts.contains(id)).map(|account| account.1);
        let grants =
            users().flat_map(|user| &user.grants).filter(|grant| grant.1.to_string() == target);
        let grants: BTreeSet<Digest> = grants.map(|(id, _)| *id).collect();
        let credentials = users().flat_map(|user| user.credentials.keys().copied());
        let matches =
            |id: &Digest| !target.is_empty() && format!("{:032x}", id.0).starts_with(target);
        let credentials: BTreeSet<Digest> = credentials.filter(matches).collect();
        match credentials.len() {
            _ if !grants.is_empty() => Ok(grants),
            1 => Ok(credentials),
            0 => {
                let text = format!(
                    "user {name} has no grant or credential {target}: `shoal user ls` lists them"
                );
                Err(not_found(text))
            }
            _ => Err(invalid(format!("credential {target} is ambiguous"))),
        }
    }

    fn revoke(&self, ids: BTreeSet<Digest>) -> Drafted {
        Ok(vec![self.draft_immutable(&self.users().revocation(ids))?])
    }

    /// Revokes all users, when the cluster is reset.
    pub(super) fn revoke_all_users(&self) -> Drafted {
        let ids: BTreeSet<Digest> = self.users().iter().map(|(id, _)| id).collect();
        if ids.is_empty() { Ok(Vec::new()) } else { self.revoke(ids) }
    }

    /// Exchanges an invitation for a credential with the client's own key. The invitation is revoked, but the new key
    /// is spared.
    fn redeem(&self, invitation: &SecretHash, certificate: SecretHash, now: Now) -> Drafted {
        let found = self.env.view.access().authenticate(invitation, now.wall);
        let id = found
            .filter(|issued| issued.credential.kind == CredentialKind::Invitation)
            .map(|issued| issued.id);
        let Some((id, account)) = id.and_then(|id| Some((id, self.users().account_of(id)?))) else {
            let text =
                "this invitation is used, revoked or expired: ask an admin for `shoal user invite`";
            return Err(forbidden(text));
        };
        let key = Credential {
            kind: CredentialKind::Key,
            hash: certificate,
            created: now.wall,
            expires: None,
        };
        let key = self.add_credential(account, key, Some(id))?;
        let used = UserRecord::Revocation { ids: [id].into(), spared: [Digest(key.key.id)].into() };
        Ok(vec![self.draft_immutable(&used)?, key])
    }

    /// Stores the CA of the TLS API. An existing one is replaced only with `rotate`.
    fn add_authority(&self, certificate: Vec<u8>, key: &RedactedBytes, rotate: bool) -> Drafted {
        let current = self.users().authorities().last();
        if current.is_some() && !rotate {
            return Ok(Vec::new());
        }
        let serial = current.map_or(1, |current| current.serial.saturating_add(1));
        let key = key.bytes().to_vec();
        Ok(vec![self.draft_immutable(&UserRecord::Authority { serial, certificate, key })?])
    }

    fn set_unlock_key(&mut self, key: Option<RedactedBytes>, now: Now) -> Drafted {
        let body = match key {
            Some(key) => json_body(&AutolockBody { v: 1, key: key.bytes().to_vec() })?,
            None if self.env.view.access().unlock_key.is_none() => return Ok(Vec::new()),
            None => None,
        };
        Ok(Vec::from_iter(self.draft(AUTOLOCK.kind, AUTOLOCK.id, body, now)?))
    }
}
