//! Certificates and mutual TLS 1.3, derived from the cluster token and the node key.
//!
//! Every token holder derives the same CA key and signs its own certificate with it. Both sides of a connection present
//! a certificate. Certificates differ only in their keys: they have one fixed name and identify neither cluster nor
//! host. The ALPN protocol name includes a tag derived from the token, so a client without the token gets only an alert
//! and never sees a certificate. The validity period is wide enough to make clock errors irrelevant; admission depends
//! on the token and the list of removed nodes.

use std::sync::Arc;

use membership::id::NodeId;
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SerialNumber,
    SignatureAlgorithm, date_time_ymd,
};
use rustls::RootCertStore;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::WebPkiClientVerifier;
use serde::{Deserialize, Serialize};

use crate::trust::identity::{NodeKey, PUBLIC_KEY_BYTES, node_id_of};
use crate::trust::token::Token;

/// The server name in every member's certificate.
pub(crate) const SERVER_NAME: &str = "shoal";

/// The name of the CA that signs the certificates of [restricted hosts](crate::trust::pool).
const POOL_CA: &str = "shoal pools";

/// PKCS#8 v1 around an Ed25519 seed (RFC 8410, section 7).
const PKCS8_HEADER: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// SubjectPublicKeyInfo of Ed25519, before the 32 bytes of the key (RFC 8410, section 4).
const SPKI_HEADER: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// The server and client TLS configs of one node.
pub(crate) struct TlsConfigs {
    pub(crate) server: Arc<QuicServerConfig>,
    pub(crate) client: Arc<QuicClientConfig>,
    /// For connections that carry container packets.
    pub(crate) tunnel: Arc<QuicClientConfig>,
    /// For connections that carry image layers.
    pub(crate) blobs: Arc<QuicClientConfig>,
    pub(crate) sessions: Arc<QuicClientConfig>,
}

/// The purpose of a connection, negotiated through ALPN.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Messages between nodes.
    Members,
    /// Container packets.
    Packets,
    /// Image layers.
    Blobs,
    /// One two-way byte stream.
    Session,
}

const MEMBERS: &[u8] = b"shoal/1 ";
const PACKETS: &[u8] = b"shoal-packets/1 ";
const SESSION: &[u8] = b"shoal-session/1 ";
const BLOBS: &[u8] = b"shoal-blobs/1 ";

/// Returns the ALPN protocol name, which only token holders can compute.
fn protocol_name(purpose: Purpose, tag: [u8; 8]) -> Vec<u8> {
    let prefix = match purpose {
        Purpose::Members => MEMBERS,
        Purpose::Packets => PACKETS,
        Purpose::Blobs => BLOBS,
        Purpose::Session => SESSION,
    };
    [prefix, hex::encode(tag).as_bytes()].concat()
}

fn params(common_name: &str, alternative: &[&str]) -> Result<CertificateParams, rcgen::Error> {
    let names: Vec<String> = alternative.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(4096, 1, 1);
    params.serial_number = Some(SerialNumber::from_slice(&[1]));
    Ok(params)
}

fn authority(
    name: &str,
    seed: [u8; 32],
) -> Result<(CertificateDer<'static>, Issuer<'static, KeyPair>), rcgen::Error> {
    let pkcs8 = [&PKCS8_HEADER[..], &seed].concat();
    let key =
        KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(pkcs8), &PKCS_ED25519)?;
    let mut ca = params(name, &[])?;
    ca.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    Ok((ca.self_signed(&key)?.der().clone(), Issuer::new(ca, key)))
}

struct PublicKey<'a>(&'a [u8; PUBLIC_KEY_BYTES]);

impl PublicKeyData for PublicKey<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.0
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ED25519
    }
}

/// Everything but the node's key that a handshake needs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Certificates {
    /// The CAs of the members and of the restricted hosts.
    roots: [Vec<u8>; 2],
    leaf: Vec<u8>,
    protocol_tag: [u8; 8],
}

