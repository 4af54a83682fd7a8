//! The Docker engine of the client's machine, which the docker CLI finds as it does for `docker build`.

use std::io;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::client::Client;
use crate::exit::Failure;
use crate::interrupt;
use crate::json::{items, text};
use crate::output::note;

/// Each service's latest build keeps a tag here. The classic builder would lose its cache with the image.
const CACHE_REPOSITORY: &str = "shoal.invalid/last-build";

pub(super) struct LocalEngine {
    /// The platform of the node's host, such as `linux/arm64`.
    pub(super) platform: String,
    /// `DOCKER_HOST` names the cluster.
    ignores_variables: bool,
    /// The current context names the cluster.
    ignores_context: bool,
}

impl LocalEngine {
    /// The docker CLI's settings may lead to a server, which must not be taken for this machine.
    pub(super) async fn find(client: &Client) -> Result<Self, Failure> {
        let version = client.get("/version").await?;
        let variable = std::env::var("DOCKER_HOST").unwrap_or_default();
        let mut engine = Self {
            platform: format!("linux/{}", text(&version["Arch"])),
            ignores_variables: variable.trim_end_matches('/') == client.address(),
            ignores_context: false,
        };
        let mut is_node = engine.is_node();
        if is_node == Ok(true) {
            (engine.ignores_variables, engine.ignores_context) = (true, true);
            is_node = engine.is_node();
        }
        interrupt::check()?;
        let reason = match is_node {
            Ok(false) => return Ok(engine),
            Ok(true) => "Docker's default socket belongs to a shoal node".to_owned(),
            Err(reason) => reason,
        };
        Err(Failure::failed(format!(
            "cannot build on this machine: {reason}\nStart Docker, or use existing images with --no-build. Nothing was changed"
        )))
    }

    fn is_node(&self) -> Result<bool, String> {
        let output = self.run(&["version", "--format", "{{json .Server}}"])?;
        let server: Value = serde_json::from_slice(&output).unwrap_or_default();
        Ok(items(&server["Components"]).any(|component| component["Name"] == "shoal"))
    }

    /// Makes a Docker client talk to the engine.
    pub(super) fn configure(&self, command: &mut Command) {
        if self.ignores_variables {
            for name in ["DOCKER_HOST", "DOCKER_TLS", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH"] {
                command.env_remove(name);
            }
        }
        if self.ignores_context {
            command.env("DOCKER_CONTEXT", "default");
        }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new("docker");
        self.configure(&mut command);
        command.args(arguments).stdin(Stdio::null());
        command
    }

    /// Returns the standard output, or the reason for a failure.
    fn run(&self, arguments: &[&str]) -> Result<Vec<u8>, String> {
        let output = self.command(arguments).output();
        let output = output.map_err(|error| format!("cannot run docker: {error}"))?;
        if !output.status.success() {
            return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
        }
        Ok(output.stdout)
    }

    /// Makes a service of a Compose project build for one platform: the one that it names, or else the node's.
    pub(super) fn set_platform(&self, service: &mut Value) {
        let listed =
            service["build"].as_object_mut().and_then(|build| build.shift_remove("platforms"));
        if service["platform"].is_null() {
            service["platform"] = match listed.as_ref().and_then(Value::as_array).map(Vec::as_slice)
            {
                Some([only]) => only.clone(),
                _ => json!(self.platform),
            };
        }
    }

    /// Unpacks the output of `docker save` into a temporary directory.
    pub(super) fn save(&self, tag: &str) -> io::Result<TempDir> {
        let directory = tempfile::tempdir()?;
        let mut docker = self.command(&["save", tag]).stdout(Stdio::piped()).spawn()?;
        let mut unpacked = Ok(());
        if let Some(mut archive) = docker.stdout.take() {
            unpacked = tar::Archive::new(&mut archive).unpack(directory.path());
            // docker fails if it cannot write the padding at the end.
            if unpacked.is_ok() {
                unpacked = io::copy(&mut archive, &mut io::sink()).map(drop);
            }
        }
        let status = docker.wait()?;
        unpacked?;
        if !status.success() {
            return Err(io::Error::other(format!("`docker save` has ended with {status}")));
        }
        Ok(directory)
    }

    /// Replaces a build's temporary tag with the one for the latest build of `service`.
    pub(super) fn keep_as_cache(&self, tag: &str, service: &str) {
        // There is no such image if the build has failed.
        if self.run(&["tag", tag, &format!("{CACHE_REPOSITORY}:{service}")]).is_ok()
            && let Err(reason) = self.run(&["rmi", tag])
        {
            note(format!("warning: cannot remove the tag {tag} from this machine: {reason}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_build_is_for_the_nodes_platform_unless_the_service_names_one() {
        let engine = LocalEngine {
            platform: "linux/arm64".to_owned(),
            ignores_variables: false,
            ignores_context: false,
        };
        for (mut service, platform) in [
            (json!({"build": {}}), "linux/arm64"),
            (json!({"build": {"platforms": ["linux/amd64", "linux/arm64"]}}), "linux/arm64"),
            (json!({"build": {"platforms": ["linux/amd64"]}}), "linux/amd64"),
            (json!({"build": {}, "platform": "linux/amd64"}), "linux/amd64"),
        ] {
            engine.set_platform(&mut service);
            assert_eq!(service, json!({"build": {}, "platform": platform}));
        }
    }
}
