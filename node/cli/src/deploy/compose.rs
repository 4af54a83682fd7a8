//! Runs Docker Compose, which loads the project and builds its images.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::builder::Builder;
use super::buildx::{self, parse_version};
use super::git::Checkout;
use super::nested_settings::find_nested_settings;
use super::{ProjectFlags, Target, compose_limits, project_size};
use crate::exit::{Failure, Outcome};
use crate::output::note;

const PROGRAMS: [&[&str]; 2] = [&["docker", "compose"], &["docker-compose"]];
const UNSET_WARNING: &str = " variable is not set";
/// The variables that stand for `--file` and `--env-file`, and the separators of their lists.
const FILE_VARIABLES: [(&str, char); 2] = [("COMPOSE_FILE", ':'), ("COMPOSE_ENV_FILES", ',')];
const DEFAULT_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];

/// The files and profiles that a project is read from. An empty list leaves the choice to Compose.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Selection {
    pub(super) files: Vec<PathBuf>,
    pub(super) env_files: Vec<PathBuf>,
    pub(super) profiles: Vec<String>,
}

pub(super) struct Compose<'a> {
    program: &'static [&'static str],
    target: &'a Target,
    flags: &'a ProjectFlags,
    /// At first, that of the flags.
    pub(super) selection: Selection,
    working_directory: PathBuf,
    /// The directory of the first Compose file, to which relative paths refer.
    pub(super) directory: PathBuf,
    unset_variables: OnceLock<Vec<String>>,
}

impl<'a> Compose<'a> {
    pub(super) fn find(
        target: &'a Target,
        flags: &'a ProjectFlags,
        checkout: Option<&Checkout>,
    ) -> Result<Self, Failure> {
        let start = checkout.map_or(Path::new("."), |checkout| &checkout.directory);
        let working_directory = resolve(start)?;
        let selection = Selection {
            files: flags.file.clone(),
            env_files: flags.env_file.clone(),
            profiles: flags.profile.clone(),
        };
        let directory = find_project_directory(&working_directory, &selection)?;
        // Compose would search the parents of a checkout.
        if checkout.is_some() && !directory.starts_with(&working_directory) {
            return Err(Failure::failed(
                "the repository has no such Compose file: name one of its files with --file",
            ));
        }
        Ok(Self {
            program: find_program()?,
            target,
            flags,
            selection,
            working_directory,
            directory,
            unset_variables: OnceLock::new(),
        })
    }

    pub(super) fn checkout_root(&self) -> Option<&Path> {
        if self.flags.git.is_some() { Some(&self.working_directory) } else { None }
    }

    pub(super) fn given_name(&self) -> Option<&str> {
        self.flags.project_name.as_deref()
    }

    pub(super) fn select(&mut self, selection: Selection) -> Outcome {
        self.directory = find_project_directory(&self.working_directory, &selection)?;
        (self.selection, self.unset_variables) = (selection, OnceLock::new());
        Ok(())
    }

    /// The selection with absolute paths, and with the files that the shell's variables name.
    pub(super) fn named_files(&self) -> Selection {
        let mut named = self.selection.clone();
        for (paths, (variable, separator)) in
            [&mut named.files, &mut named.env_files].into_iter().zip(FILE_VARIABLES)
        {
            if paths.is_empty() {
                let list = std::env::var(variable).unwrap_or_default();
                paths.extend(list.split_terminator(separator).map(PathBuf::from));
            }
            *paths = paths.iter().map(|path| self.working_directory.join(path)).collect();
        }
        named
    }

    /// The directory in which Compose finds its default files.
    pub(super) fn default_directory(&self) -> PathBuf {
        self.checkout_root().unwrap_or_else(|| find_default_files(&self.working_directory)).into()
    }

