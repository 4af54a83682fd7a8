//! Chooses the files and profiles that a project is read from.
//!
//! An adoption takes them from the labels of Compose's containers. If they are not the defaults, it records them in the cluster,
//! so that a later deploy without options does not fall back to other settings.

use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

use serde_json::Value;
use shoal_model::stack_record::ProjectFiles;
use shoal_wire::containers::{InspectedContainer, Labels};

use super::compose::{Compose, Selection};
use super::environment::list_containers;
use super::original_states::OriginalStates;
use super::paths::RealPath;
use super::record;
use crate::client::Client;
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::json::{items, text};
use crate::output::note;

pub(super) const WORKING_DIRECTORY_LABEL: &str = "com.docker.compose.project.working_dir";
const FILES_LABEL: &str = "com.docker.compose.project.config_files";
const ENV_FILES_LABEL: &str = "com.docker.compose.project.environment_file";

async fn read_recorded(client: &Client, stack: &str) -> Result<ProjectFiles, Failure> {
    Ok(record::read(client, stack).await?.files.unwrap_or_default())
}

/// Selects the recorded files, unless the user has named others.
fn select_recorded(record: &ProjectFiles, compose: &mut Compose<'_>, stack: &str) -> Outcome {
    let (base, mut selection) = (compose.default_directory(), compose.named_files());
    let mut taken = Selection::default();
    for (named, recorded, taken) in [
        (&mut selection.files, &record.files, &mut taken.files),
        (&mut selection.env_files, &record.env_files, &mut taken.env_files),
    ] {
        if named.is_empty() {
            named.extend(recorded.iter().map(|path| base.join(path)));
            taken.clone_from(recorded);
        }
    }
    let options = describe(&taken, &base);
    if options.is_empty() {
        return Ok(());
    }
    // Any deployer can write the record, so it must not make this command read other files than the project's.
    let is_usable = |path: &PathBuf| {
        path.components().all(|part| matches!(part, Component::Normal(_)))
            && base.join(path).is_file()
    };
    if !taken.files.iter().chain(&taken.env_files).all(is_usable) {
        return Err(Failure::failed(format!(
            "stack {stack} was deployed with `{options}`, and not all of these files are in {}. Name the files with these options, or in COMPOSE_FILE and COMPOSE_ENV_FILES. Nothing was changed",
            base.display()
        )));
    }
    note(format!("using `{options}`, as stack {stack} was deployed. These options select others"));
    compose.select(selection)
}

fn check_variables(record: &ProjectFiles, compose: &Compose<'_>, stack: &str) -> Outcome {
    let mut missing = record.variables.clone();
    missing.retain(|name| std::env::var_os(name).is_none());
    let mut missing = compose.keep_mentioned(missing);
    missing.retain(|name| record.overridden.contains(name) || compose.read_variable(name).is_err());
    if missing.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!(
        "stack {stack} was deployed with variables from the shell that are not set here: {}. Set them in the shell. They are needed there until a deploy finds the same values in the project's files; a variable that the environment file lacks can also be added to that. Nothing was changed",
        escape::line(&missing.join(", "))
    )))
}

/// The result of the choice.
#[derive(Default)]
pub(super) struct Sources {
    /// Says how the selected files differ from those that Compose has recorded.
    pub(super) difference: Option<String>,
    /// The stack has a record, which a deploy keeps up to date.
    pub(super) is_recorded: bool,
}

impl Sources {
    /// Completes the selection of `compose`, and returns the loaded project.
    pub(super) async fn load(
        client: &Client,
        compose: &mut Compose<'_>,
        adopts: bool,
    ) -> Result<(Self, Value), Failure> {
        let (first, given) = (compose.load(), compose.selection.clone());
        let mut name = first.as_ref().ok().map(|model| text(&model["name"]).to_owned());
        // The default files may be missing, or unusable on their own.
        name = name.or(compose.given_name().map(str::to_owned));
        if name.is_none() && adopts {
            name = find_project_here(client, compose).await?;
        }
        let Some(name) = name else { return Ok((Self::default(), first?)) };
        let (mut sources, mut record) = (Self::default(), read_recorded(client, &name).await?);
        if !adopts && record == ProjectFiles::default() {
            return Ok((sources, first?));
        }
        let stored = client.services_of(&name).await?;
        let containers = if adopts { list_started(client, &name).await? } else { Vec::new() };
        if adopts && stored.is_empty() {
            // It is from an earlier adoption, and the containers may have been created since.
            record = ProjectFiles::default();
            if let Some(newest) = containers.first() {
                sources.difference = follow_labels(compose, &newest.container.config.labels)?;
            }
        }
        select_recorded(&record, compose, &name)?;
        check_variables(&record, compose, &name)?;
        sources.is_recorded = record != ProjectFiles::default();
        if adopts || record.has_profiles {
            let is_wanted = |key: &str| {
                let service = shoal_compose::service_name(&name, key);
                stored.iter().any(|stored| stored.name() == service)
                    || containers.iter().any(|started| started.runs(key))
            };
            enable_profiles(compose, is_wanted)?;
        }
        let model = if compose.selection == given { first? } else { compose.load()? };
        Ok((sources, model))
    }
}

