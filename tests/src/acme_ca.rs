//! An ACME CA on a testbed host: `pebble`, Let's Encrypt's test server, plus a DNS server whose records the test
//! controls.
//!
//! Pebble validates challenges with real requests to port 80 of the hosts, or to that DNS server.
//! Its own TLS certificate is generated here.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, anyhow, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;

use crate::load::in_netns;
use crate::testbed::Testbed;
use crate::wait::{secs, wait_for};

const DIRECTORY_PORT: u16 = 14_000;
const MANAGEMENT_PORT: u16 = 15_000;
const DNS_PORT: u16 = 8_053;
const DNS_MANAGEMENT_PORT: u16 = 8_055;
const TIMEOUT: std::time::Duration = secs(5);

/// A running pebble and its DNS server. Both exit with their host.
#[derive(Debug)]
pub struct AcmeCa {
    /// A process in the network namespace of the CA's host.
    pid: i32,
    address: String,
    ca: PathBuf,
    log: PathBuf,
}

/// An HTTPS response and the certificate that the server presented.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpsResponse {
    pub certificate: Vec<u8>,
    pub text: String,
}

impl AcmeCa {
    /// Starts the CA on a host that does not run shoal.
    pub fn start(bed: &Testbed, host: usize) -> Result<AcmeCa> {
        let host = bed.host(host);
        let address = host.address().to_owned();
        let own = rcgen::generate_simple_self_signed([address.clone()])?;
        let file = |name: &str| host.directory().join(name);
        std::fs::write(file("ca.pem"), own.cert.pem())?;
        std::fs::write(file("ca.key"), own.signing_key.serialize_pem())?;
        let config = json!({ "pebble": {
            "listenAddress": format!("{address}:{DIRECTORY_PORT}"),
            "managementListenAddress": format!("{address}:{MANAGEMENT_PORT}"),
            "certificate": file("ca.pem"),
            "privateKey": file("ca.key"),
            "httpPort": 80,
            "tlsPort": 443,
        }});
        std::fs::write(file("pebble.json"), config.to_string())?;
        let args = |text: String| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let names = format!(
            "pebble-challtestsrv -management {address}:{DNS_MANAGEMENT_PORT} -dns01 {address}:{DNS_PORT} \
             -defaultIPv6= -http01= -https01= -tlsalpn01="
        );
        host.spawn("names", &args(names), &[])?;
        let pebble = format!(
            "pebble -config {} -dnsserver {address}:{DNS_PORT}",
            file("pebble.json").display()
        );
        // Validate immediately and never reuse authorizations. Pebble rejects 1% of the valid nonces instead of its
        // default of 5%, because three rejections in a row fail an order.
        let env = [
            ("PEBBLE_VA_NOSLEEP", "1"),
            ("PEBBLE_AUTHZREUSE", "0"),
            ("PEBBLE_WFE_NONCEREJECT", "1"),
        ];
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned()));
        host.spawn("pebble", &args(pebble), &env)?;
        let pid = host.namespaces()?.pid();
        let acme_ca = AcmeCa { pid, address, ca: file("ca.pem"), log: host.log("pebble") };
        wait_for("the CA to respond", secs(60), || acme_ca.root())?;
        Ok(acme_ca)
    }

    /// Returns the `shoal up` flags that select this CA.
    pub fn flags(&self) -> Vec<String> {
        vec![
            format!("--acme=https://{}:{DIRECTORY_PORT}/dir", self.address),
            format!("--acme-ca={}", self.ca.display()),
            "--acme-agree".to_owned(),
            "--acme-mail=ops@example.org".to_owned(),
        ]
    }

    /// Writes a DNS hook for this CA's DNS server, and returns the flags that select it. The hook's first call hangs.
    pub fn dns_hook_flags(&self) -> Result<Vec<String>> {
        let (hook, address) = (self.ca.with_file_name("dns-hook"), &self.address);
        let script = format!(
            r#"#!/bin/sh
            echo "$*" >>"$0.calls"
            [ "$(wc -l <"$0.calls")" -gt 1 ] || sleep 600
            if [ "$1" = present ]; then
                path=set-txt
                echo "$3" >"$0.value"
            else
                # The server can only clear all values of a name, which must not erase a newer one.
                path=clear-txt
                [ "$3" = "$(cat "$0.value")" ] || exit 0
            fi
            printf '{{"host": "%s", "value": "%s"}}' "$2" "$3" |
                curl --silent --show-error --fail --noproxy '*' --data @- "http://{address}:{DNS_MANAGEMENT_PORT}/$path"
            "#
        );
        std::fs::write(&hook, script)?;
        std::fs::set_permissions(&hook, std::fs::Permissions::from_mode(0o755))?;
        Ok(vec![
            format!("--acme-dns-hook={}", hook.display()),
            format!("--acme-dns-resolvers={address}:{DNS_PORT}"),
        ])
    }

    /// Returns the arguments of each call of the DNS hook.
    pub fn dns_hook_calls(&self) -> Result<Vec<String>> {
        let calls = std::fs::read_to_string(self.ca.with_file_name("dns-hook.calls"))?;
        Ok(calls.lines().map(str::to_owned).collect())
    }

    /// Sets the A records of `name`.
    pub fn set_dns(&self, name: &str, addresses: &[&str]) -> Result<()> {
        let target = SocketAddr::new(self.address.parse()?, DNS_MANAGEMENT_PORT);
        for path in ["/clear-a", "/add-a"] {
            let body = json!({ "host": format!("{name}."), "addresses": addresses }).to_string();
            let request =
                format!("POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            let response = in_netns(self.pid, move || -> Result<String> {
                let mut stream = TcpStream::connect_timeout(&target, TIMEOUT)?;
                round_trip(&mut stream, &request)
            })?;
            let response =
                response.join().map_err(|_| anyhow!("the DNS client thread failed"))??;
            ensure!(response.contains(" 200 "), "the DNS server rejected {path}: {response}");
        }
        Ok(())
    }

    /// Fetches the CA's root certificate.
    pub fn root(&self) -> Result<RootCertStore> {
        let own = CertificateDer::from_pem_file(&self.ca)?;
        let target = SocketAddr::new(self.address.parse()?, MANAGEMENT_PORT);
        let response = https(self.pid, target, &self.address, &root_store(own)?, "/roots/0")?;
        let (_, pem) = response.text.split_once("\r\n\r\n").context("incomplete response")?;
        root_store(CertificateDer::from_pem_slice(pem.as_bytes())?)
    }

    /// Sends an HTTPS request for `name` to a host, trusting only this CA.
    pub fn get(&self, host: &str, name: &str) -> Result<HttpsResponse> {
        let response =
            https(self.pid, SocketAddr::new(host.parse()?, 443), name, &self.root()?, "/")?;
        ensure!(response.text.contains(" 200 "), "{}", response.text);
        Ok(response)
    }

    /// Returns the number of orders that the CA has received.
    pub fn orders(&self) -> Result<usize> {
        let log = std::fs::read_to_string(&self.log)?;
        Ok(log.matches("Added order").count())
    }
}

