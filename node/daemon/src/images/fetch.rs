//! Getting an image from members: asked for in the order that the core gives, pulled by the engine from the registry on
//! loopback, which asks for each layer while the engine reads it.
//!
//! Which layers are missing, and whether they are what their digests say, the engine finds out itself. A giver that dies
//! or is cut off in the middle of a layer is followed by another at that very byte.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::{Stream, StreamExt};
use gossip::CallReader;
use membership::id::NodeId;
use membership::wire;
use node::images::search::{Next, Said, Search};
use node::images::{Content, Giver};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tracing::{debug, info};

use super::manifest::{MAX_MANIFEST_BYTES, Manifest};
use super::registry::REPOSITORY;
use super::trip::Trip;
use super::words::{Head, Order, Stock, Wanted};
use super::{Images, LASTING, lasting_name};

/// How long a member may take to say whether it has something.
const ANSWER_TIME: Duration = Duration::from_secs(2);
/// How long a giver may be silent before another is asked.
const SILENCE: Duration = Duration::from_secs(10);
/// Frames that wait for the engine.
const FRAMES: usize = 16;
/// How often a fetch is begun anew after members gave something wrong.
const ATTEMPTS: usize = 3;
/// How long a second service waits for the same image, before it looks again.
const LOOK_AGAIN: Duration = Duration::from_millis(200);

/// Why no member gave an image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum NotFetched {
    /// None has it.
    Nobody,
    /// In words for the task's message.
    Failed(String),
}

/// A member that gives.
struct Opened {
    giver: Giver,
    size: u64,
    /// The giver says that this stands for what was asked for, whatever its digest is.
    vouched: bool,
    reader: CallReader,
}

impl Opened {
    /// The next bytes; `None` when they have ended, or come no more.
    async fn next(&mut self) -> Option<Bytes> {
        timeout(SILENCE, self.reader.next()).await.ok()??.ok()
    }

    /// All of something small.
    async fn all(mut self, limit: usize) -> Option<Bytes> {
        let mut all = Vec::new();
        while let Some(bytes) = self.next().await {
            all.extend_from_slice(&bytes);
            if all.len() > limit {
                return None;
            }
        }
        (all.len() as u64 == self.size).then(|| all.into())
    }
}

