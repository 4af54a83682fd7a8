//! Finds the stack that a command means, and its services by the names that they have in the Compose file.
//!
//! Every command that takes its stack from the directory does so here, and so passes the guard against another project's stack.

use clap::Args;
use shoal_compose::{CONTAINER_NAME_LABEL, service_name};

use super::compose::{self, Compose};
use super::{ProjectFlags, Target, origin};
use crate::client::Client;
use crate::client::docker::Service;
use crate::exit::{Failure, Outcome};
use crate::output::note;

#[derive(Args, Clone, Debug, Default)]
pub(crate) struct StackFlag {
    /// Name of the stack [default: that of the Compose project in this directory]
    #[arg(long, short = 'p', value_name = "NAME")]
    pub(crate) project_name: Option<String>,
    #[arg(skip)]
    is_read_only: bool,
}

impl StackFlag {
    /// For a command that changes nothing and enters no container. Another project's stack then causes only a warning, so that
    /// a colleague's copy of the project can show its tasks and logs.
    pub(crate) fn read_only(&self) -> Self {
        Self { is_read_only: true, ..self.clone() }
    }

    /// Refuses the stack of another project.
    async fn guard(&self, target: &Target, compose: &Compose<'_>, stack: &str) -> Outcome {
        let other = origin::describe_other_origin(&target.client, compose, stack).await;
        if self.is_read_only {
            // A viewer may be denied the record.
            other.into_iter().flatten().for_each(|text| note(format!("warning: {text}")));
            return Ok(());
        }
        match other? {
            Some(text) => Err(Failure::failed(format!(
                "{text}. If it is the same, confirm that with `-p {stack}`, or with a service's full name. Nothing was changed"
            ))),
            None => Ok(()),
        }
    }

    /// Returns `None` outside a project's directory.
    pub(crate) async fn find(&self, target: &Target) -> Result<Option<String>, Failure> {
        if self.project_name.is_some() || !compose::is_in_project() {
            return Ok(self.project_name.clone());
        }
        let flags = ProjectFlags::default();
        let (compose, stack) = read_project(target, &flags).map_err(|failure| {
            Failure::usage(format!(
                "{failure}\nTo proceed without the file, name the stack with -p"
            ))
        })?;
        self.guard(target, &compose, &stack).await?;
        Ok(Some(stack))
    }

    /// The stack is never guessed from the cluster, because `--yes` would then change whichever one exists.
    pub(crate) async fn resolve(&self, target: &Target) -> Result<String, Failure> {
        if let Some(name) = &self.project_name {
            return Ok(name.clone());
        }
        let flags = ProjectFlags::default();
        let failure = match read_project(target, &flags) {
            Ok((compose, stack)) => {
                return self.guard(target, &compose, &stack).await.map(|()| stack);
            }
            Err(failure) => failure,
        };
        let stacks: Vec<String> = target.client.get_as("/shoal/v1/released-stacks").await?;
        let stacks = if stacks.is_empty() { "none".to_owned() } else { stacks.join(", ") };
        Err(Failure::usage(format!(
            "name the stack with -p. Stacks with releases: {stacks}\nThis directory does not name one: {failure}"
        )))
    }

    /// Expands a short name, which may be followed by `.SLOT` or `.HOST`. Any other reference, such as an id, is returned as it is.
    /// A service's full name has precedence, unless the stack is named.
    pub(crate) async fn find_service(
        &self,
        target: &Target,
        name: &str,
    ) -> Result<String, Failure> {
        let (client, (key, _)) = (&target.client, split_suffix(name));
        if self.project_name.is_none() && exists(client, key).await? {
            return Ok(name.to_owned());
        }
        let services = client.services().await?;
        let names = Vec::from_iter(services.iter().map(Service::name));
        // Compose is needed only if some stack has such a service.
        let similar = find_similar(name, &names);
        let mut named = Vec::from_iter(services.iter().map(Service::fields));
        named.retain(|spec| {
            spec.label(CONTAINER_NAME_LABEL) == Some(name) && !spec.name.contains('.')
        });
        if similar.is_empty() && self.project_name.is_none() && named.is_empty() {
            return Ok(name.to_owned());
        }
        let stack = self.find(target).await?;
        if let Some(found) = stack.as_ref().and_then(|stack| expand(stack, name, &names)) {
            return Ok(found);
        }
        named.retain(|spec| stack.is_none() || spec.stack() == stack.as_deref());
        if let [spec] = &named[..] {
            return Ok(spec.name.clone());
        }
        let scope = stack.map(|stack| format!(" in stack {stack}")).unwrap_or_default();
        let hint = if similar.is_empty() {
            String::new()
        } else {
            format!(". Did you mean {}?", similar.join(" or "))
        };
        Err(Failure::failed(format!("service {key} not found{scope}{hint}")))
    }

