//! The credentials with which pods read the Kubernetes API of their own host.
//!
//! A token names a task and an account, and has an HMAC-SHA256 under a key that only this node has. It therefore needs no
//! storage, and stays valid across restarts. The API also checks that the task still runs.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use membership::id::TaskId;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use shoal_model::spec::account::{Account, TOKEN_KEY};
use shoal_model::spec::composition::Documents;

use crate::credentials::{self, CredentialError, KeyWithCertificate};

const PREFIX: &str = "SHOAL-POD-1-";

/// A node's key for tokens, and the CA of its listener for pods.
#[derive(Debug)]
pub struct TokenIssuer {
    key: hmac::Key,
    authority: KeyWithCertificate,
}

impl TokenIssuer {
    pub fn new(key: &[u8; 32], authority: KeyWithCertificate) -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, key), authority }
    }

    fn issue(&self, task: TaskId, account: &Account) -> String {
        let claims = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(format!("{task} {account}")));
        format!("{claims}.{}", URL_SAFE_NO_PAD.encode(hmac::sign(&self.key, claims.as_bytes())))
    }

    /// `None` unless this node has issued the token.
    pub fn verify(&self, token: &str) -> Option<(TaskId, Account)> {
        let (claims, tag) = token.split_once('.')?;
        hmac::verify(&self.key, claims.as_bytes(), &URL_SAFE_NO_PAD.decode(tag).ok()?).ok()?;
        let claims = URL_SAFE_NO_PAD.decode(claims.strip_prefix(PREFIX)?).ok()?;
        let (task, account) = str::from_utf8(&claims).ok()?.split_once(' ')?;
        Some((task.parse().ok()?, Account::parse(account)?))
    }

    /// Adds a task's credentials to the keys of its documents. Projected volumes take the CA from `kube-root-ca.crt`.
    pub fn add_credentials(&self, task: TaskId, account: &Account, documents: &mut Documents) {
        let pem = credentials::to_pem("CERTIFICATE", &self.authority.certificate);
        let authority = ("ca.crt".to_owned(), pem.into_bytes());
        let token = (TOKEN_KEY.to_owned(), self.issue(task, account).into_bytes());
        let namespace = ("namespace".to_owned(), account.namespace.clone().into_bytes());
        documents.insert(account.document(), [token, namespace, authority.clone()].into());
        let config_map = format!("{}_configmaps/kube-root-ca.crt", account.namespace);
        documents.entry(config_map).or_default().extend([authority]);
    }

    /// Returns a new server key, and its certificate for these names.
    pub fn certify(
        &self,
        names: &[String],
    ) -> Result<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>), CredentialError> {
        credentials::server_chain(&[self.authority.key.as_slice()], names)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issuer(key: u8) -> TokenIssuer {
        TokenIssuer::new(&[key; 32], KeyWithCertificate::for_authority().unwrap())
    }

    /// Running pods keep their tokens through an upgrade. The expected value is from another implementation.
    #[test]
    fn a_token_is_stable_and_valid_only_unchanged_and_on_its_node() {
        let (own, account) = (issuer(7), Account::parse("shop/app").unwrap());
        let token = own.issue(TaskId(0), &account);
        assert_eq!(
            token,
            "SHOAL-POD-1-MDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMCBzaG9wL2FwcA.qf3TuXaUAsJ0VWUDin2uVm4btjz5I6BspFvoEwvYRpU"
        );
        assert_eq!(own.verify(&token), Some((TaskId(0), account)));
        assert_eq!(issuer(8).verify(&token), None);
        for at in 0..token.len() {
            let mut other = token.clone();
            other.replace_range(at..=at, if token[at..].starts_with('A') { "B" } else { "A" });
            assert_eq!(own.verify(&other).or(own.verify(&token[..at])), None, "{at}");
        }
    }
}
