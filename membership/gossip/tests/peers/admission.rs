//! Admission and rejection of peers, and the errors that they see.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use crate::support::{Node, TIMEOUT, pair, setup};
use gossip::{
    DialError, DisconnectReason, Gossip, GossipEvent, RotationSecret, StartError, Ticket, Token,
    TokenRotation,
};
use membership::message::Message;

async fn seed_failure(node: &mut Node) -> DialError {
    node.wait("a failed seed", |event| match event {
        GossipEvent::SeedFailed { error, .. } => Some(error),
        _ => None,
    })
    .await
}

#[tokio::test]
async fn nodes_with_the_same_token_connect_and_exchange_messages() {
    let (mut a, mut b) = pair().await;
    let (a_id, b_id) = (a.id(), b.id());
    a.handle.send(b_id, Message::Ping { seq: 7 }).unwrap();
    assert_eq!(b.message(a_id).await, Message::Ping { seq: 7 });
    b.handle.send(a_id, Message::Ack { seq: 7 }).unwrap();
    assert_eq!(a.message(b_id).await, Message::Ack { seq: 7 });
    let stats = a.handle.stats();
    assert_eq!((stats.datagrams.messages_out, stats.datagrams.messages_in), (1, 1));
    assert_eq!(stats.connections[0].addr, b.handle.advertised());
}

#[tokio::test]
async fn foreign_token_is_rejected_with_a_clear_error() {
    let a = setup(&Token::generate().unwrap()).start().await;
    let mut b = setup(&Token::generate().unwrap()).seed(&a).start().await;
    let error = seed_failure(&mut b).await;
    assert_eq!(error, DialError::OtherToken { addr: a.handle.advertised() });
    assert!(error.to_string().contains("token"));
    assert!(a.peers().is_empty() && b.peers().is_empty());
}

#[tokio::test]
async fn unreachable_seed_and_unresolvable_name_give_different_errors() {
    let token = Token::generate().unwrap();
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = silent.local_addr().unwrap();
    let mut seeds = setup(&token);
    seeds.seeds = vec![addr.to_string()];
    let mut node = seeds.start().await;
    assert_eq!(seed_failure(&mut node).await, DialError::Unreachable { addr });

    let mut seeds = setup(&token);
    seeds.seeds = vec!["no-such-host.invalid:7946".to_owned()];
    let mut node = seeds.start().await;
    assert!(matches!(seed_failure(&mut node).await, DialError::Resolve { .. }));
}

#[tokio::test]
async fn a_seed_that_comes_up_later_is_joined() {
    let token = Token::generate().unwrap();
    let reservation = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let addr = reservation.local_addr().unwrap();
    let mut early = setup(&token);
    early.seeds = vec![addr.to_string()];
    let mut early = early.start().await;
    assert_eq!(seed_failure(&mut early).await, DialError::Unreachable { addr });
    drop(reservation);
    let mut late = setup(&token);
    late.listen = addr;
    let late = late.start().await;
    let peer = early
        .wait("the seed", |event| match event {
            GossipEvent::SeedJoined { peer, .. } => Some(peer),
            _ => None,
        })
        .await;
    assert_eq!(peer, late.id());
}

#[tokio::test]
async fn other_cell_is_rejected_with_a_clear_error() {
    let token = Token::generate().unwrap();
    let a = setup(&token).start().await;
    let mut b = setup(&token).seed(&a);
    b.cell = 7;
    let mut b = b.start().await;
    let error = seed_failure(&mut b).await;
    assert!(
        matches!(error, DialError::OtherCell { theirs, ours, .. } if theirs.0 == 0 && ours.0 == 7)
    );
}

#[tokio::test]
async fn removed_node_is_disconnected_with_the_reason() {
    let (a, mut b) = pair().await;
    let (a_id, b_id) = (a.id(), b.id());
    a.handle.set_refused(BTreeSet::from([b_id]));
    let reason = b.disconnected(a_id).await;
    assert_eq!(reason, DisconnectReason::Removed);
    let error = seed_failure(&mut b).await;
    assert_eq!(error, DialError::Removed { addr: a.handle.advertised() });
    assert!(a.peers().is_empty());
    // Once it is no longer refused, it can reconnect.
    a.handle.set_refused(BTreeSet::new());
    b.connected(a_id).await;
}

