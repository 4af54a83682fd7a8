//! A proxy between shoal and its host's engine, which delays or fails selected requests.
//!
//! Tests still reach the engine directly, so they observe the containers while shoal cannot.

use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::Result;

use crate::host::Host;

#[derive(Clone, Copy, Debug)]
pub enum EngineFault {
    Delay(Duration),
    /// Responds with status 500 and the message `injected fault`.
    Error,
}

/// A fault, for the requests whose first line contains the text.
type Rules = Mutex<Vec<(&'static str, EngineFault)>>;

/// Its socket is removed with the testbed.
#[derive(Debug)]
pub struct EngineProxy {
    rules: Arc<Rules>,
}

impl EngineProxy {
    /// Starts a proxy, which shoal on this host uses from its next start.
    pub fn install(host: &mut Host) -> Result<Self> {
        let socket = host.directory().join("proxy.sock");
        let engine = PathBuf::from(host.engine().url().trim_start_matches("unix://"));
        let listener = UnixListener::bind(&socket)?;
        host.shoal_settings().engine_url = Some(format!("unix://{}", socket.display()));
        let rules = Arc::<Rules>::default();
        let shared = Arc::clone(&rules);
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let engine = engine.clone();
                let rules = Arc::clone(&shared);
                thread::spawn(move || forward(client, &engine, &rules));
            }
        });
        Ok(Self { rules })
    }

    /// Replaces the faults. Each applies to the requests whose first line contains its text.
    pub fn set_faults(&self, rules: &[(&'static str, EngineFault)]) {
        *self.rules.lock().unwrap_or_else(PoisonError::into_inner) = rules.to_vec();
    }
}

fn forward(mut client: UnixStream, engine: &Path, rules: &Rules) -> io::Result<()> {
    let mut engine = UnixStream::connect(engine)?;
    let mut responses = engine.try_clone()?;
    let mut to_client = client.try_clone()?;
    thread::spawn(move || {
        let _ = io::copy(&mut responses, &mut to_client);
        to_client.shutdown(Shutdown::Both)
    });
    let mut buffer = vec![0; 65_536];
    while let Ok(length @ 1..) = client.read(&mut buffer) {
        match fault_for(&buffer[..length], rules) {
            Some(EngineFault::Error) => {
                let body = r#"{"message":"injected fault"}"#;
                let head =
                    "HTTP/1.1 500 Error\r\nConnection: close\r\nContent-Type: application/json";
                write!(client, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
                break;
            }
            Some(EngineFault::Delay(delay)) => thread::sleep(delay),
            None => {}
        }
        engine.write_all(&buffer[..length])?;
    }
    engine.shutdown(Shutdown::Write)
}

fn fault_for(request: &[u8], rules: &Rules) -> Option<EngineFault> {
    let line = request.split(|byte| *byte == b'\r').next()?;
    let line = std::str::from_utf8(line).ok().filter(|line| line.ends_with("HTTP/1.1"))?;
    let rules = rules.lock().unwrap_or_else(PoisonError::into_inner);
    rules.iter().find(|(text, _)| line.contains(text)).map(|(_, fault)| *fault)
}
