//! HTTPS ingress: certificates from files and from an ACME CA, and their renewal.
#![allow(clippy::unwrap_used, reason = "a panic fails the test")]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use membership::time::Wall;
use rustls::pki_types::ServerName;
use shoal_model::io::certificates::{Certificates, IssuedCertificate};
use shoal_network::http::{AcmeCertificates, HttpIngress, StartError};
use shoal_secrets::vault::Vault;
use shoal_settings::HttpSettings;
use shoal_system::problems::Problems;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::http_routes::{
    ANY, Replica, TIMEOUT, at, config, free_port, no_acme, request, routed, send,
};

/// Writes a self-signed certificate for `name` into `dir`, and returns its DER encoding.
fn certificate(dir: &std::path::Path, file: &str, name: &str) -> Vec<u8> {
    let generated = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
    // Write the key first. A reload between the two writes is rejected.
    let write = |kind: &str, label: &str, bytes: &[u8]| {
        let text = base64::engine::general_purpose::STANDARD.encode(bytes);
        let pem = format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n");
        std::fs::write(dir.join(format!("{file}.{kind}")), pem).unwrap();
    };
    write("key", "PRIVATE KEY", &generated.signing_key.serialize_der());
    write("crt", "CERTIFICATE", generated.cert.der());
    generated.cert.der().to_vec()
}

/// Opens a TLS connection that trusts only the given certificate.
async fn tls_connect(
    addr: SocketAddr,
    name: &'static str,
    trusted: &[u8],
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    tls_connect_with(rustls::DEFAULT_VERSIONS, addr, name, trusted).await
}

async fn tls_connect_with(
    versions: &[&'static rustls::SupportedProtocolVersion],
    addr: SocketAddr,
    name: &'static str,
    trusted: &[u8],
) -> std::io::Result<tokio_rustls::client::TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    roots.add(trusted.to_vec().into()).unwrap();
    let provider = shoal_system::tls::provider();
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    let stream = TcpStream::connect(addr).await?;
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    connector.connect(ServerName::try_from(name).unwrap(), stream).await
}