/// Selects the files of an adopted stack, for a command that has no options for them.
pub(super) async fn recall(client: &Client, compose: &mut Compose<'_>, stack: &str) -> Outcome {
    let record = read_recorded(client, stack).await?;
    select_recorded(&record, compose, stack)?;
    check_variables(&record, compose, stack)
}

/// The options without which Compose would read another project than `compose` does.
pub(super) fn describe_files(compose: &Compose<'_>) -> Option<String> {
    let options = describe(&compose.named_files(), &std::env::current_dir().unwrap_or_default());
    (!options.is_empty() && !compose.matches_default_files()).then_some(options)
}

/// Records how the project has been read, or removes the record if a plain command reads the same.
pub(super) async fn remember(client: &Client, compose: &Compose<'_>, stack: &str) -> Outcome {
    let (base, named) = (compose.default_directory(), compose.named_files());
    let mut record = ProjectFiles {
        has_profiles: !named.profiles.is_empty(),
        variables: compose.list_shell_variables(),
        ..ProjectFiles::default()
    };
    record.overridden.clone_from(&record.variables);
    record.overridden.retain(|name| compose.read_from_env_files(name).is_some());
    if !compose.matches_default_files() {
        record.files = relative_to(&base, &named.files);
        record.env_files = relative_to(&base, &named.env_files);
    }
    crate::interrupt::check()?;
    let files = (record != ProjectFiles::default()).then_some(record);
    record::update(client, stack, |record| record.files.clone_from(&files)).await
}

struct Started {
    container: InspectedContainer,
    /// Before an interrupted adoption, if there was one.
    is_running: bool,
}

impl Started {
    fn runs(&self, key: &str) -> bool {
        let service = self.container.config.labels.compose_service();
        self.is_running && service.is_some_and(|service| service.key == key)
    }
}

/// Returns the project's containers, with the newest running one first.
async fn list_started(client: &Client, project: &str) -> Result<Vec<Started>, Failure> {
    let mut containers: Vec<InspectedContainer> = Vec::new();
    // The engine lists the newest first.
    for listed in list_containers(client, "all=true").await? {
        let service = listed.labels.compose_service();
        if service.is_some_and(|service| service.project == project && !service.is_one_off) {
            containers.push(client.get_as(&format!("/containers/{}/json", listed.id)).await?);
        }
    }
    let original = OriginalStates::read(client, project, &containers).await?;
    let mut started = Vec::from_iter(containers.into_iter().map(|container| Started {
        is_running: original.of(&container).is_some_and(|state| state.is_running),
        container,
    }));
    started.sort_by_key(|one| !one.is_running);
    Ok(started)
}

/// Names the only project that Compose has started in this directory.
async fn find_project_here(
    client: &Client,
    compose: &Compose<'_>,
) -> Result<Option<String>, Failure> {
    let mut names = BTreeSet::new();
    for listed in list_containers(client, "all=true").await? {
        let directory = listed.labels.get(WORKING_DIRECTORY_LABEL);
        if directory.is_some_and(|path| RealPath::of(path).is(&compose.directory)) {
            names.extend(listed.labels.compose_service().map(|one| one.project.to_owned()));
        }
    }
    Ok(if names.len() == 1 { names.pop_first() } else { None })
}

/// Selects the files in the labels, unless the user has named others or they are gone. Returns the remaining difference.
fn follow_labels(compose: &mut Compose<'_>, labels: &Labels) -> Result<Option<String>, Failure> {
    let (base, named) = (compose.default_directory(), compose.named_files());
    let started_in = Path::new(labels.get(WORKING_DIRECTORY_LABEL).unwrap_or_default());
    // The project may have been moved, or this may be a copy of it on another machine.
    let here = RealPath::of(&base).locate(started_in);
    let here = here.map_or_else(|| compose.directory.clone(), |path| base.join(path));
    let read = |label: &str| parse_paths(labels.get(label).unwrap_or_default(), started_in, &here);
    let recorded =
        Selection { files: read(FILES_LABEL), env_files: read(ENV_FILES_LABEL), profiles: vec![] };
    let choose = |named: &[PathBuf], recorded: &[PathBuf]| {
        let is_usable = named.is_empty() && recorded.iter().all(|path| path.is_file());
        if is_usable { recorded.to_vec() } else { named.to_vec() }
    };
    let chosen = Selection {
        files: choose(&named.files, &recorded.files),
        env_files: choose(&named.env_files, &recorded.env_files),
        profiles: named.profiles.clone(),
    };
    let is_same = recorded.files.is_empty() || has_same_files(&chosen, &recorded, &here);
    let [old, new] = [&recorded, &chosen].map(|selection| describe(selection, &base));
    if chosen != named {
        compose.select(chosen)?;
        if !compose.matches_default_files() {
            note(format!("using `{new}`, as Compose did, instead of the default files"));
        }
    }
    let new = if new.is_empty() { "the default files".to_owned() } else { format!("`{new}`") };
    Ok((!is_same)
        .then(|| format!("Compose was started with `{old}`, but this command reads {new}")))
}

