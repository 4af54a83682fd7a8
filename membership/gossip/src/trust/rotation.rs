//! Admission after the cluster token has been rotated.
//!
//! The root secret, from which the cluster's keys are derived, never changes. Members keep it, and former members or
//! outsiders may have it too. Rotation therefore adds a second secret, whose text form becomes the join token. New
//! hosts exchange it for the root secret at any member, as with a [ticket](crate::trust::ticket). A peer is admitted if
//! the records list it as a member, or if its hello proves knowledge of the rotation secret. A new host is thus
//! admitted before its record has propagated, and a member that was offline during the rotation can still connect.
//!
//! A hello also proves knowledge of earlier rotation secrets, so that a new host and a member that has missed the latest
//! rotations can form a cluster without anyone who knows both.

use std::collections::BTreeSet;
use std::fmt;

use aws_lc_rs::constant_time::verify_slices_are_equal;
use aws_lc_rs::hmac;
use membership::id::NodeId;

use crate::trust::token::{SECRET_BYTES, TokenFileError};

/// The length of the proof in a hello.
pub(crate) const PROOF_BYTES: usize = 32;

/// The maximum number of proofs in a hello, whose size is limited.
pub(crate) const MAX_PROOFS: usize = 12;

/// The secret introduced by a token rotation. Redacted in `Debug` output.
#[derive(Clone, PartialEq, Eq)]
pub struct RotationSecret([u8; SECRET_BYTES]);

impl fmt::Debug for RotationSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RotationSecret(hidden)")
    }
}

impl RotationSecret {
    /// # Errors
    /// [`TokenFileError::Randomness`].
    pub fn generate() -> Result<Self, TokenFileError> {
        let mut secret = [0; SECRET_BYTES];
        aws_lc_rs::rand::fill(&mut secret).map_err(|_| TokenFileError::Randomness)?;
        Ok(Self(secret))
    }

    /// Parses the output of [`Self::bytes`].
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    pub fn bytes(&self) -> &[u8; SECRET_BYTES] {
        &self.0
    }

    /// Combines the secrets of concurrent rotations into one that needs all of them. A single secret stays as it is.
    pub fn combine(secrets: &[Self]) -> Option<Self> {
        match secrets {
            [] => None,
            [only] => Some(only.clone()),
            several => {
                let bytes: Vec<u8> = several.iter().flat_map(|secret| secret.0).collect();
                let key = hmac::Key::new(hmac::HMAC_SHA256, b"shoal concurrent rotations");
                Self::from_bytes(hmac::sign(&key, &bytes).as_ref())
            }
        }
    }

    /// Computes a proof that `node` knows the secret, bound to this connection.
    fn proof(&self, quic: &quinn::Connection, node: NodeId) -> Option<hmac::Tag> {
        let mut binding = [0; 32];
        quic.export_keying_material(&mut binding, b"shoal entry", b"").ok()?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, &self.0);
        Some(hmac::sign(&key, &[&binding[..], &node.0.to_be_bytes()].concat()))
    }

    pub(crate) fn prove(
        &self,
        quic: &quinn::Connection,
        node: NodeId,
    ) -> Option<[u8; PROOF_BYTES]> {
        self.proof(quic, node)?.as_ref().try_into().ok()
    }

    pub(crate) fn verify_proof(
        &self,
        quic: &quinn::Connection,
        node: NodeId,
        proof: &[u8],
    ) -> bool {
        let expected = self.proof(quic, node);
        expected.is_some_and(|expected| verify_slices_are_equal(expected.as_ref(), proof).is_ok())
    }
}

/// The current rotation secret, and the members that are admitted without it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenRotation {
    pub secret: RotationSecret,
    /// Other secrets that this node proves but does not accept, most useful first.
    pub earlier: Vec<RotationSecret>,
    pub members: BTreeSet<NodeId>,
}

impl TokenRotation {
    /// The state of a host that has just joined and knows no members.
    pub fn joining(secret: RotationSecret) -> Self {
        Self { secret, earlier: Vec::new(), members: BTreeSet::new() }
    }
}