#[tokio::test]
async fn https_supports_http2_and_reloads_certificates() {
    let port = free_port(4).await;
    let replica = Replica::start(at(4, 1), port).await;
    let dir = tempfile::tempdir().unwrap();
    let (_config_tx, configs) =
        watch::channel(config(vec![routed("web", "Host(`b.example`)", port, &[replica.address])]));
    let mut settings = HttpSettings { secure: ANY, ..HttpSettings::default() };
    let missing = HttpIngress::start(&settings, configs.clone(), no_acme()).await.unwrap_err();
    assert!(matches!(missing, StartError::NoCertificates));
    settings.certificates = Some(dir.path().to_owned());
    let empty =
        HttpIngress::start(&settings, configs.clone(), no_acme()).await.unwrap_err().to_string();
    assert!(empty.contains("there is no certificate in"), "{empty}");
    let a = certificate(dir.path(), "a", "a.example");
    let b = certificate(dir.path(), "b", "b.example");
    let http = HttpIngress::start(&settings, configs, no_acme()).await.unwrap();
    let addr = http.secure().unwrap();
    let stream = timeout(TIMEOUT, tls_connect(addr, "b.example", &b)).await.unwrap().unwrap();
    let (mut sender, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let get = Request::get("https://b.example/x").body(Full::<Bytes>::default()).unwrap();
    let response = timeout(TIMEOUT, sender.send_request(get)).await.unwrap().unwrap();
    assert_eq!(response.status(), StatusCode::OK);
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let body = String::from_utf8(body.to_vec()).unwrap();
    assert!(body.contains("\"x-forwarded-proto\": \"https\""), "{body}");
    assert!(body.contains("\"host\": \"b.example\""), "{body}");
    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        timeout(TIMEOUT, tls_connect_with(&[version], addr, "b.example", &b))
            .await
            .unwrap()
            .unwrap();
    }
    // A renewed certificate replaces the old certificate without a restart.
    let renewed = certificate(dir.path(), "b", "b.example");
    let reloaded = async {
        while tls_connect(addr, "b.example", &renewed).await.is_err() {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, reloaded).await.unwrap();
    // An invalid certificate is ignored, and the next valid certificate is used.
    std::fs::write(dir.path().join("b.crt"), "nothing").unwrap();
    timeout(TIMEOUT, tls_connect(addr, "b.example", &renewed)).await.unwrap().unwrap();
    let repaired = certificate(dir.path(), "b", "b.example");
    let reloaded = async {
        while tls_connect(addr, "b.example", &repaired).await.is_err() {
            timeout(TIMEOUT, tls_connect(addr, "a.example", &a)).await.unwrap().unwrap();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TIMEOUT, reloaded).await.unwrap();
}

/// Builds a certificate as the core provides it.
fn issued(vault: &Vault, name: &str) -> (IssuedCertificate, Vec<u8>) {
    let generated = rcgen::generate_simple_self_signed(vec![name.to_owned()]).unwrap();
    let about = format!("the certificate's key for {name}");
    let issued = IssuedCertificate {
        directory: "https://ca.example/".to_owned(),
        chain: generated.cert.pem(),
        key: vault.encrypt(&about, &generated.signing_key.serialize_der()).unwrap(),
        from: Wall(0),
        until: Wall(1),
    };
    (issued, generated.cert.der().to_vec())
}

#[tokio::test]
async fn acme_challenges_and_certificates_are_served_and_files_take_precedence() {
    let port = free_port(5).await;
    let replica = Replica::start(at(5, 1), port).await;
    let (_config_tx, configs) =
        watch::channel(config(vec![routed("web", "PathPrefix(`/`)", port, &[replica.address])]));
    let vault = Arc::new(Vault::new(&[7; 32]));
    let mut certificates = Certificates::default();
    certificates.answers.insert("question".to_owned(), "question.answer".to_owned());
    let (certificates_tx, latest) = watch::channel(Arc::new(certificates.clone()));
    let settings = HttpSettings { plain: ANY, secure: ANY, acme: true, ..HttpSettings::default() };
    let problems = Problems::default();
    let acme = AcmeCertificates::new(latest, vault.clone(), problems.clone());
    let http = HttpIngress::start(&settings, configs.clone(), acme.clone()).await.unwrap();
    let (plain, secure) = (http.plain().unwrap(), http.secure().unwrap());
    let get = |token| request("GET", "a.example", token, "");
    let (status, body) = send(plain, get("/.well-known/acme-challenge/question")).await;
    assert_eq!((status, body.as_str()), (StatusCode::OK, "question.answer"));
    // Unknown challenges are forwarded, since a service may manage its own certificates.
    let (_, body) = send(plain, get("/.well-known/acme-challenge/another")).await;
    assert!(body.contains("GET /.well-known/acme-challenge/another"), "{body}");

    let (one, a) = issued(&vault, "a.example");
    certificates.issued.insert("a.example".to_owned(), one);
    assert!(
        tls_connect(secure, "a.example", &a).await.is_err(),
        "no certificate has been issued yet"
    );
    certificates_tx.send(Arc::new(certificates.clone())).unwrap();
    let served = |addr, name, der: Vec<u8>| async move {
        while tls_connect(addr, name, &der).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TIMEOUT, served(secure, "a.example", a.clone())).await.unwrap();
    // A certificate whose key cannot be decrypted does not replace a working certificate.
    certificates
        .issued
        .insert("a.example".to_owned(), issued(&Vault::new(&[8; 32]), "a.example").0);
    let (other, b) = issued(&vault, "b.example");
    certificates.issued.insert("b.example".to_owned(), other);
    certificates_tx.send(Arc::new(certificates)).unwrap();
    timeout(TIMEOUT, served(secure, "b.example", b.clone())).await.unwrap();
    timeout(TIMEOUT, tls_connect(secure, "a.example", &a)).await.unwrap().unwrap();
    wait_for_problem(&problems, "issued for a.example cannot be used", true).await;

    let dir = tempfile::tempdir().unwrap();
    let from_file = certificate(dir.path(), "b", "b.example");
    let dir = Some(dir.path().to_owned());
    let settings = HttpSettings { secure: ANY, certificates: dir, ..HttpSettings::default() };
    let http = HttpIngress::start(&settings, configs, acme).await.unwrap();
    let secure = http.secure().unwrap();
    timeout(TIMEOUT, served(secure, "a.example", a)).await.unwrap();
    timeout(TIMEOUT, tls_connect(secure, "b.example", &from_file)).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_wildcard_serves_the_names_without_a_certificate_unless_they_are_excluded() {
    let vault = Arc::new(Vault::new(&[7; 32]));
    let (wildcard, wildcard_der) = issued(&vault, "*.shop.example");
    let (exact, exact_der) = issued(&vault, "own.shop.example");
    let certificates = Certificates {
        issued: [("*.shop.example".to_owned(), wildcard), ("own.shop.example".to_owned(), exact)]
            .into(),
        excluded_from_wildcards: ["pay.shop.example".to_owned()].into(),
        ..Certificates::default()
    };
    let (_certificates_tx, latest) = watch::channel(Arc::new(certificates));
    let (_config_tx, configs) = watch::channel(config(Vec::new()));
    let settings = HttpSettings { secure: ANY, acme: true, ..HttpSettings::default() };
    let acme = AcmeCertificates::new(latest, vault, Problems::default());
    let http = HttpIngress::start(&settings, configs, acme).await.unwrap();
    let secure = http.secure().unwrap();
    tls_connect(secure, "WWW.shop.example", &wildcard_der).await.unwrap();
    tls_connect(secure, "own.shop.example", &exact_der).await.unwrap();
    assert!(tls_connect(secure, "pay.shop.example", &wildcard_der).await.is_err());
}

#[tokio::test]
async fn a_handshake_waits_for_the_certificates_of_a_starting_node() {
    let (config_tx, configs) = watch::channel(Arc::default());
    let (certificates_tx, latest) = watch::channel(Arc::default());
    let vault = Arc::new(Vault::new(&[7; 32]));
    let (certificate, der) = issued(&vault, "a.example");
    let settings = HttpSettings { secure: ANY, acme: true, ..HttpSettings::default() };
    let acme = AcmeCertificates::new(latest, vault, Problems::default());
    let http = HttpIngress::start(&settings, configs, acme).await.unwrap();

    let mut handshake = Box::pin(tls_connect(http.secure().unwrap(), "a.example", &der));
    assert!(timeout(Duration::from_millis(200), &mut handshake).await.is_err(), "it did not wait");
    let issued = [("a.example".to_owned(), certificate)].into();
    certificates_tx.send(Arc::new(Certificates { issued, ..Certificates::default() })).unwrap();
    config_tx.send(config(Vec::new())).unwrap();
    timeout(TIMEOUT, handshake).await.unwrap().unwrap();
}

pub(crate) async fn wait_for_problem(problems: &Problems, text: &str, is_reported: bool) {
    let reached = async {
        while problems.list().concat().contains(text) != is_reported {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(timeout(Duration::from_secs(60), reached).await.is_ok(), "{text}: {problems:?}");
}

#[tokio::test]
async fn an_expired_certificate_and_a_failed_reload_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["a.example".to_owned()]).unwrap();
    params.not_after = rcgen::date_time_ymd(2001, 1, 1);
    std::fs::write(dir.path().join("a.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(dir.path().join("a.key"), key.serialize_pem()).unwrap();
    let problems = Problems::default();
    let acme = AcmeCertificates::new(
        watch::channel(Arc::default()).1,
        Arc::new(Vault::new(&[0; 32])),
        problems.clone(),
    );
    let settings = HttpSettings {
        secure: ANY,
        certificates: Some(dir.path().to_owned()),
        ..HttpSettings::default()
    };
    let http =
        HttpIngress::start(&settings, watch::channel(config(Vec::new())).1, acme).await.unwrap();
    std::fs::write(dir.path().join("a.crt"), "nothing").unwrap();
    wait_for_problem(&problems, "a.crt is not valid after 2001-01-01", true).await;
    wait_for_problem(&problems, "a.crt cannot be used", true).await;
    certificate(dir.path(), "a", "a.example");
    wait_for_problem(&problems, "a.crt", false).await;
    let files = http.requests().certificates.lock().unwrap().files.clone();
    assert!(matches!(&files[..], [(path, _)] if path.ends_with("a.crt")), "{files:?}");
}
