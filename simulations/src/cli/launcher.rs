//! The interface to `shoal`, which launches this program and queries a running cluster for it. The other side is
//! `node/cli/src/simulate.rs`.

use std::process::{Command, ExitCode, Stdio};
use std::sync::LazyLock;

use clap::Args;
use membership::wire::PROTOCOL_VERSION;
use serde_json::Value;

use crate::workloads::scenario::from_cluster::ClusterResponses;

/// The variable with the path of the `shoal` that launched this process.
const LAUNCHER: &str = "SHOAL_LAUNCHER";
/// The variable with its version, in the form of [`VERSION`].
const LAUNCHER_VERSION: &str = "SHOAL_LAUNCHER_VERSION";
/// As for [`super::CommandStatus::Error`].
const NOT_RUN: u8 = 2;

pub(super) static VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{} (protocol {PROTOCOL_VERSION})", env!("CARGO_PKG_VERSION")));

// The global options of `shoal`, which may also follow `simulate`.
#[derive(Args, Clone, Debug)]
pub struct NodeFlags {
    /// API of the node for --from-cluster, as unix:///path or tcp://HOST:PORT
    #[arg(long, short = 'H', global = true, env = "SHOAL_HOST", value_name = "ADDRESS")]
    host: Option<String>,
    /// Use the address and the key of this docker context, as created by `shoal login`
    #[arg(long, global = true, env = "SHOAL_CONTEXT", value_name = "NAME")]
    context: Option<String>,
}

impl NodeFlags {
    /// Fetches the state of the running cluster.
    ///
    /// # Errors
    /// Returns the exit code, which is that of `shoal` if it failed. The reason has been printed.
    pub fn fetch_cluster(&self) -> Result<ClusterResponses, ExitCode> {
        Ok(ClusterResponses {
            nodes: self.query("/nodes")?,
            services: self.query("/services")?,
            tasks: self.query("/tasks")?,
            status: self.query("/shoal/v1/status")?,
        })
    }

    fn query(&self, path: &str) -> Result<Value, ExitCode> {
        let shoal = std::env::var_os(LAUNCHER).unwrap_or_else(|| "shoal".into());
        let fail = |error: &dyn std::error::Error| {
            eprintln!("cannot query the cluster through {}: {error}", shoal.display());
            ExitCode::from(NOT_RUN)
        };
        let output = Command::new(&shoal)
            .args(["simulate", "--query", path])
            .envs(self.host.as_ref().map(|host| ("SHOAL_HOST", host)))
            .envs(self.context.as_ref().map(|context| ("SHOAL_CONTEXT", context)))
            .stderr(Stdio::inherit())
            .output()
            .map_err(|error| fail(&error))?;
        if !output.status.success() {
            let code = output.status.code().and_then(|code| u8::try_from(code).ok());
            return Err(ExitCode::from(code.unwrap_or(NOT_RUN)));
        }
        serde_json::from_slice(&output.stdout).map_err(|error| fail(&error))
    }
}

pub(super) fn is_launched_by_shoal() -> bool {
    std::env::var_os(LAUNCHER).is_some()
}

/// Warns if the simulated nodes run other code than the `shoal` that launched this process.
pub fn warn_if_other_version() {
    if let Ok(version) = std::env::var(LAUNCHER_VERSION)
        && version != *VERSION
    {
        eprintln!(
            "warning: this simulates shoal {}, not {version}: install shoal-simulate from the same release as shoal",
            *VERSION
        );
    }
}
