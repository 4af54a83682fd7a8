//! A certificate authority on a host of the bed: `pebble`, the ACME server that Let's Encrypt tests clients with, and a name
//! server that leads names where the test wants them.
//!
//! It looks at names by real requests to port 80 of the hosts. Its own certificate is made here.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, anyhow, ensure};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use serde_json::json;

use crate::bed::Testbed;
use crate::load::inside;
use crate::process::Process;
use crate::wait::{secs, wait_for};

const DIRECTORY_PORT: u16 = 14_000;
const MANAGEMENT_PORT: u16 = 15_000;
const NAMES_PORT: u16 = 8_053;
const NAMES_MANAGEMENT_PORT: u16 = 8_055;
const BOUND: std::time::Duration = secs(5);

/// Both programs end with their host.
#[derive(Debug)]
pub struct Authority {
    /// Somebody in the network of its host.
    pid: i32,
    address: String,
    ca: PathBuf,
    log: PathBuf,
    pebble: Process,
}

/// What an HTTPS server answered, and the certificate it showed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    pub certificate: Vec<u8>,
    pub text: String,
}

impl Authority {
    /// Starts it on a host that runs no shoal.
    pub fn start(bed: &Testbed, host: usize) -> Result<Authority> {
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
        let words = |text: String| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let names = format!(
            "pebble-challtestsrv -management {address}:{NAMES_MANAGEMENT_PORT} -dns01 {address}:{NAMES_PORT} \
             -defaultIPv6= -http01= -https01= -tlsalpn01="
        );
        host.spawn("names", &words(names), &[])?;
        let pebble = format!(
            "pebble -config {} -dnsserver {address}:{NAMES_PORT}",
            file("pebble.json").display()
        );
        // It looks at once, and anew each time. That it refuses some numbers that are right stays as it is.
        let env = [("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_AUTHZREUSE", "0")];
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let pebble = host.spawn("pebble", &words(pebble), &env)?;
        let pid = host.inside()?.pid();
        let authority =
            Authority { pid, address, ca: file("ca.pem"), log: host.log("pebble"), pebble };
        wait_for("the authority to answer", secs(60), || {
            authority.root().map_err(|error| format!("{error:#}"))
        })?;
        Ok(authority)
    }

    /// The flags by which shoal orders here.
    pub fn flags(&self) -> Vec<String> {
        vec![
            format!("--acme=https://{}:{DIRECTORY_PORT}/dir", self.address),
            format!("--acme-ca={}", self.ca.display()),
            "--acme-agree".to_owned(),
            "--acme-mail=ops@example.org".to_owned(),
        ]
    }

    /// Leads a name to these addresses.
    pub fn lead(&self, name: &str, addresses: &[&str]) -> Result<()> {
        let target = SocketAddr::new(self.address.parse()?, NAMES_MANAGEMENT_PORT);
        for path in ["/clear-a", "/add-a"] {
            let body = json!({ "host": format!("{name}."), "addresses": addresses }).to_string();
            let request =
                format!("POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            let answer = inside(self.pid, move || -> Result<String> {
                let mut stream = TcpStream::connect_timeout(&target, BOUND)?;
                talk(&mut stream, &request)
            })?;
            let answer =
                answer.join().map_err(|_| anyhow!("the name server's thread failed"))??;
            ensure!(answer.contains(" 200 "), "the name server refused {path}: {answer}");
        }
        Ok(())
    }

    /// What it signs with.
    pub fn root(&self) -> Result<RootCertStore> {
        let own = CertificateDer::from_pem_file(&self.ca)?;
        let target = SocketAddr::new(self.address.parse()?, MANAGEMENT_PORT);
        let answer = https(self.pid, target, &self.address, &trusting(own)?, "/roots/0")?;
        let (_, pem) = answer.text.split_once("\r\n\r\n").context("no whole answer")?;
        trusting(CertificateDer::from_pem_slice(pem.as_bytes())?)
    }

    /// Asks a host by HTTPS for a name, and trusts only what this authority signed for it.
    pub fn ask(&self, host: &str, name: &str) -> Result<Answer> {
        let answer =
            https(self.pid, SocketAddr::new(host.parse()?, 443), name, &self.root()?, "/")?;
        ensure!(answer.text.contains(" 200 "), "{}", answer.text);
        Ok(answer)
    }

    /// How many orders it has taken so far.
    pub fn orders(&self) -> Result<usize> {
        let log = std::fs::read_to_string(&self.log)?;
        Ok(log.matches("Added order").count())
    }

    pub fn is_running(&self) -> bool {
        self.pebble.is_alive()
    }
}

