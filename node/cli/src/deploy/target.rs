//! The node that a project is deployed through, for shoal and for Compose's builds.

use std::path::PathBuf;
use std::process::Command;

use crate::client::{Client, Endpoint};
use crate::exit::Failure;
use crate::host::{Failover, Selection};
use crate::remote::Context;

pub(crate) struct Target {
    pub(crate) client: Client,
    /// The directory with the TLS files of the context, if one is used.
    certificates: Option<PathBuf>,
}

impl Target {
    pub(crate) async fn connect(
        selection: &Selection,
        failover: Failover,
    ) -> Result<Self, Failure> {
        let client = selection.connect(failover).await?;
        let certificates = match (client.endpoint(), selection.find_context()?) {
            (Endpoint::Remote(_), Some(name)) => Some(Context::paths(&name)?.1),
            _ => None,
        };
        Ok(Self { client, certificates })
    }

    /// Makes a Docker client talk to the node.
    pub(super) fn configure(&self, command: &mut Command) {
        command.env_remove("DOCKER_CONTEXT").env_remove("DOCKER_TLS_VERIFY");
        match self.client.endpoint() {
            Endpoint::Local(_) => command.env("DOCKER_HOST", self.client.address()),
            Endpoint::Ssh(tunnel) => {
                command.env("DOCKER_HOST", format!("unix://{}", tunnel.socket().display()))
            }
            Endpoint::Remote(_) => {
                command.env("DOCKER_HOST", self.client.address()).env("DOCKER_TLS_VERIFY", "1")
            }
        };
        if let Some(directory) = &self.certificates {
            command.env("DOCKER_CERT_PATH", directory);
        }
    }
}
