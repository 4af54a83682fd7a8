//! The bodies about hosts' admission, users, namespaces and the audit log.

use std::collections::BTreeSet;

use shoal_model::access::role::Grant;
use shoal_model::access::users::CredentialKind;
pub use shoal_model::io::floating::TLS_API_LABEL;

use super::{AuditEntry, ClusterIdentity};

/// The path below which every listener serves the Kubernetes API.
pub const KUBERNETES_PATH: &str = "/kubernetes";

/// Declares request bodies. An unknown key is refused, because it might be a restriction.
macro_rules! requests {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
        #[serde(deny_unknown_fields)]
        $item
    )*};
}

requests! {
    pub struct NewUser {
        pub name: String,
        #[serde(default)]
        pub grants: BTreeSet<Grant>,
    }

    pub struct NewGrant {
        pub grant: Grant,
    }

    pub struct NewCredential {
        pub kind: CredentialKind,
        /// For a key: the SHA-256 of its certificate in DER.
        pub certificate_sha256: Option<String>,
        pub ttl_seconds: Option<u64>,
    }

    pub struct Revocation {
        /// A grant, a token, or the prefix of a credential's id.
        pub target: String,
    }

    pub struct NewNamespace {
        pub name: String,
        #[serde(default)]
        pub allow: Vec<String>,
    }

    pub struct NamespaceUpdate {
        #[serde(default)]
        pub allow: Vec<String>,
        #[serde(default)]
        pub deny: Vec<String>,
    }
}

responses! {
    /// `GET /trust`.
    pub struct Trust {
        pub rotations: usize,
        pub revoked: Vec<Host>,
        pub pending: Vec<Host>,
        /// The members that lack a rotation or an approval that the responding node has, or did not respond.
        pub unconfirmed: Vec<Host>,
    }

    pub struct Host {
        pub id: String,
        pub name: String,
    }

    pub struct User {
        pub name: String,
        pub grants: BTreeSet<String>,
        /// Without those that have expired.
        pub credentials: Vec<UserCredential>,
    }

    pub struct UserCredential {
        pub id: String,
        pub kind: String,
        pub created: String,
        pub expires: Option<String>,
    }

    pub struct IssuedCredential {
        pub id: String,
        /// A token or an invitation. It is not stored.
        pub secret: Option<String>,
        pub expires: Option<String>,
        /// The certificate of the current CA, in PEM.
        pub ca: String,
        /// The addresses of the live members that serve the TLS API.
        pub endpoints: Vec<String>,
    }

    pub struct WhoAmI {
        pub user: String,
        pub grants: Vec<String>,
        pub ca: Option<String>,
        pub cluster: ClusterIdentity,
    }

    pub struct Namespace {
        pub name: String,
        pub allow: Vec<String>,
    }

    pub struct Warnings {
        pub warnings: Vec<String>,
    }

    pub struct Audit {
        /// The latest matching entries, oldest first.
        pub entries: Vec<AuditEntry>,
        /// The members whose files are missing from the result.
        pub unresponsive: Vec<String>,
    }
}
