//! A local socket that leads through the node to another member, so that Compose can build there.

use std::fs::Permissions;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use shoal_system::task::spawn_task;
use shoal_wire::v1::BuildHost;
use tempfile::TempDir;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;

use crate::client::{Client, url_encode};
use crate::exit::Failure;
use crate::interrupt;
use crate::output::note;

/// The path of a socket has at most 103 bytes on macOS.
const MAX_PARENT_BYTES: usize = 80;

/// The socket accepts connections until this is dropped. It does so on the runtime's workers, because the command's own thread
/// blocks while Compose runs.
pub(super) struct MemberEngine {
    /// A client of the socket.
    pub(super) client: Client,
    relay: JoinHandle<()>,
    _directory: TempDir,
}

impl MemberEngine {
    pub(super) async fn connect(node: &Client, host: &BuildHost) -> Result<Self, Failure> {
        let path = format!("/shoal/v1/members/{}/builder", url_encode(&host.id));
        // Through the socket, the reason for a refusal would be lost.
        node.upgrade(&path, &Value::Null).await?;
        let (directory, socket, listener) = listen()
            .map_err(|error| Failure::failed(format!("cannot create a local socket: {error}")))?;
        let relay = spawn_task(relay_all(listener, node.clone(), path));
        Ok(Self { client: Client::new(socket), relay, _directory: directory })
    }

    /// Makes a Docker client talk to the member.
    pub(super) fn configure(&self, command: &mut Command) {
        for name in ["DOCKER_CONTEXT", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"] {
            command.env_remove(name);
        }
        command.env("DOCKER_HOST", self.client.address());
    }
}

impl Drop for MemberEngine {
    fn drop(&mut self) {
        self.relay.abort();
    }
}

/// The socket has an admin's rights, so only this user may enter its directory.
fn listen() -> io::Result<(TempDir, PathBuf, UnixListener)> {
    let mut parent = std::env::temp_dir();
    if parent.as_os_str().len() > MAX_PARENT_BYTES {
        parent = PathBuf::from("/tmp");
    }
    let directory =
        tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir_in(parent)?;
    let socket = directory.path().join("build.sock");
    let listener = UnixListener::bind(&socket)?;
    Ok((directory, socket, listener))
}

async fn relay_all(listener: UnixListener, node: Client, path: String) {
    loop {
        let local = match listener.accept().await {
            Ok((local, _)) => local,
            Err(error) => return note(format!("warning: cannot accept a connection: {error}")),
        };
        // An interrupted command still removes its temporary tags.
        spawn_task(interrupt::exempt(relay(local, node.clone(), path.clone())));
    }
}

async fn relay(mut local: UnixStream, node: Client, path: String) {
    match node.upgrade(&path, &Value::Null).await {
        Ok(mut remote) => {
            // The program at the local end reports a broken connection itself.
            let _ = tokio::io::copy_bidirectional(&mut local, &mut remote).await;
        }
        Err(error) => note(format!("warning: cannot reach the build host: {error}")),
    }
}
