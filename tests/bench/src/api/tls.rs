//! The cost of TLS and authorisation: `service ls` on kept connections, relative to the Unix socket.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use tests::load::percentile;
use tests::loopback::Node;

use super::Arguments;

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

struct Client {
    name: &'static str,
    stream: BufReader<Box<dyn Stream>>,
    token: String,
    times: Vec<Duration>,
}

impl Client {
    fn new(name: &'static str, stream: Box<dyn Stream>, token: &str) -> Self {
        Self {
            name,
            stream: BufReader::new(stream),
            token: token.trim().to_owned(),
            times: Vec::new(),
        }
    }

    fn list_services(&mut self) -> Result<()> {
        let request = format!(
            "GET /services?status=true HTTP/1.1\r\nHost: shoal\r\nAuthorization: Bearer {}\r\n\r\n",
            self.token
        );
        let (started, mut head) = (Instant::now(), String::new());
        self.stream.get_mut().write_all(request.as_bytes())?;
        while !head.ends_with("\r\n\r\n") {
            ensure!(self.stream.read_line(&mut head)? > 0, "the connection was closed");
        }
        ensure!(head.starts_with("HTTP/1.1 200"), "{head}");
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        if let Some(length) = length {
            self.stream.read_exact(&mut vec![0; length.parse().context("invalid length")?])?;
        } else {
            let mut chunks = String::new();
            while !chunks.ends_with("\r\n0\r\n\r\n") {
                ensure!(self.stream.read_line(&mut chunks)? > 0, "the connection was closed");
            }
        }
        self.times.push(started.elapsed());
        Ok(())
    }
}

fn connect(address: SocketAddr, ca: &str) -> Result<Box<dyn Stream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(ca.as_bytes())?)?;
    let builder = ClientConfig::builder_with_provider(shoal_system::tls::provider())
        .with_safe_default_protocol_versions()?;
    let config = Arc::new(builder.with_root_certificates(roots).with_no_client_auth());
    let socket = TcpStream::connect(address)?;
    socket.set_nodelay(true)?;
    Ok(Box::new(StreamOwned::new(ClientConnection::new(config, address.ip().into())?, socket)))
}

pub(crate) fn measure(
    arguments: &Arguments,
    shoal: &Path,
    node: &Node,
    address: SocketAddr,
) -> Result<()> {
    // It owns all services, so each user gets the whole list.
    node.cli(shoal, &["namespace", "add", "service", "--allow", "process"])?;
    let mut clients =
        vec![Client::new("socket", Box::new(UnixStream::connect(&node.socket)?), "none")];
    for (name, grant) in
        [("admin", "admin"), ("deployer", "deployer:service"), ("viewer", "viewer")]
    {
        node.cli(shoal, &["user", "add", name, "--no-invite", "--grant", grant])?;
        let (token, ca) =
            (node.cli(shoal, &["user", "token", name])?, node.cli(shoal, &["trust", "ca"])?);
        clients.push(Client::new(name, connect(address, &ca)?, &token));
    }
    for _ in 0..arguments.requests {
        clients.iter_mut().try_for_each(Client::list_services)?;
    }
    println!("\n| `service ls` as | p50, ms | ratio |\n| --- | --- | --- |");
    let socket = percentile(&clients[0].times, 50).as_secs_f64();
    for client in &clients {
        let median = percentile(&client.times, 50).as_secs_f64();
        println!("| {} | {:.2} | {:.3} |", client.name, median * 1000.0, median / socket);
    }
    Ok(())
}