    /// Whether the project is the same if no files are named.
    pub(super) fn matches_default_files(&self) -> bool {
        let profiles = self.selection.profiles.clone();
        let mut plain = self.command_with(&Selection { profiles, ..Selection::default() });
        for (variable, _) in FILE_VARIABLES {
            plain.env_remove(variable);
        }
        render(&mut plain) == render(&mut self.command())
    }

    /// Keeps the names of the variables that the Compose files refer to.
    pub(super) fn keep_mentioned(&self, mut names: Vec<String>) -> Vec<String> {
        if !names.is_empty() {
            let output = run(self.command().args(["config", "--no-interpolate"]));
            // A secret or a config names its variable without a dollar sign.
            let text =
                output.unwrap_or_default().0.replace("${", "$").replace("environment: ", "$");
            let is_in_name = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
            let used = text.split('$').filter_map(|rest| rest.split(|c| !is_in_name(c)).next());
            let used = BTreeSet::from_iter(used.skip(1));
            names.retain(|name| used.contains(name.as_str()));
        }
        names
    }

    /// The names of the shell's variables without which the project would be different.
    pub(super) fn list_shell_variables(&self) -> Vec<String> {
        let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
        let (mut names, project) = (self.keep_mentioned(names.collect()), OnceLock::new());
        names.retain(|name| {
            let project = project.get_or_init(|| render(&mut self.command()));
            // The rendered project omits the values of secrets.
            render(self.command().env_remove(name)) != *project
                || self
                    .read_from_env_files(name)
                    .is_some_and(|value| Ok(value) != std::env::var(name))
        });
        names.sort();
        names
    }

    fn base_command(&self, selection: &Selection) -> Command {
        let mut command = Command::new(self.program[0]);
        // With PWD, Compose would keep the symbolic links in paths.
        command
            .args(&self.program[1..])
            .current_dir(&self.working_directory)
            .env_remove("PWD")
            .stdin(Stdio::null());
        // Otherwise a built image would be named PROJECT_SERVICE instead of PROJECT-SERVICE.
        command.env("COMPOSE_COMPATIBILITY", "false");
        for file in &selection.env_files {
            command.arg("--env-file").arg(file);
        }
        command
    }

    fn command(&self) -> Command {
        self.command_with(&self.selection)
    }

    fn command_with(&self, selection: &Selection) -> Command {
        let mut command = self.base_command(selection);
        for file in &selection.files {
            command.arg("--file").arg(file);
        }
        command.args(self.flags.project_name.iter().map(|name| format!("--project-name={name}")));
        command.args(selection.profiles.iter().map(|name| format!("--profile={name}")));
        command
    }

    /// A command for another Compose file in the project's directory. The file exists until it is dropped.
    fn command_for(&self, text: &str) -> Result<(Command, NamedTempFile), Failure> {
        let file = NamedTempFile::new_in(temporary_directory(self.program[0]))
            .and_then(|mut file| file.write_all(text.as_bytes()).map(|()| file))
            .map_err(|error| Failure::failed(format!("cannot write a temporary file: {error}")))?;
        Ok((self.command_at(file.path()), file))
    }

    fn command_at(&self, file: &Path) -> Command {
        let mut command = self.base_command(&self.selection);
        command.arg("--project-directory").arg(&self.directory).arg("--file").arg(file);
        command
    }

    /// Unset variables are no error here, so that the translation can report them with all other obstacles.
    pub(super) fn load(&self) -> Result<Value, Failure> {
        self.check_size()
            .map_err(|reason| Failure::failed(format!("the project is too large: {reason}")))?;
        let (mut model, unset) = resolve_model(|| self.command())?;
        self.unset_variables.get_or_init(|| unset);
        // Only the YAML output has nested extensions.
        let (yaml, warnings) = run(self.command().arg("config"))?;
        warnings.lines().filter(|line| !line.contains(UNSET_WARNING)).for_each(note);
        for (section, key, settings) in find_nested_settings(&yaml)? {
            if let Some(Value::Object(entry)) =
                model.get_mut(&section).and_then(|all| all.get_mut(&key))
            {
                entry.insert("x-shoal".to_owned(), settings);
            }
        }
        Ok(model)
    }

