//! What the driver of certificates is told, and what it comes back with.

use std::collections::BTreeMap;

use membership::time::{Millis, Wall};

use crate::spec::files::Content;

/// The label in which a member says at which authority it orders; its value is the directory's address.
pub const LABEL: &str = "shoal.acme";

/// What a node has to know of certificates. Whole, never a change of an earlier one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificates {
    /// To serve with, by host name in lower case.
    pub issued: BTreeMap<String, Issued>,
    /// What the authority is answered when it asks whether a name leads here, by the token that it asks with.
    pub answers: BTreeMap<String, String>,
    /// What this node is to do about them now.
    pub errand: Option<Errand>,
}

/// A certificate and its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issued {
    /// The directory of the authority that it is from.
    pub directory: String,
    /// The certificate and those that it was signed with, as PEM.
    pub chain: String,
    /// Its key (PKCS #8), sealed.
    pub key: Content,
    pub from: Wall,
    pub until: Wall,
}

/// An order that the authority has taken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Order {
    /// Where it is asked about.
    pub url: String,
    /// The key that the certificate will be for (PKCS #8), sealed: whoever goes on needs it.
    pub key: Content,
    /// The authority asks with this token, and is to be given this answer.
    pub token: String,
    pub answer: String,
}

/// What one node is to do with the authority. Two that are to be done one after the other are never equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Errand {
    /// Make an account.
    Register { directory: String, tries: u32 },
    /// Order a certificate for a name. `renews`: until when the present one lasts.
    Open { directory: String, account: Content, name: String, renews: Option<Wall>, tries: u32 },
    /// All nodes know the answer: have it checked, and fetch the certificate.
    Finish { directory: String, account: Content, name: String, order: Order },
    /// Ask when the authority wants the certificate renewed that lasts until then (RFC 9773).
    Ask { directory: String, name: String, until: Wall },
}

impl Errand {
    /// The host name that it is for; none for an account.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Register { .. } => None,
            Self::Open { name, .. } | Self::Finish { name, .. } | Self::Ask { name, .. } => {
                Some(name)
            }
        }
    }
}

/// What came of an errand.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    Registered {
        directory: String,
        account: Content,
    },
    Opened {
        name: String,
        order: Order,
    },
    Issued {
        name: String,
        issued: Issued,
    },
    /// The authority has not finished with the order: it is to be looked at again after `wait`.
    Unfinished {
        name: String,
        order: Order,
        wait: Millis,
    },
    /// When the certificate that lasts until `until` is to be renewed: at some time between these two, or as this node
    /// thinks best where the authority does not say. It is to be asked again after `wait`.
    Renewal {
        name: String,
        until: Wall,
        between: Option<(Wall, Wall)>,
        wait: Millis,
    },
    /// `name`: none where there is no account yet. `wait`: what the authority asks for.
    Failed {
        directory: String,
        name: Option<String>,
        why: String,
        wait: Option<Millis>,
    },
}

/// How it stands with the certificate for one name, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    pub name: String,
    /// Until when the present one lasts.
    pub until: Option<Wall>,
    /// Who orders the next one.
    pub orders: Option<membership::id::NodeId>,
    /// An order is on its way.
    pub under_way: bool,
    /// Why there is none, or no new one, and what happens next.
    pub trouble: Option<String>,
}