    /// Replaces the short names among the arguments of a command that has no `-p`. Anything else stays as it is, for the command
    /// to look up and to report.
    pub(crate) async fn expand_short_names(
        &self,
        target: &Target,
        arguments: Vec<&mut String>,
    ) -> Outcome {
        if arguments.is_empty() || !compose::is_in_project() {
            return Ok(());
        }
        let services = target.client.services().await?;
        let names = Vec::from_iter(services.iter().map(Service::name));
        let is_short = |name: &&mut String| {
            !names.contains(&split_suffix(name).0) && !find_similar(name, &names).is_empty()
        };
        let short = Vec::from_iter(arguments.into_iter().filter(is_short));
        if short.is_empty() {
            return Ok(());
        }
        let flags = ProjectFlags::default();
        let (compose, stack) = match read_project(target, &flags) {
            Ok(project) => project,
            Err(failure) => {
                note(format!("warning: short names need the project's name: {failure}"));
                return Ok(());
            }
        };
        let mut expansions = Vec::new();
        for name in short {
            let Some(full) = expand(&stack, name, &names) else { continue };
            let has_id = |service: &&Service| service.id.starts_with(split_suffix(name).0);
            if let Some(other) = services.iter().find(has_id).map(Service::name) {
                return Err(Failure::failed(format!(
                    "{name} is short for {full}, and also begins the id of {other}: use the full name. Nothing was changed"
                )));
            }
            expansions.push((name, full));
        }
        if !expansions.is_empty() {
            self.guard(target, &compose, &stack).await?;
        }
        expansions.into_iter().for_each(|(name, full)| *name = full);
        Ok(())
    }
}

fn read_project<'a>(
    target: &'a Target,
    flags: &'a ProjectFlags,
) -> Result<(Compose<'a>, String), Failure> {
    let compose = Compose::find(target, flags, None)?;
    let name = compose.read_name()?;
    Ok((compose, name))
}

/// The services for which `name` would be short in their stack.
fn find_similar<'s>(name: &str, services: &[&'s str]) -> Vec<&'s str> {
    let ends = name.match_indices('.').map(|(at, _)| at).chain([name.len()]);
    let suffixes = Vec::from_iter(ends.map(|end| service_name("", &name[..end])));
    let is_similar = |known: &&str| suffixes.iter().any(|suffix| known.ends_with(suffix));
    services.iter().copied().filter(is_similar).collect()
}

fn split_suffix(name: &str) -> (&str, &str) {
    name.split_at(name.find('.').unwrap_or(name.len()))
}

async fn exists(client: &Client, name: &str) -> Result<bool, Failure> {
    match client.service(name).await {
        Ok(service) => Ok(service.name() == name),
        // An ambiguous prefix of ids is refused too.
        Err(error) if error.is_client_error() => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// A key of a Compose file may have dots itself.
fn expand(stack: &str, name: &str, services: &[&str]) -> Option<String> {
    let splits = name.match_indices('.').map(|(at, _)| name.split_at(at));
    let candidates = [(name, "")].into_iter().chain(splits.rev());
    let mut candidates = candidates.map(|(key, suffix)| (service_name(stack, key), suffix));
    let short = candidates.find(|(service, _)| services.contains(&service.as_str()));
    let is_full =
        name.starts_with(&service_name(stack, "")) && services.contains(&split_suffix(name).0);
    short.map(|(service, suffix)| service + suffix).or(is_full.then(|| name.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_name_stays_within_its_stack() {
        let services = ["shop_db", "shop_api-v2", "blog_web", "web"];
        for (name, expanded) in [
            ("db", Some("shop_db")),
            ("db.2", Some("shop_db.2")),
            ("db.h1.example", Some("shop_db.h1.example")),
            ("api.v2", Some("shop_api-v2")),
            ("api.v2.1", Some("shop_api-v2.1")),
            ("shop_db.1", Some("shop_db.1")),
            ("web", None),
            ("blog_web", None),
        ] {
            assert_eq!(expand("shop", name, &services).as_deref(), expanded, "{name}");
        }
    }
}