    fn check_size(&self) -> Result<(), String> {
        let resolve = |file: &PathBuf| self.working_directory.join(file);
        let mut env_files = Vec::from_iter(self.selection.env_files.iter().map(resolve));
        if env_files.is_empty() {
            env_files.push(self.directory.join(".env"));
        }
        env_files.iter().try_for_each(|file| project_size::check_env_file(file))?;
        project_size::check_compose_files(&self.list_files(), &self.directory)
    }

    /// The project's own Compose files, as far as they are known without Compose. Some of them may not exist.
    pub(super) fn list_files(&self) -> Vec<PathBuf> {
        let named = self.selection.files.iter();
        let mut files = Vec::from_iter(named.map(|file| self.working_directory.join(file)));
        if files.is_empty() && std::env::var_os("COMPOSE_FILE").is_none() {
            let mut candidates = DEFAULT_FILES.iter().map(|name| self.directory.join(name));
            if let Some(main) = candidates.find(|file| file.exists()) {
                files.extend(["override.yaml", "override.yml"].map(|end| main.with_extension(end)));
                files.push(main);
            }
        }
        files
    }

    /// The variables that the loaded project uses although they are not set.
    pub(super) fn unset_variables(&self) -> &[String] {
        self.unset_variables.get().map(Vec::as_slice).unwrap_or_default()
    }

    /// Compose's description of the project, even if its variables are not set.
    pub(super) fn read_model(&self) -> Result<Value, Failure> {
        let (output, _) = run(self.command().args(["config", "--format", "json"]))?;
        parse(&output)
    }

    pub(super) fn read_name(&self) -> Result<String, Failure> {
        Ok(crate::json::text(&self.read_model()?["name"]).to_owned())
    }

    /// Like [`Self::read_model`], with the services of every profile.
    pub(super) fn read_all_profiles(&self) -> Result<Value, Failure> {
        let (output, _) = run(self.command().args(["--profile=*", "config", "--format", "json"]))?;
        parse(&output)
    }

    /// Runs a command of Compose with the engine of the node's host.
    pub(super) fn run_on_host(&self, arguments: &[&str]) -> Outcome {
        let mut command = self.command();
        self.target.configure(&mut command);
        command.args(arguments).stdout(io::stderr());
        if command.status().map_err(|error| cannot_run(&error))?.success() {
            return Ok(());
        }
        crate::interrupt::check()?;
        Err(Failure::failed(format!("`docker compose {}` has failed", arguments.join(" "))))
    }

    /// The names of the volumes that the project declares as external, in any profile.
    pub(super) fn list_external_volumes(&self) -> Result<BTreeSet<String>, Failure> {
        let model = self.read_all_profiles()?;
        let volumes = model["volumes"].as_object().into_iter().flat_map(serde_json::Map::values);
        let external = volumes.filter(|volume| volume["external"] == true);
        Ok(external.map(|volume| crate::json::text(&volume["name"]).to_owned()).collect())
    }