#[tokio::test]
async fn node_that_was_removed_while_it_was_down_is_told_so() {
    let token = Token::generate().unwrap();
    let (a, mut b) = (setup(&token).start().await, setup(&token).start().await);
    a.handle.set_refused(BTreeSet::from([b.id()]));
    b.handle.set_peers([(a.id(), a.handle.advertised())].into());
    let refusal = b
        .wait("a refusal", |event| match event {
            GossipEvent::Disconnected { peer, reason } => Some((peer, reason)),
            _ => None,
        })
        .await;
    assert_eq!(refusal, (a.id(), DisconnectReason::Removed));
}

#[tokio::test]
async fn second_process_with_the_same_key_is_detected() {
    let token = Token::generate().unwrap();
    let mut a = setup(&token).start().await;
    let mut b = setup(&token).seed(&a);
    b.incarnation = 5;
    let mut b = b.start().await;
    b.connected(a.id()).await;
    a.connected(b.id()).await;
    // A copy of b's data directory with an earlier incarnation.
    let mut copy = setup(&token).seed(&a);
    std::fs::copy(b.dir.path().join("node.key"), copy.dir.path().join("node.key")).unwrap();
    copy.incarnation = 4;
    let mut copy = copy.start().await;
    let error = seed_failure(&mut copy).await;
    assert_eq!(error, DialError::Superseded { addr: a.handle.advertised() });
    assert_eq!(a.peers().len(), 1);
}

#[tokio::test]
async fn start_errors_are_actionable() {
    let token = Token::generate().unwrap();
    let a = setup(&token).start().await;
    let mut second = setup(&token);
    second.listen = a.handle.local_addr();
    let error = Gossip::start(second.config()).await.unwrap_err();
    assert!(matches!(error, StartError::AddressInUse { .. }));
    assert!(error.to_string().contains("--listen"));

    let mut foreign = setup(&token);
    foreign.listen = "192.0.2.7:0".parse().unwrap();
    let error = Gossip::start(foreign.config()).await.unwrap_err();
    assert!(matches!(error, StartError::Listen { .. }));

    let mut bad = setup(&token);
    bad.seeds = vec!["http://x".to_owned()];
    assert!(matches!(Gossip::start(bad.config()).await, Err(StartError::BadSeed { .. })));
}

#[tokio::test]
async fn nodes_connect_over_ipv6_and_dual_stack() {
    let token = Token::generate().unwrap();
    let mut six = setup(&token);
    six.listen = "[::1]:0".parse().unwrap();
    let mut a = six.start().await;
    let mut six = setup(&token).seed(&a);
    six.listen = "[::1]:0".parse().unwrap();
    let mut b = six.start().await;
    b.connected(a.id()).await;
    a.connected(b.id()).await;

    let mut both = setup(&token);
    both.listen = "[::]:0".parse().unwrap();
    let mut both = both.start().await;
    let port = both.handle.local_addr().port();
    let mut four = setup(&token);
    four.seeds = vec![format!("127.0.0.1:{port}")];
    let mut four = four.start().await;
    four.connected(both.id()).await;
    both.connected(four.id()).await;
    let observed = both.handle.stats().connections[0].observed;
    assert_eq!(observed, four.handle.local_addr(), "shown as IPv4");
}

#[tokio::test]
async fn ipv4_only_node_reports_address_family_mismatch() {
    let token = Token::generate().unwrap();
    let mut node = setup(&token);
    node.seeds = vec!["[::1]:7946".to_owned()];
    let mut node = node.start().await;
    assert!(matches!(seed_failure(&mut node).await, DialError::AddressFamily { .. }));
}

/// Creates an outsider's client endpoint that offers the given ALPN names and has no certificate.
fn outsider(names: &[&[u8]]) -> quinn::Endpoint {
    let provider = shoal_system::tls::provider();
    let mut tls = rustls::ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(PanickingVerifier(provider)))
        .with_no_client_auth();
    tls.alpn_protocols = names.iter().map(|name| name.to_vec()).collect();
    let quic = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let mut endpoint = quinn::Endpoint::client(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
    endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(quic)));
    endpoint
}

/// A verifier that fails the test if the server presents a certificate.
#[derive(Debug)]
struct PanickingVerifier(Arc<rustls::crypto::CryptoProvider>);

