//! What stands in the records about certificates, and how it is read from them.

use std::collections::BTreeMap;

use membership::record::{Digest, Key, Kind};
use membership::registers::Registers;
use membership::time::Wall;
use membership::wire::{self, Versioned};
use serde::{Deserialize, Serialize};

use crate::io::certificates::{Issued, Order};
use crate::spec::files::Content;

/// The largest body of a record about certificates, in bytes. Chains have 2 to 10 KB.
const MAX_BYTES: usize = 128 * 1024;

/// The body of a `Kind::Certificate` record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Body {
    /// The account with one authority, or what prevents it.
    Account { directory: String, credentials: Option<Vec<u8>>, trouble: Option<Trouble> },
    /// What is under way for one name.
    Order { name: String, order: Option<StoredOrder>, trouble: Option<Trouble> },
    /// The certificate of one name.
    Certificate {
        name: String,
        directory: String,
        chain: String,
        key: Vec<u8>,
        from: Wall,
        until: Wall,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredOrder {
    url: String,
    key: Vec<u8>,
    token: String,
    answer: String,
}

/// What went wrong, and when it is tried again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Trouble {
    /// Times in a row.
    pub tries: u32,
    pub why: String,
    pub again: Wall,
}

impl Versioned for Body {
    const TAG: u8 = b'k';
    const VERSION: u8 = 1;
    const LIMIT: usize = MAX_BYTES;
}

impl From<&Order> for StoredOrder {
    fn from(order: &Order) -> Self {
        Self {
            url: order.url.clone(),
            key: order.key.bytes().to_vec(),
            token: order.token.clone(),
            answer: order.answer.clone(),
        }
    }
}

impl From<StoredOrder> for Order {
    fn from(order: StoredOrder) -> Self {
        let StoredOrder { url, key, token, answer } = order;
        Self { url, key: Content::new(key), token, answer }
    }
}

impl Body {
    /// The register that it stands in.
    pub(super) fn key(&self) -> Key {
        match self {
            Self::Account { directory, .. } => account_key(directory),
            Self::Order { name, .. } => order_key(name),
            Self::Certificate { name, .. } => certificate_key(name),
        }
    }
}

fn key(what: &str, of: &str) -> Key {
    let id = Digest::of_bytes(format!("acme {what} {of}").as_bytes()).0;
    Key { kind: Kind::Certificate, id }
}

pub(super) fn account_key(directory: &str) -> Key {
    key("account", directory)
}

pub(super) fn order_key(name: &str) -> Key {
    key("order", name)
}

pub(super) fn certificate_key(name: &str) -> Key {
    key("certificate", name)
}

/// One thing that is being got from the authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Progress<T> {
    pub got: Option<T>,
    pub trouble: Option<Trouble>,
}

impl<T> Default for Progress<T> {
    fn default() -> Self {
        Self { got: None, trouble: None }
    }
}

impl<T> Progress<T> {
    pub(super) fn tries(&self) -> u32 {
        self.trouble.as_ref().map_or(0, |trouble| trouble.tries)
    }
}

/// All of it, read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CertificateRecords {
    /// By directory.
    pub accounts: BTreeMap<String, Progress<Content>>,
    /// By name.
    pub orders: BTreeMap<String, Progress<Order>>,
    pub issued: BTreeMap<String, Issued>,
    /// When each certificate came.
    pub came: BTreeMap<String, Wall>,
}

impl CertificateRecords {
    pub(super) fn read(registers: &Registers) -> Self {
        let mut kept = Self::default();
        for (_, record) in registers.live(Kind::Certificate) {
            // One of a later version is of no use here and stays as it is.
            let body = record.body.as_deref().and_then(|body| wire::decode::<Body>(body).ok());
            match body {
                None => {}
                Some(Body::Account { directory, credentials, trouble }) => {
                    let got = credentials.map(Content::new);
                    kept.accounts.insert(directory, Progress { got, trouble });
                }
                Some(Body::Order { name, order, trouble }) => {
                    kept.orders.insert(name, Progress { got: order.map(Order::from), trouble });
                }
                Some(Body::Certificate { name, directory, chain, key, from, until }) => {
                    let issued = Issued { directory, chain, key: Content::new(key), from, until };
                    kept.came.insert(name.clone(), Wall(record.stamp.ms));
                    kept.issued.insert(name, issued);
                }
            }
        }
        kept
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_layout_stands_still() {
        let trouble = Trouble { tries: 2, why: "no".to_owned(), again: Wall(7) };
        let account = Body::Account {
            directory: "d".to_owned(),
            credentials: Some(vec![9]),
            trouble: Some(trouble),
        };
        let golden = [b'k', 1, 0, 1, b'd', 1, 1, 9, 1, 2, 2, b'n', b'o', 7];
        assert_eq!(wire::encode(&account).unwrap(), golden);
        assert_eq!(wire::decode::<Body>(&golden), Ok(account));
        let text = str::to_owned;
        let order =
            StoredOrder { url: text("u"), key: vec![1], token: text("t"), answer: text("a") };
        let order = Body::Order { name: text("n"), order: Some(order), trouble: None };
        let golden = [b'k', 1, 1, 1, b'n', 1, 1, b'u', 1, 1, 1, b't', 1, b'a', 0];
        assert_eq!(wire::encode(&order).unwrap(), golden);
        let certificate = Body::Certificate {
            name: text("n"),
            directory: text("d"),
            chain: text("c"),
            key: vec![1],
            from: Wall(3),
            until: Wall(4),
        };
        let golden = [b'k', 1, 2, 1, b'n', 1, b'd', 1, b'c', 1, 1, 3, 4];
        assert_eq!(wire::encode(&certificate).unwrap(), golden);
    }

    /// Another name for the register would be another certificate.
    #[test]
    fn registers_stay_where_they_are() {
        let id = |key: Key| format!("{:032x}", key.id);
        assert_eq!(id(order_key("a.example")), "f80817c7f41426e82fa06697c92c50e7");
        assert_eq!(id(certificate_key("a.example")), "ae6773ca182c66b67d8b6f5c6bd7ed6e");
        assert_eq!(id(account_key("https://ca.example/")), "50b3aed8663891226a393a173868dedb");
    }
}