    /// Whether the project has this name only because its directory has. Compose's output does not tell.
    pub(super) fn has_default_name(&self, name: &str) -> bool {
        let directory =
            self.directory.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let directory =
            directory.replace(|c: char| !c.is_ascii_alphanumeric() && !"-_".contains(c), "");
        let mut files = Vec::from_iter(
            self.selection.files.iter().map(|file| self.working_directory.join(file)),
        );
        if files.is_empty() {
            files.extend(DEFAULT_FILES.map(|file| self.directory.join(file)));
        }
        let sets_name = |file: &PathBuf| {
            let text = shoal_files::decode_lossy(&std::fs::read(file).unwrap_or_default());
            text.lines().any(|line| line.starts_with("name:"))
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
        self.resolve_variable(name, |_| {})
    }

    /// The value that a variable has if the shell does not set it.
    pub(super) fn read_from_env_files(&self, name: &str) -> Option<String> {
        self.resolve_variable(name, |command| _ = command.env_remove(name)).ok()
    }

    fn resolve_variable(
        &self,
        name: &str,
        adjust: impl Fn(&mut Command),
    ) -> Result<String, Failure> {
        let model = json!({"name": "variable", "services": {"only": {"image": "none", "user": format!("${{{name}:?set it in the environment or in .env}}")}}});
        let (_, file) = self.command_for(&model.to_string())?;
        let command = || {
            let mut command = self.command_at(file.path());
            adjust(&mut command);
            command
        };
        let (model, unset) = resolve_model(command).map_err(|_| {
            Failure::failed(format!(
                "the variable {name} has no value. Set it in the environment or in .env"
            ))
        })?;
        if !unset.is_empty() {
            return Err(Failure::failed(format!(
                "the value of {name} uses variables that are not set: {}. Set them, or put the value in single quotes",
                unset.join(", ")
            )));
        }
        Ok(crate::json::text(&model["services"]["only"]["user"]).to_owned())
    }

    /// Builds these services of a project that is derived from the result of [`Self::load`].
    pub(super) fn build(&self, builder: &Builder, model: &Value, services: &[&str]) -> Outcome {
        let (mut command, _file) = self.command_for(&model.to_string().replace('$', "$$"))?;
        builder.configure(&mut command, self.target);
        // Without BuildKit, parallel builds of one Dockerfile leave two cache entries, and the next build may pick the other.
        command.arg("--parallel=1");
        // An attestation has a timestamp, which would give an unchanged image a new digest.
        command
            .args(["build", "--"])
            .args(services)
            .env("BUILDX_NO_DEFAULT_ATTESTATIONS", "1")
            .stdout(io::stderr());
        if command.status().map_err(|error| cannot_run(&error))?.success() {
            return Ok(());
        }
        crate::interrupt::check()?;
        let advice = buildx::find_problem(self.program).unwrap_or_else(|| {
            "--build-on chooses another host, and --no-build uses existing images".to_owned()
        });
        Err(Failure::failed(format!("the build has failed, and no service was changed. {advice}")))
    }
}

/// Returns the project, and the unset variables on which it depends. Compose also warns of those in the services of other profiles,
/// and before version 5.0.2 of those in the unused branch of a substitution.
fn resolve_model(command: impl Fn() -> Command) -> Result<(Value, Vec<String>), Failure> {
    const CONFIG: [&str; 3] = ["config", "--format", "json"];
    let (output, warnings) = run(command().args(CONFIG))?;
    let model = parse(&output)?;
    let names =
        warnings.lines().filter_map(|line| line.split_once(UNSET_WARNING)?.0.rsplit(' ').next());
    let mut unset = BTreeSet::from_iter(names.map(|name| name.trim_matches(['"', '\\'])));
    unset.retain(|name| {
        // This value is also valid as a port, a size and a count.
        let other =
            run(command().args(CONFIG).env(name, "1")).and_then(|(output, _)| parse(&output));
        let sections = ["name", "services", "networks", "volumes", "secrets", "configs", "x-shoal"];
        let has_no_effect =
            other.is_ok_and(|other| sections.iter().all(|key| other[*key] == model[*key]));
        let nested = |command: &mut Command| {
            let (yaml, _) = run(command.arg("config")).ok()?;
            find_nested_settings(&yaml).ok()
        };
        let is_unused = has_no_effect && nested(&mut command()) == nested(command().env(name, "1"));
        !is_unused
            && !run(command().args(["config", "--no-interpolate"]))
                .is_ok_and(|(text, _)| is_only_used_if_set(&text, name))
    });
    Ok((model, unset.into_iter().map(str::to_owned).collect()))
}

/// Whether the text mentions the variable, and does so only within `${NAME:+...}`.
fn is_only_used_if_set(text: &str, name: &str) -> bool {
    let guard = format!("${{{name}:+");
    let (mut outside, mut rest) = (String::new(), text);
    while let Some((before, inside)) = rest.split_once(&guard) {
        let mut depth = 1;
        let end = inside.find(|letter: char| {
            depth += i32::from(letter == '{') - i32::from(letter == '}');
            depth == 0
        });
        let Some(end) = end else { return false };
        outside.push_str(before);
        rest = &inside[end..];
    }
    outside.push_str(rest);
    text.contains(&guard)
        && !outside.contains(&format!("${name}"))
        && !outside.contains(&format!("${{{name}}}"))
}

/// Before 2.17, the output does not escape `$`. Version 2.24.7 prints the unresolved project, and 2.25.0 ignores `--format`.
fn is_unusable(version: &str) -> bool {
    matches!(parse_version(version)[..], [1, ..] | [2, 0..=16 | 25, ..] | [2, 24, 7, ..])
}

fn resolve(path: &Path) -> Result<PathBuf, Failure> {
    path.canonicalize()
        .map_err(|error| Failure::failed(format!("cannot open {}: {error}", path.display())))
}

/// Whether Compose would find a file without a flag.
pub(super) fn is_in_project() -> bool {
    let has_file =
        |directory: &Path| DEFAULT_FILES.iter().any(|name| directory.join(name).exists());
    let names_file = |text: String| text.contains("COMPOSE_FILE");
    std::env::var_os("COMPOSE_FILE").is_some()
        || std::fs::read_to_string(".env").is_ok_and(names_file)
        || std::env::current_dir().is_ok_and(|start| start.ancestors().any(has_file))
}

/// Whether a YAML file in the directory of the project contains all these words.
pub(super) fn has_file_with(words: &[&str]) -> bool {
    let start = std::env::current_dir().unwrap_or_default();
    let directory = find_project_directory(&start, &Selection::default()).unwrap_or(start);
    std::fs::read_dir(directory).into_iter().flatten().flatten().any(|entry| {
        let path = entry.path();
        path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
            && std::fs::read_to_string(&path)
                .is_ok_and(|text| words.iter().all(|word| text.contains(word)))
    })
}

fn find_project_directory(start: &Path, selection: &Selection) -> Result<PathBuf, Failure> {
    let is_pipe = |file: &PathBuf| {
        file == Path::new("-") || file.metadata().is_ok_and(|found| found.file_type().is_fifo())
    };
    if selection.files.iter().chain(&selection.env_files).any(is_pipe) {
        return Err(Failure::usage(
            "the project's files are read several times, so they cannot be pipes: use regular files",
        ));
    }
    let from_variable =
        std::env::var_os("COMPOSE_FILE").and_then(|files| std::env::split_paths(&files).next());
    if let Some(file) = selection.files.first().or(from_variable.as_ref()) {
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
    Ok(find_default_files(start).to_owned())
}

fn find_default_files(start: &Path) -> &Path {
    let has_file =
        |directory: &&Path| DEFAULT_FILES.iter().any(|name| directory.join(name).exists());
    start.ancestors().find(has_file).unwrap_or(start)
}

fn find_program() -> Result<&'static [&'static str], Failure> {
    let mut problem = "neither `docker compose` nor `docker-compose` is installed".to_owned();
    for program in PROGRAMS {
        match run(Command::new(program[0]).args(&program[1..]).args(["version", "--short"])) {
            Ok((version, _)) if is_unusable(&version) => {
                problem = format!("`{}` is version {}", program.join(" "), version.trim())
            }
            Ok(_) => return Ok(program),
            Err(_) => crate::interrupt::check()?,
        }
    }
    Err(Failure::failed(format!(
        "this command needs Docker Compose 2.26 or later to read the project, but {problem}. Install the Compose plugin on this machine; the hosts do not need it"
    )))
}

/// The Docker snap has a /tmp of its own, so its Compose gets files in the snap's directory below the home.
fn temporary_directory(program: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).find(|directory| directory.join(program).exists());
    match (found, std::env::home_dir()) {
        (Some(directory), Some(home)) if directory.ends_with("snap/bin") => {
            home.join("snap/docker/common")
        }
        _ => std::env::temp_dir(),
    }
}

