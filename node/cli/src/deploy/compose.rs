//! Runs Docker Compose, which loads the project and builds its images.

use std::io::{self, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::git::Checkout;
use super::{ProjectFlags, Target};
use crate::exit::{Failure, Outcome};
use crate::output::note;

const PROGRAMS: [&[&str]; 2] = [&["docker", "compose"], &["docker-compose"]];
const DEFAULT_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

pub(super) struct Compose<'a> {
    program: &'static [&'static str],
    target: &'a Target,
    flags: &'a ProjectFlags,
    working_directory: PathBuf,
    /// The directory of the first Compose file, to which relative paths refer.
    pub(super) directory: PathBuf,
}

impl<'a> Compose<'a> {
    pub(super) fn find(
        target: &'a Target,
        flags: &'a ProjectFlags,
        checkout: Option<&Checkout>,
    ) -> Result<Self, Failure> {
        let start = checkout.map_or(Path::new("."), |checkout| &checkout.directory);
        let working_directory = resolve(start)?;
        let directory = find_project_directory(&working_directory, flags)?;
        // Compose would search the parents of a checkout.
        if checkout.is_some() && !directory.starts_with(&working_directory) {
            return Err(Failure::failed(
                "the repository has no such Compose file: name one of its files with --file",
            ));
        }
        Ok(Self { program: find_program()?, target, flags, working_directory, directory })
    }

    pub(super) fn checkout_root(&self) -> Option<&Path> {
        if self.flags.git.is_some() { Some(&self.working_directory) } else { None }
    }

    fn base_command(&self) -> Command {
        let mut command = Command::new(self.program[0]);
        // With PWD, Compose would keep the symbolic links in paths.
        command
            .args(&self.program[1..])
            .current_dir(&self.working_directory)
            .env_remove("PWD")
            .stdin(Stdio::null());
        for file in &self.flags.env_file {
            command.arg("--env-file").arg(file);
        }
        command
    }

    fn command(&self) -> Command {
        let mut command = self.base_command();
        for file in &self.flags.file {
            command.arg("--file").arg(file);
        }
        command.args(self.flags.project_name.iter().map(|name| format!("--project-name={name}")));
        command.args(self.flags.profile.iter().map(|name| format!("--profile={name}")));
        command
    }

    /// A command for another Compose file in the project's directory. The file exists until it is dropped.
    fn command_for(&self, text: &str) -> Result<(Command, NamedTempFile), Failure> {
        let file = NamedTempFile::new()
            .and_then(|mut file| file.write_all(text.as_bytes()).map(|()| file))
            .map_err(|error| Failure::failed(format!("cannot write a temporary file: {error}")))?;
        let mut command = self.base_command();
        command.arg("--project-directory").arg(&self.directory).arg("--file").arg(file.path());
        Ok((command, file))
    }

    pub(super) fn load(&self) -> Result<Value, Failure> {
        let (output, warnings) = run(self.command().args(["config", "--format", "json"]))?;
        // In a cluster, an empty password or path would be rolled out with nobody there to read a warning.
        let unset = warnings
            .lines()
            .filter_map(|line| line.split_once(" variable is not set")?.0.rsplit(' ').next());
        let unset =
            std::collections::BTreeSet::from_iter(unset.map(|name| name.trim_matches(['"', '\\'])));
        if !unset.is_empty() {
            return Err(Failure::failed(format!(
                "the project uses variables that are not set: {}. Set them in .env, write ${{NAME:-}} if one may be empty, or write $$ for a dollar sign. Nothing was changed",
                Vec::from_iter(unset).join(", ")
            )));
        }
        warnings.lines().for_each(note);
        parse(&output)
    }

