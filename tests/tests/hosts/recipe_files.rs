//! The files of docs/guides/recipes.md match the page, and Compose and shoal's translation accept them. No host or engine is started.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use shoal_compose::{Environment, ProjectFile, VolumeScope, translate};
use tests::{run, secs};

use crate::recipes::{EXAMPLES, PAGE};
use crate::tutorial::replace_web_service;

const DOMAIN: &str = "app.example.com";
const COMPOSE: &str = r#"if docker compose version >/dev/null 2>&1; then docker compose "$@"; else docker-compose "$@"; fi"#;

/// A machine outside the cluster, which has no volumes yet. The recipes mount no files of the project.
struct Laptop;

impl Environment for Laptop {
    fn project_directory(&self) -> &str {
        EXAMPLES
    }

    fn project_host(&self) -> Option<&str> {
        None
    }

    fn read_files(
        &self,
        path: &str,
        _: &[shoal_compose::Directory],
    ) -> Result<Vec<ProjectFile>, String> {
        Err(format!("{path} is not part of a recipe"))
    }

    fn is_missing(&self, _path: &str) -> bool {
        true
    }

    fn is_directory(&self, path: &str) -> bool {
        std::path::Path::new(path).is_dir()
    }

    fn unset_variables(&self) -> &[String] {
        &[]
    }

    fn read_variable(&self, name: &str) -> Result<String, String> {
        match name {
            "DB_PASSWORD" => Ok("correct-horse".to_owned()),
            _ => Err(format!("the page does not set {name}")),
        }
    }

    fn find_volume(&self, _name: &str) -> Option<VolumeScope> {
        None
    }
}

#[test]
fn the_page_shows_the_files_as_they_are() -> Result<()> {
    for name in [
        "web/compose.yaml",
        "wordpress/compose.yaml",
        "staging/staging.env",
        "cloud-init/user-data.yaml",
    ] {
        let file = fs::read_to_string(format!("{EXAMPLES}/{name}"))?;
        ensure!(PAGE.contains(&format!("\n{file}```\n")), "the page differs from {name}");
    }
    Ok(())
}

#[test]
fn the_web_application_has_the_database_of_the_tutorial() -> Result<()> {
    let tutorial = replace_web_service("")?;
    let (_, database) = tutorial.split_once("services:\n").context("no services")?;
    let recipe = fs::read_to_string(format!("{EXAMPLES}/web/compose.yaml"))?;
    ensure!(recipe.ends_with(database), "the recipe does not end with:\n{database}");
    Ok(())
}

/// The warnings of a plan come from a node, so `recipes` checks those.
#[test]
fn each_project_translates_without_warnings_and_replicates_its_volumes() -> Result<()> {
    for (flags, name, volumes) in [
        ("-f web/compose.yaml", "shop", 1),
        ("-f web/compose.yaml --env-file staging/staging.env", "staging", 1),
        ("-f wordpress/compose.yaml", "blog", 2),
    ] {
        let stack = translate(&load_project(flags)?, &Laptop)
            .map_err(|refusals| anyhow!("{flags}: {refusals:#?}"))?;
        ensure!(stack.name == name, "{flags}: the stack is named {}", stack.name);
        let domains = stack.services.iter().flat_map(|service| &service.domains);
        ensure!(domains.eq([DOMAIN]), "{flags}: {stack:#?}");
        let replicated = stack.services.iter().flat_map(|service| &service.replication_notes);
        ensure!(replicated.count() == volumes, "{flags}: {stack:#?}");
    }
    Ok(())
}

/// Compose's JSON has the `x-shoal` of a service only if variables are left as they are.
fn load_project(flags: &str) -> Result<Value> {
    let mut project: Value = serde_json::from_str(&print_config(flags, &[])?)?;
    let literal = print_config(flags, &["--no-interpolate"])?.replace("${DOMAIN}", DOMAIN);
    let literal: Value = serde_json::from_str(&literal)?;
    for (key, service) in project["services"].as_object_mut().context("no services")? {
        if let Some(settings) = literal["services"][key.as_str()].get("x-shoal") {
            service["x-shoal"] = settings.clone();
        }
    }
    Ok(project)
}

fn print_config(flags: &str, options: &[&str]) -> Result<String> {
    let mut command = Command::new("sh");
    command.current_dir(EXAMPLES).env_clear().envs(run::inherited_environment());
    command.env("DOMAIN", DOMAIN).args(["-c", COMPOSE, "sh"]).args(flags.split(' '));
    let output = run::run(command.args(["config", "--format=json"]).args(options), b"", secs(60))?;
    ensure!(output.status.success() && output.stderr.is_empty(), "{flags}: {}", output.stderr);
    Ok(output.stdout)
}
