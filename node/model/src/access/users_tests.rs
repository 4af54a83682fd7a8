//! Tests of revocations, on records as they are stored.

use membership::id::{CellId, NodeId};
use membership::record::{Digest, Record};
use serde_json::{Value, json};

use super::users::{SecretHash, Users};

/// Stands in for an id, which is too large for a [`Value`]. [`Store::add`] turns it into a number.
fn number(id: Digest) -> String {
    format!("<{}>", id.0)
}

#[derive(Clone, Default)]
struct Store(Vec<Record>);

impl Store {
    fn add(&mut self, body: &Value) -> Digest {
        self.add_text(body.to_string().replace("\"<", "").replace(">\"", ""))
    }

    fn add_text(&mut self, body: String) -> Digest {
        let record = Record::immutable(CellId(0), NodeId(1), body.into_bytes());
        let id = Digest(record.key.id);
        self.0.push(record);
        id
    }

    fn issue(&mut self, issuer: Option<Digest>, item: &Value) -> Digest {
        let serial = self.users().next_serial();
        self.add(
            &json!({ "issue": { "serial": serial, "issuer": issuer.map(number), "item": item } }),
        )
    }

    fn add_account(&mut self, name: &str) -> Digest {
        self.issue(None, &json!({ "account": { "name": name } }))
    }

    fn add_token(&mut self, account: Digest, hash: &str, issuer: Option<Digest>) -> Digest {
        let credential = json!({ "kind": "token", "hash": hash, "created": 0, "expires": null });
        self.issue(
            issuer,
            &json!({ "credential": { "account": number(account), "credential": credential } }),
        )
    }

    fn revoke(&mut self, id: Digest) {
        self.add_text(serde_json::to_string(&self.users().revocation([id].into())).unwrap());
    }

    fn users(&self) -> Users {
        Users::read(self.0.iter())
    }

    /// The valid ones among these tokens after a merge with another store, in either order.
    fn valid_after_merge<'h>(&self, other: &Self, hashes: &[&'h str]) -> Vec<&'h str> {
        let [valid, reversed] = [(self, other), (other, self)].map(|(first, second)| {
            let users = Users::read(first.0.iter().chain(second.0.iter().rev()));
            let is_valid = |hash: &&str| users.find(&SecretHash((*hash).to_owned())).is_some();
            hashes.iter().copied().filter(is_valid).collect::<Vec<_>>()
        });
        assert_eq!(valid, reversed);
        valid
    }
}

#[test]
fn a_revocation_voids_later_descendants_and_spares_known_ones() {
    let mut here = Store::default();
    let [ann, bob] = ["ann", "bob"].map(|name| here.add_account(name));
    let stolen = here.add_token(ann, "stolen", None);
    here.add_token(bob, "known", Some(stolen));
    let mut there = here.clone();
    let late = there.add_token(bob, "late", Some(stolen));
    there.add_token(bob, "later", Some(late));
    there.add_token(ann, "unrelated", None);
    let all = ["stolen", "known", "late", "later", "unrelated"];
    assert_eq!(here.valid_after_merge(&there, &all), all);

    let mut without_ann = here.clone();
    here.revoke(stolen);
    assert_eq!(here.valid_after_merge(&there, &all), ["known", "unrelated"]);
    without_ann.revoke(ann);
    assert_eq!(without_ann.valid_after_merge(&there, &all), ["known"]);
}

#[test]
fn a_new_user_with_an_old_name_inherits_nothing() {
    let mut store = Store::default();
    let old = store.add_account("ann");
    store.issue(None, &json!({ "grant": { "account": number(old), "grant": "admin" } }));
    store.add_token(old, "old", None);
    store.revoke(old);
    let new = store.add_account("ann");
    store.add_token(new, "new", None);
    assert_eq!(store.valid_after_merge(&Store::default(), &["old", "new"]), ["new"]);
    assert_eq!(Vec::from_iter(store.users().iter().map(|(_, user)| user.grants.len())), [0]);
}

#[test]
fn an_invitation_that_two_nodes_accept_admits_neither_client() {
    let mut store = Store::default();
    let ann = store.add_account("ann");
    let invitation = store.add_token(ann, "invitation", None);
    let [here, there] = ["here", "there"].map(|hash| {
        let mut store = store.clone();
        let key = store.add_token(ann, hash, Some(invitation));
        store.add(
            &json!({ "revocation": { "ids": [number(invitation)], "spared": [number(key)] } }),
        );
        store
    });
    let all = ["invitation", "here", "there"];
    assert_eq!(here.valid_after_merge(&store, &all), ["here"]);
    assert_eq!(here.valid_after_merge(&there, &all), [""; 0]);
}