    /// Whether the project has this name only because its directory has. Compose's output does not tell.
    pub(super) fn has_default_name(&self, name: &str) -> bool {
        let directory =
            self.directory.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let directory =
            directory.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c), "");
        let mut files =
            Vec::from_iter(self.flags.file.iter().map(|file| self.working_directory.join(file)));
        if files.is_empty() {
            files.extend(DEFAULT_FILES.map(|file| self.directory.join(file)));
        }
        let sets_name = |file: &PathBuf| {
            let text = std::fs::read_to_string(file).unwrap_or_default();
            text.trim_start_matches('\u{feff}').lines().any(|line| line.starts_with("name:"))
        };
        self.flags.project_name.is_none()
            && directory.trim_start_matches(['-', '_']) == name
            && !files.iter().any(sets_name)
            && !self.read_variable("COMPOSE_PROJECT_NAME").is_ok_and(|value| value == name)
    }

    /// The keys of all services, including those of the profiles that are not enabled.
    pub(super) fn list_all_services(&self) -> Result<Vec<String>, Failure> {
        let (output, _) = run(self.command().args(["--profile=*", "config", "--services"]))?;
        Ok(output.lines().map(str::to_owned).collect())
    }

    /// Compose omits the values of secrets from its output, so it gets a file that has only this variable.
    pub(super) fn read_variable(&self, name: &str) -> Result<String, Failure> {
        let model = json!({"name": "variable", "services": {"only": {"image": "none", "user": format!("${{{name}:?set it in the environment or in .env}}")}}});
        let (mut command, _file) = self.command_for(&model.to_string())?;
        let (output, _) = run(command.args(["config", "--format", "json"])).map_err(|_| {
            Failure::failed(format!(
                "the variable {name} has no value. Set it in the environment or in .env"
            ))
        })?;
        Ok(crate::json::text(&parse(&output)?["services"]["only"]["user"]).to_owned())
    }

    /// Builds on the node's engine, which has the cluster's architecture and the cache of earlier deploys.
    pub(super) fn build(&self) -> Outcome {
        self.run_build(self.command())
    }

    /// Builds a project that is derived from the result of [`Self::load`].
    pub(super) fn build_model(&self, model: &Value) -> Outcome {
        let (command, _file) = self.command_for(&model.to_string().replace('$', "$$"))?;
        self.run_build(command)
    }

    fn run_build(&self, mut command: Command) -> Outcome {
        self.target.configure(&mut command);
        // Without BuildKit, parallel builds of one Dockerfile leave two cache entries, and the next build may pick the other.
        command.arg("--parallel=1");
        // An attestation has a timestamp, which would give an unchanged image a new digest.
        command.arg("build").env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1").stdout(io::stderr());
        if command.status().map_err(|error| cannot_run(&error))?.success() {
            return Ok(());
        }
        Err(Failure::failed(
            "the build has failed, and no service was changed. Building needs the role admin; --no-build uses existing images instead",
        ))
    }
}

fn resolve(path: &Path) -> Result<PathBuf, Failure> {
    path.canonicalize()
        .map_err(|error| Failure::failed(format!("cannot open {}: {error}", path.display())))
}

fn find_project_directory(start: &Path, flags: &ProjectFlags) -> Result<PathBuf, Failure> {
    let is_pipe = |file: &PathBuf| {
        file == Path::new("-") || file.metadata().is_ok_and(|found| found.file_type().is_fifo())
    };
    if flags.file.iter().chain(&flags.env_file).any(is_pipe) {
        return Err(Failure::usage(
            "the project's files are read several times, so they cannot be pipes: use regular files",
        ));
    }
    let from_variable =
        std::env::var_os("COMPOSE_FILE").and_then(|files| std::env::split_paths(&files).next());
    if let Some(file) = flags.file.first().or(from_variable.as_ref()) {
        // Like Compose, this removes `..` without following links.
        let mut path = PathBuf::new();
        for component in start.join(file).components() {
            match component {
                std::path::Component::ParentDir => _ = path.pop(),
                other => path.push(other),
            }
        }
        path.pop();
        return Ok(path);
    }
    let has_file =
        |directory: &&Path| DEFAULT_FILES.iter().any(|name| directory.join(name).exists());
    Ok(start.ancestors().find(has_file).unwrap_or(start).to_owned())
}

fn find_program() -> Result<&'static [&'static str], Failure> {
    let mut problem = "neither `docker compose` nor `docker-compose` is installed".to_owned();
    for program in PROGRAMS {
        match run(Command::new(program[0]).args(&program[1..]).args(["version", "--short"])) {
            Ok((version, _)) if version.starts_with("1.") => {
                problem = format!("`{}` is version {}", program.join(" "), version.trim())
            }
            Ok(_) => return Ok(program),
            Err(_) => {}
        }
    }
    Err(Failure::failed(format!(
        "this command needs Docker Compose 2 or later to read the project, but {problem}. Install the Compose plugin on this machine; the hosts do not need it"
    )))
}

fn cannot_run(error: &io::Error) -> Failure {
    Failure::failed(format!("cannot run Compose: {error}"))
}

/// Returns the standard output and the standard error.
fn run(command: &mut Command) -> Result<(String, String), Failure> {
    let output = command.output().map_err(|error| cannot_run(&error))?;
    let [out, errors] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    if !output.status.success() {
        return Err(Failure::failed(format!("Compose cannot load the project: {}", errors.trim())));
    }
    Ok((out, errors))
}

fn parse(output: &str) -> Result<Value, Failure> {
    // The output is a Compose file again, so every dollar sign in it is doubled.
    serde_json::from_str(&output.replace("$$", "$")).map_err(|error| {
        Failure::failed(format!("cannot read Compose's output as JSON: {error}. Upgrade Compose"))
    })
}
