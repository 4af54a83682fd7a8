//! Decides which engine builds a project's images: a host's, or the one on this machine.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::json;
use shoal_wire::v1::{BaseImageRequest, BuildHost, BuilderChoice, BuilderRequest};

use super::images::look_up_each;
use super::local_engine::LocalEngine;
use super::member_engine::MemberEngine;
use super::release::stack_path;
use super::{Project, ProjectFlags, Target, registry};
use crate::client::{Client, url_encode};
use crate::exit::Failure;
use crate::json::{non_empty, text};
use crate::output::note;
use crate::previous;

/// The value of `--build-on` and `x-shoal.build_on` that stands for this machine.
const LOCAL: &str = "local";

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

pub(super) struct ChosenBuilder {
    pub(super) builder: Builder,
    /// The other hosts that have one of the tags that the build produces.
    pub(super) tagged: Vec<BuildHost>,
    /// The tags of the base images that the builder has fetched from other hosts, by their names.
    pub(super) copied_bases: BTreeMap<String, String>,
}

impl Builder {
    /// `images` are the tags that the build produces, and `bases` the images that it needs.
    pub(super) async fn choose(
        client: &Client,
        project: &Project<'_>,
        flags: &ProjectFlags,
        images: Vec<String>,
        bases: BTreeSet<String>,
    ) -> Result<ChosenBuilder, Failure> {
        let in_file = text(&project.model["x-shoal"]["build_on"]);
        let wanted = non_empty(flags.build_on.as_deref().unwrap_or(in_file));
        let request = BuilderRequest {
            host: wanted.filter(|name| *name != LOCAL).map(str::to_owned),
            is_local: wanted == Some(LOCAL),
            images,
        };
        let path = choice_path(&project.stack.name);
        let choice: BuilderChoice = client.post_as(&path, &request).await?;
        let tagged = choice.tagged;
        let Some(host) = choice.host else {
            let engine = LocalEngine::find(client).await?;
            note(format!("building on this machine for {}", engine.platform));
            let builder = Self::Local { engine, may_tag: choice.may_tag };
            return Ok(ChosenBuilder { builder, tagged, copied_bases: BTreeMap::new() });
        };
        if !host.is_me {
            note(format!("building on {}", host.name));
        }
        let copied_bases = copy_bases(client, &host, bases, wanted.is_some()).await?;
        if host.is_me {
            return Ok(ChosenBuilder { builder: Self::Node, tagged, copied_bases });
        }
        let engine = MemberEngine::connect(client, &host).await.map_err(|failure| {
            failure
                .with_state("Nothing was changed. Try again, or name another host with --build-on")
        })?;
        Ok(ChosenBuilder { builder: Self::Member(engine), tagged, copied_bases })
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

pub(super) fn choice_path(stack: &str) -> String {
    format!("{}/image-builder", stack_path(stack))
}

/// Brings the `bases` that only other hosts have to `host`, and returns their tags there.
async fn copy_bases(
    client: &Client,
    host: &BuildHost,
    bases: BTreeSet<String>,
    prefers_builder: bool,
) -> Result<BTreeMap<String, String>, Failure> {
    let path = format!("/shoal/v1/members/{}/base-images", url_encode(&host.id));
    let copy = async |name: &str| {
        // No private repository has a name without a slash. Compose reports a login that cannot be read.
        let has_login = name.contains('/') && matches!(registry::credentials(name), Ok(Some(_)));
        let request = BaseImageRequest { name: name.to_owned(), prefers_builder, has_login };
        client.post_and_wait(&path, &json!(request)).await
    };
    let mut copied = BTreeMap::new();
    for (name, response) in look_up_each(bases, copy).await {
        match response {
            Ok(tag) => copied.extend(tag.as_str().map(|tag| (name, tag.to_owned()))),
            Err(error) if previous::lacks_route(&error) => {}
            Err(error) => {
                crate::interrupt::check()?;
                return Err(Failure::failed(format!(
                    "cannot bring the base image {name} to {}: {error}. Nothing was changed. --build-on chooses another host",
                    host.name
                )));
            }
        }
    }
    Ok(copied)
}