impl Certificates {
    /// Signs a certificate for a member or a restricted host.
    pub(crate) fn issue(
        token: &Token,
        key: &[u8; PUBLIC_KEY_BYTES],
        is_restricted: bool,
    ) -> Result<Self, rcgen::Error> {
        let members = authority("shoal", token.ca_seed())?;
        let pools = authority(POOL_CA, token.pool_ca_seed())?;
        let mut leaf = params("shoal node", &[SERVER_NAME])?;
        leaf.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        leaf.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let issuer = if is_restricted { &pools.1 } else { &members.1 };
        Ok(Self {
            leaf: leaf.signed_by(&PublicKey(key), issuer)?.der().to_vec(),
            roots: [members.0.to_vec(), pools.0.to_vec()],
            protocol_tag: token.protocol_tag(),
        })
    }
}

/// Builds a node's TLS configs. Fails only if AWS-LC or rustls rejects a key.
pub(crate) fn build_configs(key: &NodeKey, own: &Certificates) -> Result<TlsConfigs, String> {
    build_with_provider(key, own, shoal_system::tls::provider())
}

fn build_with_provider(
    key: &NodeKey,
    own: &Certificates,
    provider: Arc<CryptoProvider>,
) -> Result<TlsConfigs, String> {
    let (leaf, tag) = (CertificateDer::from(own.leaf.clone()), own.protocol_tag);
    let mut roots = RootCertStore::empty();
    for root in &own.roots {
        roots.add(root.as_slice().into()).map_err(|error| error.to_string())?;
    }
    let roots = Arc::new(roots);
    let private = || PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.pkcs8().to_vec()));

    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone())
        .build()
        .map_err(|error| error.to_string())?;
    let mut server = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| error.to_string())?
        .with_client_cert_verifier(verifier)
        .with_single_cert(vec![leaf.clone()], private())
        .map_err(|error| error.to_string())?;
    server.alpn_protocols = [Purpose::Members, Purpose::Packets, Purpose::Blobs, Purpose::Session]
        .map(|purpose| protocol_name(purpose, tag))
        .to_vec();
    // Resumption would save 1 ms per reconnect, but would admit a removed node without its key.
    server.send_tls13_tickets = 0;

    let mut client = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![leaf], private())
        .map_err(|error| error.to_string())?;
    client.alpn_protocols = vec![protocol_name(Purpose::Members, tag)];
    client.resumption = Resumption::disabled();
    let mut tunnel = client.clone();
    tunnel.alpn_protocols = vec![protocol_name(Purpose::Packets, tag)];
    let mut blobs = client.clone();
    blobs.alpn_protocols = vec![protocol_name(Purpose::Blobs, tag)];
    let mut sessions = client.clone();
    sessions.alpn_protocols = vec![protocol_name(Purpose::Session, tag)];

    Ok(TlsConfigs {
        server: Arc::new(QuicServerConfig::try_from(server).map_err(|error| error.to_string())?),
        client: Arc::new(QuicClientConfig::try_from(client).map_err(|error| error.to_string())?),
        tunnel: Arc::new(QuicClientConfig::try_from(tunnel).map_err(|error| error.to_string())?),
        sessions: Arc::new(
            QuicClientConfig::try_from(sessions).map_err(|error| error.to_string())?,
        ),
        blobs: Arc::new(QuicClientConfig::try_from(blobs).map_err(|error| error.to_string())?),
    })
}

/// Returns the purpose that the dialler negotiated for a connection.
pub(crate) fn purpose_of(connection: &quinn::Connection) -> Purpose {
    let data = connection.handshake_data().and_then(|data| data.downcast::<HandshakeData>().ok());
    let protocol = data.and_then(|data| data.protocol).unwrap_or_default();
    if protocol.starts_with(PACKETS) {
        Purpose::Packets
    } else if protocol.starts_with(BLOBS) {
        Purpose::Blobs
    } else if protocol.starts_with(SESSION) {
        Purpose::Session
    } else {
        Purpose::Members
    }
}

/// Returns the certificate's node id, or `None` if its key is not Ed25519.
fn node_of_certificate(certificate: &CertificateDer<'_>) -> Option<NodeId> {
    let parsed = webpki::EndEntityCert::try_from(certificate).ok()?;
    let spki = parsed.subject_public_key_info();
    let key: &[u8; PUBLIC_KEY_BYTES] = spki.as_ref().strip_prefix(&SPKI_HEADER)?.try_into().ok()?;
    Some(node_id_of(key))
}

