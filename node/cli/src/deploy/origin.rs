//! Keeps a project from taking over another project's stack, just because their directories have the same name.

use std::path::Path;

use super::compose::Compose;
use super::{Project, git, record};
use crate::client::Client;
use crate::escape;
use crate::exit::{Failure, Outcome};
use crate::output::note;

const MAX_ORIGINS: usize = 16;

pub(super) struct Origins {
    stack: String,
    /// The places of earlier deploys, oldest first.
    known: Vec<String>,
    /// The names of this project: its git repository if it has one, and then its directory.
    own: Vec<String>,
}

impl Origins {
    pub(super) async fn read(client: &Client, project: &Project<'_>) -> Result<Self, Failure> {
        let name = &project.stack.name;
        let mut known = record::read(client, name).await?.origins;
        if project.cluster.services.is_empty() {
            known.clear();
        }
        Ok(Self { stack: name.clone(), known, own: name_project(&project.compose).await })
    }

    pub(super) fn check(&self, project: &Project<'_>) -> Outcome {
        let (name, cluster) = (&project.stack.name, &project.cluster);
        let evidence = match self.known.first() {
            Some(_) if self.own.iter().any(|own| self.known.contains(own)) => return Ok(()),
            Some(first) => format!("was deployed from {}", escape::line(first)),
            // Without a record, the only sign of another project is that each has services that the other lacks.
            None if cluster.orphans.is_empty()
                || project
                    .stack
                    .services
                    .iter()
                    .all(|service| cluster.services.contains_key(&service.name)) =>
            {
                return Ok(());
            }
            None => format!("has other services ({})", cluster.orphans.join(", ")),
        };
        if !project.compose.has_default_name(name) {
            return Ok(());
        }
        Err(Failure::failed(format!(
            "stack {name} {evidence}, and this project has that name only because of its directory. If it is another project, give it a `name` in its file. If it is the same, confirm that once with `-p {name}`. Nothing was changed"
        )))
    }

    /// A failure only weakens the check of later deploys, so it does not stop this one.
    pub(super) async fn save(mut self, client: &Client) {
        if self.own.first().is_none_or(|own| self.known.contains(own)) {
            return;
        }
        self.known.retain(|known| !self.own.contains(known));
        self.known.extend(self.own);
        let latest = &self.known[self.known.len().saturating_sub(MAX_ORIGINS)..];
        let stored = record::update(client, &self.stack, |record| record.origins = latest.to_vec());
        if let Err(error) = stored.await {
            note(format!("warning: cannot record where the stack was deployed from: {error}"));
        }
    }
}

async fn name_project(compose: &Compose<'_>) -> Vec<String> {
    let (machine, directory) = (&machine_name(), &compose.directory);
    let remote = git::find_remote(directory).await;
    let mut names =
        Vec::from_iter(remote.map(|(url, prefix)| name_repository(&url, &prefix, machine)));
    if compose.checkout_root().is_none() {
        // Without a remote, the same history under the same path is the same project on any machine.
        if names.is_empty()
            && let Some(root) = git::find_root_commit(directory).await
        {
            names.push(format!(
                "{} of the repository that begins with {root:.12}",
                directory.display()
            ));
        }
        names.push(format!("{machine}:{}", directory.display()));
    }
    names
}

/// Says where a stack was deployed from, if that is not this project, and only the directories' names are equal.
pub(super) async fn describe_other_origin(
    client: &Client,
    compose: &Compose<'_>,
    stack: &str,
) -> Result<Option<String>, Failure> {
    let (known, own) = (record::read(client, stack).await?.origins, name_project(compose).await);
    let Some(first) = known.first() else { return Ok(None) };
    let is_other = !own.iter().any(|own| known.contains(own)) && compose.has_default_name(stack);
    Ok(is_other.then(|| {
        format!(
            "stack {stack} was deployed from {}, and this project has that name only because of its directory",
            escape::line(first)
        )
    }))
}

fn machine_name() -> String {
    nix::unistd::gethostname().unwrap_or_default().to_string_lossy().trim().to_owned()
}

/// `USER@MACHINE`. A node does not know who uses its socket.
pub(super) fn describe_user() -> String {
    let mut names = ["SUDO_USER", "USER"].into_iter().filter_map(|name| std::env::var(name).ok());
    names.next().map_or_else(machine_name, |user| format!("{user}@{}", machine_name()))
}

/// Says where a release comes from: the directory or the repository, and the commit if there is one.
pub(super) async fn describe(project: &Project<'_>) -> String {
    let directory = &project.compose.directory;
    let place = match git::find_remote(directory).await {
        Some((url, prefix)) if project.checkout.is_some() => {
            name_repository(&url, &prefix, &machine_name())
        }
        _ => format!("{}:{}", describe_user(), directory.display()),
    };
    git::describe_commit(directory)
        .await
        .map_or(place.clone(), |commit| format!("{place} at {commit}"))
}

/// Names the directory `prefix` of a repository. The name is the same for ssh and https, and has no credentials.
fn name_repository(url: &str, prefix: &str, machine: &str) -> String {
    let (host, path) = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/').unwrap_or((rest, "")),
        None if Path::new(url).is_absolute() => ("", url),
        None => url.split_once(':').unwrap_or(("", url)),
    };
    let host = host.rsplit('@').next().and_then(|host| host.split(':').next()).unwrap_or_default();
    let path =
        path.split('?').next().unwrap_or_default().trim_matches('/').trim_end_matches(".git");
    let place = if host.is_empty() { format!("{machine}:") } else { host.to_ascii_lowercase() };
    format!("{place}/{}/{prefix}", path.trim_end_matches('/')).trim_end_matches('/').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_has_one_name_without_credentials() {
        for url in [
            "git@git.example:team/blog.git",
            "ssh://git@git.example:2222/team/blog",
            "https://ann:hunter2@Git.example/team/blog.git/",
        ] {
            assert_eq!(name_repository(url, "docker/", "pc"), "git.example/team/blog/docker");
        }
        for url in ["/src/blog", "/src/blog/.git", "file:///src/blog"] {
            assert_eq!(name_repository(url, "", "pc"), "pc:/src/blog");
        }
    }
}