impl rustls::client::danger::ServerCertVerifier for PanickingVerifier {
    fn verify_server_cert(
        &self,
        _end_entity: &rustls::pki_types::CertificateDer<'_>,
        _intermediates: &[rustls::pki_types::CertificateDer<'_>],
        _server_name: &rustls::pki_types::ServerName<'_>,
        _ocsp_response: &[u8],
        _now: rustls::pki_types::UnixTime,
    ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
        panic!("an outsider was shown a certificate");
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &rustls::pki_types::CertificateDer<'_>,
        _dss: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("unused".into()))
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &rustls::pki_types::CertificateDer<'_>,
        _dss: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("unused".into()))
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[tokio::test]
async fn an_outsider_sees_no_certificate_and_gets_an_alert() {
    let mut node = setup(&Token::generate().unwrap()).start().await;
    for names in [&[][..], &[&b"h3"[..]], &[b"shoal/1 0000000000000000"]] {
        let endpoint = outsider(names);
        let connecting = endpoint.connect(node.handle.local_addr(), "shoal").unwrap();
        let error = tokio::time::timeout(TIMEOUT, connecting).await.unwrap().unwrap_err();
        assert!(matches!(error, quinn::ConnectionError::ConnectionClosed(_)), "{error:?}");
    }
    node.wait_until("the refusals are counted", |handle| handle.stats().drops.refused == 3).await;
    assert!(node.peers().is_empty());
}

#[tokio::test]
async fn a_known_member_is_found_without_seeds() {
    let token = Token::generate().unwrap();
    let mut a = setup(&token).start().await;
    let mut b = setup(&token).start().await;
    b.handle.set_peers(BTreeMap::from([(a.id(), a.handle.advertised())]));
    b.connected(a.id()).await;
    a.connected(b.id()).await;
}

#[tokio::test]
async fn node_with_many_connections_dials_a_new_member_only_after_a_delay() {
    let token = Token::generate().unwrap();
    let mut hub = setup(&token).start().await;
    let mut members = Vec::new();
    for _ in 0..17 {
        let member = setup(&token).seed(&hub).start().await;
        hub.connected(member.id()).await;
        members.push(member);
    }
    let new = setup(&token).start().await;
    let known = std::time::Instant::now();
    hub.handle.set_peers(BTreeMap::from([(new.id(), new.handle.advertised())]));
    hub.connected(new.id()).await;
    assert!(known.elapsed() > std::time::Duration::from_secs(1));
}

/// Members are admitted through the records and new hosts through the new token. A host with only the old token is
/// rejected.
#[tokio::test]
async fn old_token_is_rejected_after_rotation() {
    let (mut a, b) = pair().await;
    let token = Token::load(a.dir.path()).unwrap();
    assert!(token.is_none(), "test nodes keep the token in memory");
    let token = a.token.clone();
    let secret = RotationSecret::generate().unwrap();
    let members = BTreeSet::from([a.id(), b.id()]);
    let rotation = TokenRotation { members, ..TokenRotation::joining(secret.clone()) };
    a.handle.set_rotation(Some(rotation.clone()));
    b.handle.set_rotation(Some(rotation));
    let mut outsider = setup(&token).seed(&a).start().await;
    let error = seed_failure(&mut outsider).await;
    assert_eq!(error, DialError::StaleToken { addr: a.handle.advertised() });

    let text = a.handle.rotated_token().unwrap();
    let exchanged = text.parse::<Ticket>().unwrap();
    let exchanged = exchanged.exchange(&a.handle.advertised().to_string()).await.unwrap();
    assert!(exchanged == (token.clone(), Some(secret.clone())));
    let mut newcomer = setup(&token).seed(&a);
    newcomer.rotation = Some(TokenRotation::joining(secret));
    let mut newcomer = newcomer.start().await;
    let (a_id, new_id) = (a.id(), newcomer.id());
    newcomer.connected(a_id).await;
    a.connected(new_id).await;
    // An existing member is admitted without proving the new token.
    assert!(a.peers().contains_key(&b.id()) && !a.peers().contains_key(&outsider.id()));

    // A second rotation excludes the newcomer, which is not in the records yet and lacks the new secret.
    let members = BTreeSet::from([a.id(), b.id()]);
    a.handle.set_rotation(Some(TokenRotation {
        members,
        ..TokenRotation::joining(RotationSecret::generate().unwrap())
    }));
    a.wait_until("the newcomer is disconnected", |handle| {
        handle.stats().connections.iter().all(|connection| connection.peer != new_id)
    })
    .await;
}

/// The two have never met, and no member that knows both is left.
#[tokio::test]
async fn new_host_connects_to_a_member_that_missed_a_rotation() {
    let token = Token::generate().unwrap();
    let [old, new] = [(); 2].map(|()| RotationSecret::generate().unwrap());
    let mut late = setup(&token);
    late.rotation = Some(TokenRotation::joining(old.clone()));
    let mut late = late.start().await;
    let mut newcomer = setup(&token).seed(&late);
    let members = BTreeSet::from([late.id()]);
    newcomer.rotation = Some(TokenRotation { secret: new, earlier: vec![old], members });
    let newcomer = newcomer.start().await;
    late.connected(newcomer.id()).await;
}
