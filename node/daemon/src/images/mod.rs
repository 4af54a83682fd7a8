//! Images that were built on one host, on all that need them, without a registry.
//!
//! The engines do the work: the one that has an image pushes it, the one that needs it pulls it, each to and from a small
//! registry that shoal serves on its host's loopback while something travels ([`loopback`], [`registry`]). shoal carries
//! the layers between the hosts ([`give`], [`fetch`]) and keeps them on a [`shelf`], from which every host that has received
//! an image gives it on. Whom to ask, and when to give up, the core says ([`node::images`]).
//!
//! What the engine then has under `cluster.shoal/...` came from a member: by that name it is found again.

mod archive;
mod backup;
mod engine;
mod fetch;
mod give;
mod loopback;
mod manifest;
mod pull_once;
mod registry;
mod removal;
mod shelf;
mod trip;
mod words;

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use gossip::{BlobCall, GossipHandle};
use membership::id::NodeId;
use node::images::backup::ImageCatalog;
use node::images::meaning::{Meaning, agreed};
use node::images::turns::Turns;
use node::images::{Content, Giver};
use tokio::sync::{Mutex, Semaphore, mpsc};

pub(crate) use engine::{inspect, is_in_registry, was_pulled};
pub(crate) use fetch::NotFetched;
pub(crate) use pull_once::Obtained;
pub(crate) use words::{Stock, Wanted};

use self::archive::Archive;
use self::engine::{Engine, Known};
use self::loopback::{Loopback, Serving};
use self::pull_once::PullsUnderWay;
use self::registry::Desk;
use self::shelf::Shelf;
use crate::rate::Rate;
use crate::settings::Settings;

/// The registry host in the names of images that came from members. There is none of that name.
const LASTING: &str = "cluster.shoal";
/// Where the shelf is, in the data directory.
const FOLDER: &str = "images";
const BACKUP_FOLDER: &str = "image-backups";

type Asked<T> = Box<dyn Fn() -> BoxFuture<'static, T> + Send + Sync>;

/// What the core says.
pub(crate) struct Cluster {
    /// Who can be asked for images now.
    pub(crate) givers: Asked<Vec<Giver>>,
    /// What services run, or ran before their last change; `None` when the node ends.
    pub(crate) needed: Asked<Option<BTreeSet<Content>>>,
    /// `None` when the node ends, `Some(None)` before its initial sync.
    pub(crate) catalog: Asked<Option<Option<ImageCatalog>>>,
}

/// A member that has an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageHolder {
    pub node: NodeId,
    /// When the image was built, as the engine writes it.
    pub built: String,
    /// The digest that was asked for is the image's id there. On engines with the classic store, no registry uses that digest.
    pub is_image_id: bool,
}

impl ImageHolder {
    pub(crate) fn new(node: NodeId, known: Known, asked: Content) -> Self {
        Self { node, built: known.built, is_image_id: known.content == asked }
    }
}

/// What an image of another host is for the API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImageThere {
    pub meaning: Meaning,
    pub os: String,
    pub architecture: String,
    pub variant: String,
}

/// All that this node does about images of members.
pub struct Images {
    me: NodeId,
    gossip: GossipHandle,
    cluster: Cluster,
    engine: Engine,
    shelf: Arc<Shelf>,
    archive: Archive,
    loopback: Arc<Loopback>,
    desk: Desk,
    /// For layers that are given.
    places: Semaphore,
    turns: std::sync::Mutex<Turns>,
    pushing: Mutex<()>,
    rate: Rate,
    pulls: PullsUnderWay,
}

impl fmt::Debug for Images {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Images").field("shelf", &self.shelf).finish_non_exhaustive()
    }
}

impl Images {
    /// Begins to answer members, until the gossip ends.
    ///
    /// # Errors
    /// The shelf cannot be made in the data directory.
    pub(crate) fn start(
        settings: &Settings,
        gossip: GossipHandle,
        calls: mpsc::Receiver<BlobCall>,
        cluster: Cluster,
    ) -> io::Result<Arc<Self>> {
        let data = &settings.data_dir;
        let images = Arc::new(Self {
            me: gossip.node(),
            gossip,
            cluster,
            engine: Engine::new(settings.docker.clone()),
            shelf: Arc::new(Shelf::empty(data.join(FOLDER))?),
            archive: Archive::open(data.join(BACKUP_FOLDER)),
            loopback: Arc::new(Loopback::new()),
            desk: Desk::default(),
            places: Semaphore::new(give::GIVEN_AT_ONCE),
            turns: std::sync::Mutex::default(),
            pushing: Mutex::default(),
            rate: Rate::new(settings.image_rate),
            pulls: PullsUnderWay::default(),
        });
        tokio::spawn(Arc::clone(&images).serve_members(calls));
        tokio::spawn(Arc::clone(&images).keep_backups(settings.backup_images));
        Ok(images)
    }