/// Returns the node id of the peer of an authenticated connection.
pub(crate) fn peer_of(connection: &quinn::Connection) -> Option<NodeId> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    node_of_certificate(chain.first()?)
}

/// Whether the peer of an authenticated connection has a restricted host's certificate. Also true if that is unknown.
pub(crate) fn has_pool_certificate(connection: &quinn::Connection) -> bool {
    let is_from_pool_ca = || {
        let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
        let leaf = webpki::EndEntityCert::try_from(chain.first()?).ok()?;
        Some(leaf.issuer().ends_with(POOL_CA.as_bytes()))
    };
    is_from_pool_ca().unwrap_or(true)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificates(key: &NodeKey, token: &Token) -> [CertificateDer<'static>; 2] {
        let Certificates { roots: [root, _], leaf, .. } =
            Certificates::issue(token, key.public_key(), false).unwrap();
        [root.into(), leaf.into()]
    }

    #[test]
    fn certificate_identifies_only_its_node() {
        let token = Token::generate().unwrap();
        let key = NodeKey::generate().unwrap();
        let [root, leaf] = certificates(&key, &token);
        assert_eq!(node_of_certificate(&leaf), Some(key.id()));
        let cluster = token.cluster().0.to_be_bytes();
        for certificate in [root, leaf] {
            let bytes = certificate.as_ref();
            assert!(!bytes.windows(16).any(|window| window == cluster));
            let text = String::from_utf8_lossy(bytes);
            assert!(!text.contains("rcgen") && !text.contains(&token.cluster().to_string()));
        }
    }

    #[test]
    fn ca_depends_only_on_the_token() {
        let (token, other) = (Token::generate().unwrap(), Token::generate().unwrap());
        let (a, b) = (NodeKey::generate().unwrap(), NodeKey::generate().unwrap());
        let root = |key: &NodeKey, token: &Token| certificates(key, token)[0].clone();
        assert_eq!(root(&a, &token), root(&b, &token));
        assert_ne!(root(&a, &token), root(&a, &other));
        let name = |token: &Token| protocol_name(Purpose::Members, token.protocol_tag());
        assert_ne!(name(&token), name(&other));
        assert_ne!(name(&token), protocol_name(Purpose::Packets, token.protocol_tag()));
    }

    /// With a post-quantum key share, the first message of the handshake takes two packets.
    #[tokio::test]
    async fn a_peer_without_post_quantum_key_exchange_can_dial_and_accept() {
        let token = Token::generate().unwrap();
        let configs = |is_post_quantum: bool| {
            let mut provider = CryptoProvider::clone(&shoal_system::tls::provider());
            assert_eq!(provider.kx_groups[0].name(), rustls::NamedGroup::X25519MLKEM768);
            if !is_post_quantum {
                provider.kx_groups.retain(|group| group.name() == rustls::NamedGroup::X25519);
            }
            let key = NodeKey::generate().unwrap();
            let own = Certificates::issue(&token, key.public_key(), false).unwrap();
            build_with_provider(&key, &own, Arc::new(provider)).unwrap()
        };
        let loopback = "127.0.0.1:0".parse().unwrap();
        for (dialler, acceptor) in [(true, false), (false, true)] {
            let config = quinn::ServerConfig::with_crypto(configs(acceptor).server);
            let server = quinn::Endpoint::server(config, loopback).unwrap();
            let client = quinn::Endpoint::client(loopback).unwrap();
            let config = quinn::ClientConfig::new(configs(dialler).client);
            let dialling =
                client.connect_with(config, server.local_addr().unwrap(), SERVER_NAME).unwrap();
            let accepted = server.accept().await.unwrap().await.unwrap();
            assert_eq!(purpose_of(&accepted), Purpose::Members);
            dialling.await.unwrap();
        }
    }

    #[test]
    fn invalid_certificate_has_no_node_id() {
        assert_eq!(node_of_certificate(&CertificateDer::from(vec![0u8; 40])), None);
    }
}