fn root_store(root: CertificateDer<'static>) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add(root)?;
    Ok(roots)
}

fn round_trip(stream: &mut (impl Read + Write), request: &str) -> Result<String> {
    stream.write_all(request.as_bytes())?;
    let mut response = Vec::new();
    // Some servers close the connection without a TLS `close_notify`.
    let read = stream.read_to_end(&mut response);
    ensure!(!response.is_empty(), "no response: {read:?}");
    Ok(String::from_utf8_lossy(&response).into_owned())
}

/// Sends an HTTPS request from the network namespace of process `pid`.
pub fn https(
    pid: i32,
    target: SocketAddr,
    name: &str,
    roots: &RootCertStore,
    path: &str,
) -> Result<HttpsResponse> {
    let config = ClientConfig::builder_with_provider(shoal_system::tls::provider())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots.clone())
        .with_no_client_auth();
    let client = ClientConnection::new(Arc::new(config), ServerName::try_from(name.to_owned())?)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n");
    let thread = in_netns(pid, move || -> Result<HttpsResponse> {
        let stream = TcpStream::connect_timeout(&target, TIMEOUT).context("connecting")?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut stream = StreamOwned::new(client, stream);
        let text = round_trip(&mut stream, &request)?;
        let chain_head = stream.conn.peer_certificates().and_then(|chain| chain.first());
        Ok(HttpsResponse { certificate: chain_head.context("no certificate")?.to_vec(), text })
    })?;
    thread.join().map_err(|_| anyhow!("a request failed"))?
}

/// A TCP proxy on port 80 of the CA's host that holds connections until it is given a target.
#[derive(Debug)]
pub struct HoldingProxy {
    held: Arc<Mutex<ProxyState>>,
}

#[derive(Debug, Default)]
struct ProxyState {
    pending: Vec<TcpStream>,
    to: Option<(i32, SocketAddr)>,
}

impl HoldingProxy {
    pub fn open(acme_ca: &AcmeCa) -> Result<HoldingProxy> {
        let address = SocketAddr::new(acme_ca.address.parse()?, 80);
        let listener = in_netns(acme_ca.pid, move || TcpListener::bind(address))?;
        let listener = listener.join().map_err(|_| anyhow!("cannot start the proxy"))??;
        let held = Arc::new(Mutex::new(ProxyState::default()));
        let door = HoldingProxy { held: Arc::clone(&held) };
        // The thread is never joined; it exits with the test process.
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut held = held.lock().unwrap_or_else(PoisonError::into_inner);
                match held.to {
                    None => held.pending.push(stream),
                    Some((pid, to)) => drop(forward(pid, to, stream)),
                }
            }
        });
        Ok(door)
    }

    /// Returns whether any connection is being held.
    pub fn has_pending(&self) -> bool {
        !self.held.lock().unwrap_or_else(PoisonError::into_inner).pending.is_empty()
    }

    /// Forwards held and future connections to `to`.
    pub fn forward_to(&self, acme_ca: &AcmeCa, to: &str) -> Result<()> {
        let to = (acme_ca.pid, SocketAddr::new(to.parse()?, 80));
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.to = Some(to);
        held.pending.drain(..).try_for_each(|stream| forward(to.0, to.1, stream))
    }
}

fn forward(pid: i32, to: SocketAddr, mut from: TcpStream) -> Result<()> {
    in_netns(pid, move || -> std::io::Result<()> {
        let mut to = TcpStream::connect_timeout(&to, TIMEOUT)?;
        let (mut back, mut response) = (from.try_clone()?, to.try_clone()?);
        let answers = std::thread::spawn(move || {
            let _ = std::io::copy(&mut response, &mut back);
            let _ = back.shutdown(std::net::Shutdown::Both);
        });
        let _ = std::io::copy(&mut from, &mut to);
        let _ = answers.join();
        Ok(())
    })?;
    Ok(())
}