fn trusting(root: CertificateDer<'static>) -> Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add(root)?;
    Ok(roots)
}

fn talk(stream: &mut (impl Read + Write), request: &str) -> Result<String> {
    stream.write_all(request.as_bytes())?;
    let mut answer = Vec::new();
    // Some servers break off instead of saying goodbye.
    let read = stream.read_to_end(&mut answer);
    ensure!(!answer.is_empty(), "no answer: {read:?}");
    Ok(String::from_utf8_lossy(&answer).into_owned())
}

/// Asks by HTTPS from the network namespace of a process.
pub fn https(
    pid: i32,
    target: SocketAddr,
    name: &str,
    roots: &RootCertStore,
    path: &str,
) -> Result<Answer> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots.clone())
        .with_no_client_auth();
    let client = ClientConnection::new(Arc::new(config), ServerName::try_from(name.to_owned())?)?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {name}\r\nConnection: close\r\n\r\n");
    let thread = inside(pid, move || -> Result<Answer> {
        let stream = TcpStream::connect_timeout(&target, BOUND).context("connecting")?;
        stream.set_read_timeout(Some(BOUND))?;
        let mut stream = StreamOwned::new(client, stream);
        let text = talk(&mut stream, &request)?;
        let shown = stream.conn.peer_certificates().and_then(|chain| chain.first());
        Ok(Answer { certificate: shown.context("no certificate")?.to_vec(), text })
    })?;
    thread.join().map_err(|_| anyhow!("a request failed"))?
}

/// A door that holds whoever comes until it is told where they go: port 80 of the authority's host.
#[derive(Debug)]
pub struct Door {
    held: Arc<Mutex<HeldBack>>,
}

#[derive(Debug, Default)]
struct HeldBack {
    came: Vec<TcpStream>,
    to: Option<(i32, SocketAddr)>,
}

impl Door {
    pub fn open(authority: &Authority) -> Result<Door> {
        let address = SocketAddr::new(authority.address.parse()?, 80);
        let listener = inside(authority.pid, move || TcpListener::bind(address))?;
        let listener = listener.join().map_err(|_| anyhow!("no door can be made"))??;
        let held = Arc::new(Mutex::new(HeldBack::default()));
        let door = Door { held: Arc::clone(&held) };
        // It ends with the test's process: nothing waits for it.
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let mut held = held.lock().unwrap_or_else(PoisonError::into_inner);
                match held.to {
                    None => held.came.push(stream),
                    Some((pid, to)) => drop(pass_on(pid, to, stream)),
                }
            }
        });
        Ok(door)
    }

    /// Whether somebody stands at it.
    pub fn is_asked(&self) -> bool {
        !self.held.lock().unwrap_or_else(PoisonError::into_inner).came.is_empty()
    }

    /// Lets everybody go on to an address, now and later.
    pub fn lead(&self, authority: &Authority, to: &str) -> Result<()> {
        let to = (authority.pid, SocketAddr::new(to.parse()?, 80));
        let mut held = self.held.lock().unwrap_or_else(PoisonError::into_inner);
        held.to = Some(to);
        held.came.drain(..).try_for_each(|stream| pass_on(to.0, to.1, stream))
    }
}

fn pass_on(pid: i32, to: SocketAddr, mut from: TcpStream) -> Result<()> {
    inside(pid, move || -> std::io::Result<()> {
        let mut to = TcpStream::connect_timeout(&to, BOUND)?;
        let (mut back, mut answer) = (from.try_clone()?, to.try_clone()?);
        let answers = std::thread::spawn(move || {
            let _ = std::io::copy(&mut answer, &mut back);
            let _ = back.shutdown(std::net::Shutdown::Both);
        });
        let _ = std::io::copy(&mut from, &mut to);
        let _ = answers.join();
        Ok(())
    })?;
    Ok(())
}
