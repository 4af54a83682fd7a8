//! Finds the stack that a command means, and its services by the names that they have in the Compose file.

use clap::Args;
use shoal_compose::service_name;

use super::compose::{self, Compose};
use super::{ProjectFlags, Target, history};
use crate::client::{Client, url_encode};
use crate::exit::Failure;
use crate::json::{self, items};

#[derive(Args, Clone, Debug)]
pub(crate) struct StackFlag {
    /// Name of the stack [default: that of the Compose project in this directory]
    #[arg(long, short = 'p', value_name = "NAME")]
    pub(crate) project_name: Option<String>,
}

impl StackFlag {
    /// Returns `None` outside a project's directory.
    pub(crate) fn find(&self, target: &Target) -> Result<Option<String>, Failure> {
        if self.project_name.is_some() || !compose::is_in_project() {
            return Ok(self.project_name.clone());
        }
        let name = read_project_name(target);
        name.map(Some).map_err(|failure| {
            Failure::usage(format!(
                "{failure}\nTo proceed without the file, name the stack with -p"
            ))
        })
    }

    /// The stack is never guessed from the cluster, because `--yes` would then change whichever one exists.
    pub(crate) async fn resolve(&self, target: &Target) -> Result<String, Failure> {
        if let Some(name) = &self.project_name {
            return Ok(name.clone());
        }
        let failure = match read_project_name(target) {
            Ok(name) => return Ok(name),
            Err(failure) => failure,
        };
        let stacks: Vec<String> = history::get(&target.client, "/shoal/v1/released-stacks").await?;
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
        let services = client.get("/services").await?;
        let names = Vec::from_iter(items(&services).map(json::service_name));
        // Compose is needed only if some stack has such a service.
        let similar =
            Vec::from_iter(names.iter().copied().filter(|known| {
                [name, key].iter().any(|key| known.ends_with(&service_name("", key)))
            }));
        if similar.is_empty() && self.project_name.is_none() {
            return Ok(name.to_owned());
        }
        let stack = self.find(target)?;
        if let Some(found) = stack.as_ref().and_then(|stack| expand(stack, name, &names)) {
            return Ok(found);
        }
        let scope = stack.map(|stack| format!(" in stack {stack}")).unwrap_or_default();
        let hint = if similar.is_empty() {
            String::new()
        } else {
            format!(". Did you mean {}?", similar.join(" or "))
        };
        Err(Failure::failed(format!("service {key} not found{scope}{hint}")))
    }
}

fn read_project_name(target: &Target) -> Result<String, Failure> {
    Compose::find(target, &ProjectFlags::default(), None)?.read_name()
}

fn split_suffix(name: &str) -> (&str, &str) {
    name.split_at(name.find('.').unwrap_or(name.len()))
}

async fn exists(client: &Client, name: &str) -> Result<bool, Failure> {
    match client.get(&format!("/services/{}", url_encode(name))).await {
        Ok(service) => Ok(json::service_name(&service) == name),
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
