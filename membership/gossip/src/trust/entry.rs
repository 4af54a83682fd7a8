//! Who is let in once the cluster's token has been changed.
//!
//! What the cluster's keys follow from stays what it is: members keep it, and whoever has left or never was one may have it as
//! well. A changed token therefore adds a second secret, the entry. Its text is what new hosts are given from then on; with it they
//! get the first secret from any member, as with a [ticket](crate::trust::ticket). A peer is connected to if the records say that it is a
//! member, or if it shows in its greeting that it knows the entry. So a host that has just joined is let in before its
//! record has come everywhere, and one that was away while the token changed is let in as ever.

use std::collections::BTreeSet;
use std::fmt;

use membership::id::NodeId;
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};

use crate::trust::token::{SECRET_BYTES, TokenFileError};

/// The length of a proof in a greeting.
pub(crate) const PROOF_BYTES: usize = 32;

/// The second secret. Never printed by itself.
#[derive(Clone, PartialEq, Eq)]
pub struct EntrySecret([u8; SECRET_BYTES]);

impl fmt::Debug for EntrySecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("EntrySecret(hidden)")
    }
}

impl EntrySecret {
    /// # Errors
    /// [`TokenFileError::Randomness`].
    pub fn generate() -> Result<Self, TokenFileError> {
        let mut secret = [0; SECRET_BYTES];
        SystemRandom::new().fill(&mut secret).map_err(|_| TokenFileError::Randomness)?;
        Ok(Self(secret))
    }

    /// As [`Self::bytes`] gave it.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub fn bytes(&self) -> &[u8; SECRET_BYTES] {
        &self.0
    }

    /// Shows that `who` knows the secret, on this connection only.
    fn proof(&self, quic: &quinn::Connection, who: NodeId) -> Option<hmac::Tag> {
        let mut binding = [0; 32];
        quic.export_keying_material(&mut binding, b"shoal entry", b"").ok()?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        Some(hmac::sign(&key, &[&binding[..], &who.0.to_be_bytes()].concat()))
    }

    pub(crate) fn shown_by(
        &self,
        quic: &quinn::Connection,
        who: NodeId,
    ) -> Option<[u8; PROOF_BYTES]> {
        self.proof(quic, who)?.as_ref().try_into().ok()
    }

    pub(crate) fn is_shown(&self, quic: &quinn::Connection, by: NodeId, proof: &[u8]) -> bool {
        let expected = self.proof(quic, by);
        // Without an early exit, so that the time says nothing.
        expected.is_some_and(|expected| {
            let both = expected.as_ref().iter().zip(proof);
            proof.len() == PROOF_BYTES && both.fold(0, |diff, (a, b)| diff | (a ^ b)) == 0
        })
    }
}

/// The present entry, and who is a member without it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub secret: EntrySecret,
    pub members: BTreeSet<NodeId>,
}
