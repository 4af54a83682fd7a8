//! Runs scripts against one system and records the clients' output.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::clients::Cli;
use super::compare::CommandOutput;
use super::script::{Section, Step};
use super::{http, normalise};
use crate::engine::Engine;
use crate::run;
use crate::testbed::Testbed;
use crate::wait::{require, secs, wait_for};

/// Longer than any command should take. A hanging command shows up as a difference.
const COMMAND_TIMEOUT: std::time::Duration = secs(90);
/// Waits take seconds on an idle machine, but Swarm's leader changes are slower on a busy one.
const WAIT_TIMEOUT: std::time::Duration = secs(60);

/// The orchestrator under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum System {
    Swarm,
    Shoal,
}

/// Runs scripts on a testbed with one of the two systems.
#[derive(Debug)]
pub struct Runner<'a> {
    system: System,
    bed: &'a Testbed,
    /// Working directory of the commands.
    directory: PathBuf,
    variables: BTreeMap<String, String>,
}

impl<'a> Runner<'a> {
    pub fn new(system: System, bed: &'a Testbed) -> Result<Self> {
        let directory = bed.directory().join("conformance");
        fs::create_dir_all(directory.join("config"))?;
        Ok(Self { system, bed, directory, variables: BTreeMap::new() })
    }

    /// Returns a host's API endpoint.
    pub fn api(&self, host: usize) -> Engine {
        match self.system {
            System::Swarm => self.bed.host(host).engine(),
            System::Shoal => self.bed.host(host).shoal_api(),
        }
    }

    /// Runs a section and returns the output of its commands in script order.
    pub fn run_section(&mut self, section: &Section, cli: &Cli) -> Result<Vec<CommandOutput>> {
        let mut outputs = Vec::new();
        for step in &section.steps {
            let result = self.step(step, cli).with_context(|| {
                format!("{:?}, section '{}', {step:?}", self.system, section.title)
            })?;
            if let Some((command, lines)) = result {
                outputs.push(CommandOutput { section: section.title.clone(), command, lines });
            }
        }
        // Clean up, or leftovers on one side would show up as differences in the next section.
        let left = self.docker(0, "service ls -q", cli)?.stdout;
        if !left.trim().is_empty() {
            self.docker(0, &format!("service rm {}", left.replace('\n', " ")), cli)?;
        }
        let list = "network ls --filter driver=overlay --format {{.Name}}";
        let left = self.docker(0, list, cli)?.stdout;
        let left: Vec<&str> = left.lines().filter(|name| *name != "ingress").collect();
        if !left.is_empty() {
            self.docker(0, &format!("network rm {}", left.join(" ")), cli)?;
        }
        Ok(outputs)
    }

    fn step(&mut self, step: &Step, cli: &Cli) -> Result<Option<(String, Vec<String>)>> {
        match step {
            Step::Docker { host, line, compared } => {
                let output = self.docker(*host, line, cli);
                let lines = output
                    .map_or_else(|error| failure_lines(Err(error)), |output| lines_of(&output));
                return Ok(compared.then(|| (format!("docker {line}"), lines)));
            }
            Step::Http { method, path, body } => {
                let (path, body) = (self.substitute(path), self.substitute(body));
                let socket = self.api(0).url();
                let socket = Path::new(socket.trim_start_matches("unix://")).to_owned();
                let lines = match http::request(&socket, method, &path, &body) {
                    Ok((status, response)) => {
                        let status = vec![format!("status {status}")];
                        [status, normalise::output(&response)].concat()
                    }
                    Err(error) => failure_lines(Err(error)),
                };
                return Ok(Some((format!("{method} {}", normalise::line(&path)), lines)));
            }
            // A failed wait is recorded for comparison and does not abort the script.
            Step::Wait { service, containers } => {
                let met = self.bed.wait_running(service, *containers, WAIT_TIMEOUT);
                let met = met.and_then(|_| self.wait_reported(service, *containers));
                return Ok(Some((format!("wait {service} {containers}"), failure_lines(met))));
            }
            Step::Until { word, line } => {
                let met =
                    wait_for(&format!("`docker {line}` to print {word}"), WAIT_TIMEOUT, || {
                        let output = self.docker(0, line, cli)?;
                        let text = output.stdout + &output.stderr;
                        require(text.contains(word), text)
                    });
                return Ok(Some((format!("until {word} {line}"), failure_lines(met))));
            }
            Step::Set { name, line } => {
                // A failed command sets an empty value, which shows up where the variable is used.
                let text =
                    self.docker(0, line, cli).map(|output| output.stdout).unwrap_or_default();
                self.variables.insert(name.clone(), text.trim().to_owned());
            }
            Step::Container { service } => {
                let lines =
                    self.container(service).unwrap_or_else(|error| failure_lines(Err(error)));
                return Ok(Some((format!("container of {service}"), lines)));
            }
            Step::File { name, text } => fs::write(self.directory.join(name), text)?,
        }
        Ok(None)
    }