fn has_same_files(one: &Selection, other: &Selection, directory: &Path) -> bool {
    let [one, other] = [one, other].map(|selection| {
        let mut all = [&selection.files[..], &selection.env_files[..]].concat();
        if selection.env_files.is_empty() {
            all.push(directory.join(".env"));
        }
        all
    });
    one.len() == other.len()
        && one.iter().zip(&other).all(|(one, other)| RealPath::of(one).is(other))
}

/// Splits a label's list, and moves the paths in the directory `old` to `new`.
fn parse_paths(list: &str, old: &Path, new: &Path) -> Vec<PathBuf> {
    // The directory's own name may have a comma, so it is removed first.
    let list = format!(",{list}").replace(&format!(",{}/", old.display()), ",");
    let paths = list.split(',').filter(|path| !path.is_empty());
    paths.map(|path| new.join(path)).collect()
}

fn relative_to(base: &Path, paths: &[PathBuf]) -> Vec<PathBuf> {
    paths.iter().map(|path| path.strip_prefix(base).unwrap_or(path).to_owned()).collect()
}

/// The options that select these files.
fn describe(selection: &Selection, base: &Path) -> String {
    let mut options = Vec::new();
    for (flag, paths) in [("-f", &selection.files), ("--env-file", &selection.env_files)] {
        let paths = relative_to(base, paths);
        options.extend(paths.iter().map(|path| format!("{flag} {}", path.display())));
    }
    escape::line(&options.join(" "))
}

/// Compose does not record its profiles, so they are derived from the services that run.
fn enable_profiles(compose: &mut Compose<'_>, is_wanted: impl Fn(&str) -> bool) -> Outcome {
    // A profile that is not used may be invalid. The comparison reports a container whose service is missing.
    let Ok(all) = compose.read_all_profiles() else { return Ok(()) };
    let enabled = compose.read_model()?;
    let is_enabled = |key: &str| !enabled["services"][key].is_null();
    let mut keys = all["services"].as_object().into_iter().flat_map(serde_json::Map::keys);
    if !keys.any(|key| is_wanted(key) && !is_enabled(key)) {
        return Ok(());
    }
    let mut selection = compose.selection.clone();
    // The option replaces COMPOSE_PROFILES, so it also has to cover what that has enabled.
    let is_needed = |key: &str| is_wanted(key) || is_enabled(key);
    selection.profiles = cover(&all["services"], selection.profiles, is_needed);
    let options = selection.profiles.join(" --profile ");
    note(escape::line(&format!("using `--profile {options}` for the services that run")));
    compose.select(selection)
}

/// Adds profiles until all needed services are enabled, each time the one that enables the fewest others.
pub(super) fn cover(
    services: &Value,
    mut profiles: Vec<String>,
    is_needed: impl Fn(&str) -> bool,
) -> Vec<String> {
    let services = Vec::from_iter(services.as_object().into_iter().flatten());
    let has =
        |service: &Value, profile: &str| items(&service["profiles"]).any(|own| own == profile);
    let count_others = |profile: &str| {
        services.iter().filter(|(key, service)| has(service, profile) && !is_needed(key)).count()
    };
    for (key, service) in &services {
        if is_needed(key) && !profiles.iter().any(|profile| has(service, profile)) {
            let own = items(&service["profiles"]).map(text);
            profiles.extend(own.min_by_key(|profile| count_others(profile)).map(str::to_owned));
        }
    }
    profiles
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn recorded_paths_follow_the_project() {
        let paths = parse_paths(
            "/srv/a,b/compose.yaml,/srv/a,b/prod/more.yaml,/etc/site.yaml",
            Path::new("/srv/a,b"),
            Path::new("/data/app"),
        );
        let expected = ["/data/app/compose.yaml", "/data/app/prod/more.yaml", "/etc/site.yaml"];
        assert_eq!(paths, expected.map(PathBuf::from));
    }

    #[test]
    fn the_chosen_profiles_start_as_little_else_as_possible() {
        let services = json!({
            "web": {},
            "backup": {"profiles": ["all", "backup"]},
            "debug": {"profiles": ["all"]},
            "mail": {"profiles": ["mail", "all"]},
        });
        assert_eq!(cover(&services, Vec::new(), |key| key != "debug"), ["backup", "mail"]);
        assert_eq!(cover(&services, vec!["all".to_owned()], |_| true), ["all"]);
    }
}
