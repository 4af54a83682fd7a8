//! The cryptography of all TLS and QUIC connections.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;

/// Returns AWS-LC's algorithms. A client offers key shares for both X25519MLKEM768 and X25519, so a server without
/// post-quantum key exchange needs no further round trip.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}