    /// Waits until the orchestrator reports `containers` running tasks. It lags behind the engines, and that lag must
    /// not count as a difference.
    fn wait_reported(&self, service: &str, containers: usize) -> Result<()> {
        let socket = self.api(0).url();
        let socket = Path::new(socket.trim_start_matches("unix://")).to_owned();
        let path = format!("/services?status=true&filters={{\"name\":[\"{service}\"]}}");
        wait_for("the service's status to match", WAIT_TIMEOUT, || {
            let (_, response) = http::request(&socket, "GET", &path, "")?;
            let found: Value = serde_json::from_str(&response)?;
            let found = found.as_array().context("no list")?;
            let Some(item) = found.iter().find(|item| item["Spec"]["Name"] == service) else {
                return Ok(());
            };
            let reported = &item["ServiceStatus"]["RunningTasks"];
            require(reported.as_u64() == Some(containers as u64), reported)
        })
    }

    /// Substitutes each `$NAME` with the value stored by `set`.
    fn substitute(&self, text: &str) -> String {
        let put = |text: String, (name, value): (&String, &String)| {
            text.replace(&format!("${name}"), value)
        };
        // Longer names first, so that $T does not match the start of $TASK.
        self.variables.iter().rev().fold(text.to_owned(), put)
    }

    fn docker(&self, host: usize, line: &str, cli: &Cli) -> Result<run::Output> {
        let line = self.substitute(line);
        let args = shell_words::split(&line).with_context(|| format!("unclosed quotes: {line}"))?;
        let mut command = Command::new(&cli.path);
        command.env_clear().envs(run::inherited_environment());
        command.env("DOCKER_CONFIG", self.directory.join("config"));
        command.current_dir(&self.directory);
        command.args(["-H", &self.api(host).url()]).args(args);
        run::run(&mut command, b"", COMMAND_TIMEOUT)
    }

    /// Runs `sdk.py`, which prints one command and its result per line.
    pub fn sdk(&self, python: &Path) -> Result<Vec<CommandOutput>> {
        let mut command = Command::new(python);
        command.env_clear().envs(run::inherited_environment());
        command.arg(super::scripts_dir().join("sdk.py")).arg(self.api(0).url());
        let output = run::run(&mut command, b"", secs(120))?;
        ensure!(output.status.success(), "sdk.py failed: {}", output.error_text());
        let read = |line: &str| {
            let (command, text) = line.split_once(" => ").unwrap_or((line, ""));
            CommandOutput {
                section: "python sdk".into(),
                command: format!("sdk {command}"),
                lines: normalise::output(text),
            }
        };
        Ok(output.stdout.lines().map(read).collect())
    }

    /// Returns the parts of `docker inspect` for a service's container that the service spec determines.
    fn container(&self, service: &str) -> Result<Vec<String>> {
        let count = self.bed.running(service);
        let (host, item) = count.containers().next().context("no container is running")?;
        let shown = self.bed.host(host).docker(["inspect", &item.id])?;
        let shown: Value = serde_json::from_str(&shown)?;
        let mut parts = serde_json::Map::new();
        for part in ["Config", "HostConfig", "Mounts", "Path", "Args"] {
            parts.insert(part.to_owned(), shown[0][part].clone());
        }
        let mut lines = normalise::output(&Value::Object(parts).to_string());
        // The engine treats empty and absent values alike.
        lines.retain(|line| {
            !["=null", "={}", "=[]", "=\"\"", "=0", "=false"].iter().any(|end| line.ends_with(end))
        });
        Ok(lines)
    }
}

fn failure_lines(met: Result<()>) -> Vec<String> {
    met.err().map(|error| normalise::line(&format!("in vain: {error:#}"))).into_iter().collect()
}

/// Returns the exit code, stdout and stderr as lines to compare.
fn lines_of(output: &run::Output) -> Vec<String> {
    let mut lines = Vec::new();
    if !output.status.success() {
        lines.push(format!("exit {}", output.status.code().unwrap_or(-1)));
    }
    lines.extend(normalise::output(&output.stdout));
    lines.extend(
        normalise::output(&output.stderr).into_iter().map(|line| format!("stderr: {line}")),
    );
    lines
}