fn cannot_run(error: &io::Error) -> Failure {
    Failure::failed(format!("cannot run Compose: {error}"))
}

/// Returns the standard output and the standard error.
fn run(command: &mut Command) -> Result<(String, String), Failure> {
    let started = std::time::Instant::now();
    let output = compose_limits::run_limited(command).map_err(|error| cannot_run(&error))?;
    crate::interrupt::check()?;
    let [out, errors] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    if !output.status.success() {
        let reason =
            compose_limits::describe_exceeded(&output, started.elapsed()).unwrap_or(errors);
        let reason = explain_encoding(reason.trim());
        return Err(Failure::failed(format!("Compose cannot load the project: {reason}")));
    }
    Ok((out, errors))
}

/// Compose reads no environment file in UTF-16, and then quotes its first line, which may have a password.
fn explain_encoding(error: &str) -> String {
    match error.split_once(": unexpected character") {
        Some((place, rest)) if rest.contains(r"\x00") => {
            format!("{place} is not UTF-8. Save it as UTF-8")
        }
        _ => error.to_owned(),
    }
}

/// The resolved project as text, unless Compose cannot load it.
fn render(command: &mut Command) -> Option<String> {
    run(command.arg("config")).ok().map(|(yaml, _)| yaml)
}

fn parse(output: &str) -> Result<Value, Failure> {
    // The output is a Compose file again, so every dollar sign in it is doubled.
    serde_json::from_str(&output.replace("$$", "$")).map_err(|error| {
        // This error has no kind of its own.
        if error.to_string().starts_with("recursion limit") {
            return Failure::failed(
                "the project is nested too deeply: with its anchors expanded, it may have 127 levels",
            );
        }
        Failure::failed(format!("cannot read Compose's output as JSON: {error}. Upgrade Compose"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unset_variables_that_reach_the_project_count() {
        let script = r#"
            for name in USED OTHER_PROFILE OPTIONAL; do echo "The \"$name\" variable is not set." >&2; done
            case "$*" in
            *--no-interpolate) echo '${USED:+a} ${USED} $OTHER_PROFILE ${OPTIONAL:+--password ${OPTIONAL}}' ;;
            *) echo "{\"services\": \"$USED ${OPTIONAL:+--password}\"}" ;;
            esac"#;
        let compose = || {
            let mut command = Command::new("/bin/sh");
            command.env_clear().args(["-c", script, "compose"]);
            command
        };
        assert_eq!(resolve_model(compose).ok().unwrap().1, ["USED"]);
    }

    #[test]
    fn an_env_file_in_utf_16_is_named_without_its_content() {
        let error = r#"failed to read .env: line 1: unexpected character "?" in variable name "\xff\xfeA\x00=\x00b""#;
        let expected = "failed to read .env: line 1 is not UTF-8. Save it as UTF-8";
        assert_eq!(explain_encoding(error), expected);
    }

    #[test]
    fn deep_nesting_is_not_blamed_on_compose() {
        let nested = |levels| parse(&("[".repeat(levels) + &"]".repeat(levels)));
        assert!(nested(127).is_ok());
        assert!(nested(128).unwrap_err().message.contains("nested too deeply"));
    }

    #[test]
    fn versions_with_a_wrong_output_are_unusable() {
        assert!(["1.29.2\n", "v2.16.0", "2.24.7", "2.25.0-desktop.1"].into_iter().all(is_unusable));
        assert!(!["2.24.6", "2.26.1-4", "5.5.1", "dev"].into_iter().any(is_unusable));
    }
}
