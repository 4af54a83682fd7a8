//! Decides which engine builds a project's images: a host's, or the one on this machine.

use std::process::Command;

use shoal_wire::v1::{BuildHost, BuilderChoice, BuilderRequest};

use super::local_engine::LocalEngine;
use super::member_engine::MemberEngine;
use super::release::stack_path;
use super::{Project, ProjectFlags, Target};
use crate::client::{Client, ClientError, Refusal};
use crate::exit::Failure;
use crate::json::{non_empty, text};
use crate::output::note;

/// The value of `--build-on` and `x-shoal.build_on` that stands for this machine.
const LOCAL: &str = "local";
const ROUTE: &str = "/image-builder";

#[derive(Default)]
pub(super) enum Builder {
    /// The engine of the node that the client talks to.
    #[default]
    Node,
    Member(MemberEngine),
    /// The images are uploaded to the node.
    Local {
        engine: LocalEngine,
        may_tag: bool,
    },
}

impl Builder {
    /// `images` are the tags that the build produces. Also returns the other hosts that have one of them.
    pub(super) async fn choose(
        client: &Client,
        project: &Project<'_>,
        flags: &ProjectFlags,
        images: Vec<String>,
    ) -> Result<(Self, Vec<BuildHost>), Failure> {
        let in_file = text(&project.model["x-shoal"]["build_on"]);
        let wanted = non_empty(flags.build_on.as_deref().unwrap_or(in_file));
        let request = BuilderRequest {
            host: wanted.filter(|name| *name != LOCAL).map(str::to_owned),
            is_local: wanted == Some(LOCAL),
            images,
        };
        let path = format!("{}{ROUTE}", stack_path(&project.stack.name));
        let choice: BuilderChoice = match client.post_as(&path, &request).await {
            Ok(choice) => choice,
            Err(error) => return Ok((Self::without_choice(error, wanted.is_some())?, Vec::new())),
        };
        let Some(host) = choice.host else {
            let engine = LocalEngine::find(client).await?;
            note(format!("building on this machine for {}", engine.platform));
            return Ok((Self::Local { engine, may_tag: choice.may_tag }, choice.tagged));
        };
        if host.is_me {
            return Ok((Self::Node, choice.tagged));
        }
        note(format!("building on {}", host.name));
        let engine = MemberEngine::connect(client, &host).await.map_err(|failure| {
            failure
                .with_state("Nothing was changed. Try again, or name another host with --build-on")
        })?;
        Ok((Self::Member(engine), choice.tagged))
    }

    /// An older node lacks the route, and builds for admins on its own engine.
    fn without_choice(error: ClientError, is_named: bool) -> Result<Self, Failure> {
        let is_refused_as_unknown = matches!(
            &error,
            ClientError::Refused { reason: Refusal::Forbidden { needs_admin: true }, message }
                if message.contains(ROUTE)
        );
        if error.is_not_found() && !is_named {
            Ok(Self::Node)
        } else if error.is_not_found() || is_refused_as_unknown {
            Err(Failure::failed(
                "the node runs an older shoal, which builds only for admins and only on its own host. Upgrade it, or use existing images with --no-build. Nothing was changed",
            ))
        } else {
            Err(error.into())
        }
    }

    /// The client for the host that has the images once they are built and pinned.
    pub(super) fn host<'a>(&'a self, node: &'a Client) -> &'a Client {
        match self {
            Self::Member(engine) => &engine.client,
            Self::Node | Self::Local { .. } => node,
        }
    }

    /// Makes a Docker client talk to the engine.
    pub(super) fn configure(&self, command: &mut Command, target: &Target) {
        match self {
            Self::Node => target.configure(command),
            Self::Member(engine) => engine.configure(command),
            Self::Local { engine, .. } => engine.configure(command),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_older_node_builds_only_for_an_admin_who_names_no_engine() {
        let outcome = |reason: Refusal, message: &str, is_named: bool| {
            let error = ClientError::Refused { reason, message: message.to_owned() };
            match Builder::without_choice(error, is_named) {
                Ok(builder) => Ok(matches!(builder, Builder::Node)),
                Err(failure) => Err(failure.message),
            }
        };
        let forbidden = Refusal::Forbidden { needs_admin: true };
        let unknown = "POST /shoal/v1/stacks/shop/image-builder needs the role admin";
        assert_eq!(outcome(Refusal::NotFound, "page not found", false), Ok(true));
        assert!(outcome(Refusal::NotFound, "page not found", true).unwrap_err().contains("older"));
        assert!(outcome(forbidden, unknown, false).unwrap_err().contains("older"));
        let foreign = "'blog' is in no namespace, so it needs the role admin";
        assert_eq!(outcome(forbidden, foreign, false), Err(foreign.to_owned()));
    }
}