    /// The registry for the engine, listening for as long as what is returned lives.
    async fn serve(self: &Arc<Self>) -> Result<Arc<Serving>, String> {
        let images = Arc::clone(self);
        let serving = self.loopback.serve(|| registry::routes(images)).await;
        serving.map_err(|error| format!("no port on 127.0.0.1 for the engine: {error}"))
    }

    /// Has the engine pull what the members have under a name, if they agree.
    ///
    /// # Errors
    /// As [`Images::fetch`]; in words, where they do not.
    pub(crate) async fn fetch_by_name(self: &Arc<Self>, name: &str) -> Result<String, NotFetched> {
        let there = self.there(name).await;
        let meanings: Vec<Meaning> = there.into_iter().map(|one| one.meaning).collect();
        match agreed(name, &meanings) {
            Ok(Some(content)) => self.fetch(content, name).await,
            Ok(None) => Err(NotFetched::Nobody),
            Err(why) => Err(NotFetched::Failed(why)),
        }
    }

    /// From whom an image comes and how far it is, while it is on its way to this host's engine.
    pub(crate) fn progress(&self, image: &str) -> Option<String> {
        self.desk.progress(image)
    }

    /// The image as a backup, or in this host's engine.
    async fn find(&self, image: Content) -> Result<Option<Known>, String> {
        match self.archive.find(image) {
            Some(known) => Ok(Some(known)),
            None => self.engine.find(image).await,
        }
    }

    /// The reachable hosts that have an image, this one included.
    pub(crate) async fn holders(&self, image: Content) -> Vec<(NodeId, Known)> {
        let (givers, wanted) = ((self.cluster.givers)().await, Wanted::Image(image));
        let asked = join_all(givers.iter().map(|giver| self.ask(giver.id, &wanted)));
        let (own, answers) = tokio::join!(self.find(image), asked);
        let others = givers.iter().zip(answers).filter_map(|(giver, answer)| {
            let Stock::Has { image, built, os, architecture, variant } = answer? else {
                return None;
            };
            Some((giver.id, Known { built, os, architecture, variant, ..Known::only(image) }))
        });
        own.ok().flatten().map(|known| (self.me, known)).into_iter().chain(others).collect()
    }

    pub(crate) async fn was_pulled_by_a_member(&self, name: &str) -> bool {
        let (givers, wanted) = ((self.cluster.givers)().await, Wanted::Pulled(name.to_owned()));
        let answers = join_all(givers.iter().map(|giver| self.ask(giver.id, &wanted))).await;
        answers.iter().any(|answer| matches!(answer, Some(Stock::Has { .. })))
    }

    /// What the members have under a name.
    pub(crate) async fn there(&self, name: &str) -> Vec<ImageThere> {
        let givers = (self.cluster.givers)().await;
        let wanted = Wanted::Name(name.to_owned());
        let answers = join_all(givers.iter().map(|giver| self.ask(giver.id, &wanted))).await;
        let known = givers.into_iter().zip(answers);
        known
            .filter_map(|(giver, answer)| match answer? {
                Stock::Has { image, built, os, architecture, variant } => Some(ImageThere {
                    meaning: Meaning { host: giver.name, content: image, built },
                    os,
                    architecture,
                    variant,
                }),
                Stock::Lacks | Stock::Busy => None,
            })
            .collect()
    }
}

/// The name under which an image that came from a member stays, for a service that calls it `name`.
pub(crate) fn lasting(name: &str, content: Content) -> String {
    format!("{LASTING}/{}:{}", lasting_name(name), content.hex())
}

/// The last part of an image's name, without registry, tag and digest.
fn lasting_name(name: &str) -> &str {
    let name = name.split('@').next().unwrap_or_default();
    let last = name.rsplit('/').next().unwrap_or_default();
    let last = last.split(':').next().unwrap_or_default();
    if last.is_empty() { "image" } else { last }
}

impl Known {
    /// Of which only the content matters.
    fn only(content: Content) -> Self {
        let nothing = String::new;
        Self {
            content,
            names: Vec::new(),
            built: nothing(),
            os: nothing(),
            architecture: nothing(),
            variant: nothing(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_came_from_a_member_is_called_as_the_service_calls_it() {
        let content = Content([0xab; 32]);
        let digits = "ab".repeat(32);
        for name in ["app", "app:dev", "r:5000/team/app", "r:5000/app:1@sha256:00"] {
            assert_eq!(lasting(name, content), format!("cluster.shoal/app:{digits}"), "{name}");
        }
    }
}