impl Images {
    /// Has the engine pull an image that a member has. Gives what the engine knows it by.
    ///
    /// # Errors
    /// [`NotFetched`]; the engine has given back all room that it took.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        image: Content,
        name: &str,
    ) -> Result<String, NotFetched> {
        let mut wrong = BTreeSet::new();
        let mut backup = self.restore(image).await;
        for _ in 0..ATTEMPTS {
            let root = match backup.take() {
                Some(root) => Ok((root, "this host's backup".to_owned())),
                None => self.root(image, &mut wrong).await,
            };
            let root = match root {
                // A giver whose copy was spoilt notices that when it has given it, and makes another.
                Err(NotFetched::Nobody) if !wrong.is_empty() => {
                    wrong.clear();
                    self.root(image, &mut wrong).await?
                }
                found => found?,
            };
            let trip = Trip::new(image, name, &root.0, &root.1);
            trip.distrust(wrong.iter().copied());
            let pulled = {
                let _expected = loop {
                    match self.desk.expect(&trip) {
                        Some(expected) => break expected,
                        None => sleep(LOOK_AGAIN).await,
                    }
                };
                self.pull(&trip, name).await
            };
            let distrusted = trip.wrong();
            match pulled {
                Ok(known_by) => {
                    info!(%image, name, "an image came from {}", trip.progress());
                    return Ok(known_by);
                }
                // Others may give the right bytes.
                Err(_) if distrusted.len() > wrong.len() => wrong = distrusted,
                Err(why) => return Err(NotFetched::Failed(why)),
            }
        }
        Err(NotFetched::Failed("members gave other bytes than they were asked for".to_owned()))
    }

    /// The manifest that stands for the image, and who has it.
    pub(super) async fn root(
        &self,
        image: Content,
        wrong: &mut BTreeSet<NodeId>,
    ) -> Result<(Arc<Manifest>, String), NotFetched> {
        loop {
            let opened = self.open(&Order::Image { image }, wrong).await?;
            let (giver, vouched) = (opened.giver.clone(), opened.vouched);
            let bytes = opened.all(MAX_MANIFEST_BYTES).await;
            let manifest = bytes.and_then(|bytes| Manifest::read(bytes).ok());
            match manifest.filter(|manifest| vouched || manifest.stands_for(image)) {
                Some(manifest) => {
                    let manifest = Arc::new(manifest);
                    self.shelf.keep(Arc::clone(&manifest), Some(image));
                    return Ok((manifest, giver.name));
                }
                None => {
                    debug!(%image, giver = %giver.name, "gave no manifest of the image");
                    wrong.insert(giver.id);
                }
            }
        }
    }

    async fn pull(self: &Arc<Self>, trip: &Arc<Trip>, name: &str) -> Result<String, String> {
        let serving = self.serve().await?;
        let repository = format!("127.0.0.1:{}/{REPOSITORY}", serving.port);
        let (tag, auth) = (trip.image.hex(), self.loopback.auth());
        tokio::select! {
            pulled = self.engine.pull(&repository, &tag, auth.as_ref()) => pulled?,
            why = trip.hopeless() => return Err(why),
        }
        let passing = format!("{repository}:{tag}");
        let known = self.engine.inspect(&passing).await?;
        let known = known.ok_or("the engine has pulled it, and does not have it")?;
        // The giver's engine did not say which platform it had.
        let is_vouched =
            self.shelf.root(trip.image).is_some_and(|root| !root.stands_for(trip.image));
        if is_vouched && self.engine.is_foreign(&known.os, &known.architecture).await {
            self.shelf.forget(trip.image);
            self.engine.remove(&passing).await?;
            return Err(format!("a member sent the image for {}/{}", known.os, known.architecture));
        }
        // By this one it is found again after any restart, whatever the engine calls it.
        let lasting = format!("{LASTING}/{}", lasting_name(name));
        self.engine.tag(known.content, &lasting, &tag).await?;
        self.engine.untag(&passing).await?;
        // Engines with containerd's store know it by its manifest, the others by its configuration.
        if let Some(root) = self.shelf.root(trip.image).filter(|root| root.content == known.content)
        {
            tokio::spawn(Arc::clone(self).keep_the_rest(Arc::clone(trip), root));
        }
        Ok(known.content.to_string())
    }

    /// An engine with containerd's store pulls no layer that it has unpacked already, and then cannot push it either. So that
    /// this host can give the image on, those layers are taken from members as well.
    pub(super) async fn keep_the_rest(self: Arc<Self>, trip: Arc<Trip>, root: Arc<Manifest>) {
        let mut manifests = vec![root];
        while let Some(manifest) = manifests.pop() {
            for part in &manifest.parts {
                if part.is_manifest {
                    let inner = match self.shelf.manifest(part.content) {
                        Some(known) => Some(known),
                        None => self.inner_manifest(&trip, part.content).await,
                    };
                    manifests.extend(inner);
                } else if !self.shelf.has(part.content) {
                    let mut layer = pin!(self.carry(Arc::clone(&trip), part.content, part.size, 0));
                    while layer.next().await.is_some_and(|bytes| bytes.is_ok()) {}
                }
            }
        }
    }

    /// A manifest that the image's own manifest names.
    pub(super) async fn inner_manifest(&self, trip: &Trip, part: Content) -> Option<Arc<Manifest>> {
        let order = Order::Part { image: trip.image, part, from: 0 };
        let opened = self.open(&order, &trip.wrong()).await.ok()?;
        let giver = opened.giver.id;
        let bytes = opened.all(MAX_MANIFEST_BYTES).await;
        let manifest = bytes.and_then(|bytes| Manifest::read(bytes).ok());
        let Some(manifest) = manifest.filter(|manifest| manifest.content == part) else {
            trip.distrust([giver]);
            return None;
        };
        trip.learn(&manifest);
        let manifest = Arc::new(manifest);
        self.shelf.keep(Arc::clone(&manifest), None);
        Some(manifest)
    }

    /// A layer from byte `from` on, as members give it.
    pub(super) fn carry(
        self: &Arc<Self>,
        trip: Arc<Trip>,
        part: Content,
        size: u64,
        from: u64,
    ) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let (out, reader) = mpsc::channel(FRAMES);
        let images = Arc::clone(self);
        tokio::spawn(async move {
            if let Err(why) = images.bring(&trip, part, size, from, &out).await {
                // Before the engine hears of it, for the engine would try for a minute.
                trip.give_up(why.clone());
                let _ = out.send(Err(io::Error::other(why))).await;
            }
        });
        futures_util::stream::unfold(reader, |mut reader| async move {
            let next = reader.recv().await?;
            Some((next, reader))
        })
    }

    async fn bring(
        &self,
        trip: &Trip,
        part: Content,
        size: u64,
        from: u64,
        out: &mpsc::Sender<io::Result<Bytes>>,
    ) -> Result<(), String> {
        // Whoever has received it gives it on; without room here it only passes through.
        let mut kept = if from == 0 { self.shelf.begin().await.ok() } else { None };
        let (mut at, mut givers) = (from, BTreeSet::new());
        while at < size {
            let order = Order::Part { image: trip.image, part, from: at };
            let wrong = trip.wrong();
            let opened = tokio::select! {
                opened = self.open(&order, &wrong) => opened,
                () = out.closed() => return Ok(()),
            };
            let mut opened = opened.map_err(|why| match why {
                NotFetched::Nobody => "the hosts that had it are gone".to_owned(),
                NotFetched::Failed(why) => why,
            })?;
            let before = at;
            while let Some(bytes) = opened.next().await {
                at += bytes.len() as u64;
                if at > size {
                    break;
                }
                trip.has_come(bytes.len(), &opened.giver);
                if let Some(arriving) = &mut kept
                    && let Err(error) = arriving.write(&bytes).await
                {
                    debug!(%error, "a layer is not kept for others");
                    kept = None;
                }
                if out.send(Ok(bytes)).await.is_err() {
                    return Ok(());
                }
            }
            if at == before || at > size {
                trip.distrust([opened.giver.id]);
            }
            givers.insert(opened.giver.id);
        }
        if let Some(kept) = kept
            && let Err(error) = kept.finish(part).await
            && error.kind() == io::ErrorKind::InvalidData
        {
            trip.distrust(givers);
            return Err(error.to_string());
        }
        Ok(())
    }

    /// Finds a member that gives something now.
    async fn open(&self, order: &Order, wrong: &BTreeSet<NodeId>) -> Result<Opened, NotFetched> {
        let wanted = order.wanted();
        let (Wanted::Image(content) | Wanted::Part { part: content, .. }) = wanted else {
            return Err(NotFetched::Nobody);
        };
        let mut search = Search::new(self.me, content);
        let mut reasons = BTreeMap::new();
        for giver in wrong {
            search.on_answer(*giver, Said::Wrong);
        }
        loop {
            let givers = (self.cluster.givers)().await;
            let ids: Vec<NodeId> = givers.iter().map(|giver| giver.id).collect();
            let some = match search.next(&ids) {
                Next::Ask(some) => some,
                Next::Wait(span) => {
                    sleep(Duration::from_millis(span.0)).await;
                    continue;
                }
                Next::Nobody if reasons.is_empty() => return Err(NotFetched::Nobody),
                Next::Nobody => {
                    let reasons: Vec<String> = reasons.into_values().collect();
                    return Err(NotFetched::Failed(reasons.join("; ")));
                }
            };
            let answers =
                join_all(some.iter().map(|member| self.ask_for_use(*member, &wanted))).await;
            for (member, answer) in some.into_iter().zip(answers) {
                let Some(giver) = givers.iter().find(|giver| giver.id == member) else { continue };
                let nothing = String::new;
                let (said, why) = match answer {
                    Some(Stock::Has { .. }) => match self.order(giver, order).await {
                        Ok(opened) => return Ok(opened),
                        Err(refused) => refused,
                    },
                    Some(Stock::Busy) => (Said::Busy, nothing()),
                    Some(Stock::Lacks) => (Said::Lacks, nothing()),
                    None => (Said::Silent, "does not answer".to_owned()),
                };
                reasons.remove(&member);
                if !why.is_empty() {
                    reasons.insert(member, format!("{}: {why}", giver.name));
                }
                search.on_answer(member, said);
            }
        }
    }

    /// As [`Images::ask`], for an image that is to run here. A registry's digest can name one image for each platform, and a member
    /// has only its own.
    pub(super) async fn ask_for_use(&self, member: NodeId, wanted: &Wanted) -> Option<Stock> {
        let stock = self.ask(member, wanted).await?;
        if let (
            Wanted::Image(asked) | Wanted::Part { image: asked, .. },
            Stock::Has { image, os, architecture, .. },
        ) = (wanted, &stock)
            && image != asked
            && self.engine.is_foreign(os, architecture).await
        {
            return Some(Stock::Lacks);
        }
        Some(stock)
    }

    /// Whether a member has something; `None` where it does not say.
    pub(super) async fn ask(&self, member: NodeId, wanted: &Wanted) -> Option<Stock> {
        let question = crate::daemon::about_an_image(wanted)?;
        let asking = async {
            let mut reader = self.gossip.call(member, &question).await.ok()?;
            match reader.next().await {
                Some(Ok(answer)) => wire::decode(&answer).ok(),
                Some(Err(_)) => None,
                // One of a version that does not know the question has nothing to give.
                None => Some(Stock::Lacks),
            }
        };
        timeout(ANSWER_TIME, asking).await.ok().flatten()
    }

    async fn order(&self, giver: &Giver, order: &Order) -> Result<Opened, (Said, String)> {
        let silent = |why: &str| (Said::Silent, why.to_owned());
        let request = wire::encode(order).map_err(|error| silent(&error.to_string()))?;
        let asked = self.gossip.call_for_blob(giver.id, &request).await;
        let mut reader = asked.map_err(|error| silent(&error.to_string()))?;
        let mut vouched = false;
        loop {
            let head = timeout(SILENCE, reader.next()).await.ok().flatten();
            let Some(Ok(head)) = head else { return Err(silent("does not answer any more")) };
            match wire::decode(&head) {
                Ok(Head::Wait) => {}
                Ok(Head::Vouched) => vouched = true,
                Ok(Head::Busy) => return Err((Said::Busy, String::new())),
                Ok(Head::Lacks(why)) => return Err((Said::Lacks, why)),
                Ok(Head::Bytes(size)) => {
                    return Ok(Opened { giver: giver.clone(), size, vouched, reader });
                }
                Err(error) => return Err((Said::Wrong, error.to_string())),
            }
        }
    }
}
