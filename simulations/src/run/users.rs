//! Revokes a user's token during a network partition, and checks that neither it nor its descendants stay valid. Also
//! checks that a namespace's policy reaches every node.

use membership::time::Wall;
use serde_json::json;
use shoal_model::access::AccessChange;
use shoal_model::access::users::{Credential, CredentialKind, SecretHash};
use shoal_model::io::command::Command;

use super::Run;
use super::operators::service;
use crate::checks::Invariant;
use crate::kernel::time::Span;
use crate::models::links::HostIx;

/// Long enough for a record to reach every member, also after a partition.
const MERGE_TIME: Span = Span::secs(20);
const USER: &str = "ann";

fn hash(token: &str) -> SecretHash {
    SecretHash(token.to_owned())
}

impl Run {
    /// `isolated` misses the revocation at first, and issues a new token to the holder of the revoked one.
    pub fn revoke_user_token(&mut self, isolated: HostIx) {
        let (found, others): (Vec<_>, Vec<_>) = self.active_hosts().partition(|ix| *ix == isolated);
        let (&[_], &[by, ..]) = (found.as_slice(), others.as_slice()) else { return };
        self.change_access(
            by,
            AccessChange::AddNamespace { name: "shop".into(), allow: [].into() },
        );
        self.change_access(
            by,
            AccessChange::AddUser { name: USER.into(), grants: [].into(), issuer: None },
        );
        self.issue_token(by, "stolen", None);
        self.issue_token(by, "kept", None);
        self.pass(MERGE_TIME);
        self.require_policy(isolated);

        let partition = self.isolate(&[isolated]);
        let target =
            self.token_id(by, "stolen").map(|id| format!("{:032x}", id.0)).unwrap_or_default();
        self.change_access(by, AccessChange::Revoke { user: USER.into(), target });
        self.issue_token(isolated, "descendant", Some("stolen"));
        self.heal_partition(partition);
        self.pass(MERGE_TIME);

        for host in others.into_iter().chain([isolated]) {
            let valid = ["stolen", "descendant", "kept"]
                .into_iter()
                .filter(|name| self.token_id(host, name).is_some());
            let valid: Vec<&str> = valid.collect();
            self.checks.findings.judge(Invariant::UserAccess);
            if valid != ["kept"] {
                let text = format!("{host} accepts the tokens {valid:?}");
                self.checks.findings.push(self.world.now, Invariant::UserAccess, text);
            }
        }
        self.heal();
    }

    fn require_policy(&mut self, host: HostIx) {
        let mut spec = service("shop_root", "sim/web", 0);
        spec["TaskTemplate"]["ContainerSpec"]["CapabilityAdd"] = json!(["SYS_ADMIN"]);
        let command = self.operators.create(&mut self.world, host, spec);
        self.run_until(MERGE_TIME, |run| run.replies.contains_key(&command));
        if matches!(self.replies.get(&command), Some(Ok(_))) {
            let text = format!("{host} accepts a service that its namespace does not allow");
            self.checks.findings.push(self.world.now, Invariant::UserAccess, text);
        }
    }

    fn change_access(&mut self, host: HostIx, change: AccessChange) {
        let command = self.operators.command(&mut self.world, host, Command::Access(change));
        self.run_until(MERGE_TIME, |run| run.replies.contains_key(&command));
    }

    fn issue_token(&mut self, host: HostIx, token: &str, issuer: Option<&str>) {
        let credential = Credential {
            kind: CredentialKind::Token,
            hash: hash(token),
            created: Wall(0),
            expires: None,
        };
        let issuer = issuer.and_then(|issuer| self.token_id(host, issuer));
        self.change_access(
            host,
            AccessChange::AddCredential { user: USER.into(), credential, issuer },
        );
    }

    /// The id of a token, if the host accepts it.
    fn token_id(&self, host: HostIx, token: &str) -> Option<membership::record::Digest> {
        let access = self.world.hosts[host.i()].core()?.node().access();
        access.authenticate(&hash(token), Wall(0)).map(|found| found.id)
    }
}
