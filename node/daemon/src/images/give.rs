//! Giving images to members: from the shelf, which the own engine fills by a push when it is first asked.

use std::io::SeekFrom;
use std::sync::{Arc, LazyLock, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::join_all;
use gossip::{BlobCall, CallWriter};
use membership::id::NodeId;
use membership::time::Instant;
use membership::wire;
use node::images::Content;
use node::images::turns::{Serving, Turns};
use ring::digest::{Context, SHA256};
use tokio::io::{AsyncReadExt, AsyncSeekExt};
use tokio::sync::mpsc;
use tracing::{debug, info, warn};

use super::engine::Known;
use super::manifest::Manifest;
use super::registry::REPOSITORY;
use super::removal::Unneeded;
use super::words::{Head, Order, Stock, Wanted};
use super::{Images, LASTING};

/// Layers given at once: a crowd is served faster by those who have just received than by one host that divides its
/// link among all.
pub(super) const GIVEN_AT_ONCE: usize = 2;
/// How often a member that waits is told that there is something to wait for.
const SIGN_OF_LIFE: Duration = Duration::from_secs(2);
const FRAME_BYTES: usize = 128 * 1024;
/// The longest reason that is sent, in characters.
const MAX_REASON: usize = 300;
/// How often the shelf is looked through, and what came from members.
const TIDY_EVERY: Duration = Duration::from_secs(600);

impl Images {
    /// Answers members until the node ends.
    pub(super) async fn serve_members(self: Arc<Self>, mut calls: mpsc::Receiver<BlobCall>) {
        let mut tidy = tokio::time::interval(TIDY_EVERY);
        let mut unneeded = Unneeded::default();
        loop {
            tokio::select! {
                call = calls.recv() => {
                    let Some(call) = call else { return };
                    tokio::spawn(Arc::clone(&self).answer(call));
                }
                _ = tidy.tick() => {
                    self.shelf.tidy();
                    self.remove_unneeded(&mut unneeded).await;
                }
            }
        }
    }

    /// What this host has, for the member that asks.
    pub(crate) async fn stock(self: &Arc<Self>, wanted: &Wanted, asker: NodeId) -> Stock {
        if let Wanted::Image(image) = wanted
            && self.pulls.is_under_way(*image)
        {
            return Stock::Busy;
        }
        let known = match wanted {
            Wanted::Name(name) => self.engine.inspect(name).await,
            Wanted::Pulled(name) => self.engine.inspect_pulled(name).await,
            Wanted::Backup(image) => Ok(self.archive.find(*image)),
            Wanted::Part { image, part } if self.shelf.has(*part) => Ok(Some(Known::only(*image))),
            Wanted::Image(image) | Wanted::Part { image, .. } => self.find(*image).await,
        };
        let busy = match wanted {
            Wanted::Part { image, part } if self.takes_a_place(*part) => {
                !self.may_give((*image, *part), asker, false)
                    || self.places.available_permits() == 0
            }
            _ => false,
        };
        match known {
            Ok(Some(_)) if busy => Stock::Busy,
            Ok(Some(known)) => Stock::Has {
                image: known.content,
                built: known.built,
                os: known.os,
                architecture: known.architecture,
                variant: known.variant,
            },
            Ok(None) => Stock::Lacks,
            Err(error) => {
                debug!(%error, "a member asks for an image, and the engine does not say");
                Stock::Lacks
            }
        }
    }

    /// How often layers were given, and what time it is for that.
    fn turns(&self) -> (MutexGuard<'_, Turns>, Instant) {
        static START: LazyLock<std::time::Instant> = LazyLock::new(std::time::Instant::now);
        let ms = u64::try_from(START.elapsed().as_millis()).unwrap_or(u64::MAX);
        // Nothing panics while it is held.
        (self.turns.lock().unwrap_or_else(PoisonError::into_inner), Instant(ms))
    }

    /// Whether a member gets a layer from this host, or from those to which this host has given it. `now`: it begins.
    fn may_give(
        self: &Arc<Self>,
        (image, part): (Content, Content),
        to: NodeId,
        now: bool,
    ) -> bool {
        let turn = {
            let (mut turns, at) = self.turns();
            let turn = turns.of(part, to, at);
            if now && turn == Serving::Give {
                turns.begins(part, to, at);
            }
            turn
        };
        let few = match turn {
            Serving::Give => return true,
            Serving::SendAway => return false,
            Serving::SendAwayAndAsk(few) => few,
        };
        let images = Arc::clone(self);
        tokio::spawn(async move {
            let wanted = Wanted::Part { image, part };
            let answers = join_all(few.iter().map(|member| images.ask(*member, &wanted))).await;
            let have = few.iter().copied().zip(answers);
            let have =
                have.filter(|(_, said)| said.as_ref().is_some_and(|said| *said != Stock::Lacks));
            let have = have.map(|(member, _)| member).collect();
            images.turns().0.have_it(part, &few, &have);
        });
        false
    }

    /// Whether giving it keeps others waiting.
    fn takes_a_place(&self, part: Content) -> bool {
        self.shelf.size(part).is_none_or(|size| size > FRAME_BYTES as u64)
    }

    async fn answer(self: Arc<Self>, call: BlobCall) {
        let mut writer = call.answer;
        // Fails only when the asker has gone away.
        let _ = match wire::decode(&call.request) {
            Ok(Order::Image { image }) => self.give_image(&mut writer, image).await,
            Ok(Order::Part { image, part, from }) => {
                self.give_part(&mut writer, call.from, (image, part), from).await
            }
            Err(error) => {
                debug!(from = %call.from, %error, "an order that cannot be read");
                None
            }
        };
    }

    async fn give_image(self: &Arc<Self>, writer: &mut CallWriter, image: Content) -> Option<()> {
        match self.made_ready(writer, image).await? {
            Ok(root) => {
                if !root.stands_for(image) {
                    say(writer, &Head::Vouched).await?;
                }
                self.give(writer, &root.bytes).await
            }
            Err(why) => say(writer, &Head::Lacks(why)).await,
        }
    }

    async fn give(&self, writer: &mut CallWriter, bytes: &[u8]) -> Option<()> {
        say(writer, &Head::Bytes(bytes.len() as u64)).await?;
        for frame in bytes.chunks(FRAME_BYTES) {
            self.rate.pass(frame.len()).await;
            writer.send(frame).await.ok()?;
        }
        Some(())
    }

    async fn give_part(
        self: &Arc<Self>,
        writer: &mut CallWriter,
        to: NodeId,
        (image, part): (Content, Content),
        from: u64,
    ) -> Option<()> {
        let place = self.takes_a_place(part).then(|| self.places.try_acquire());
        if matches!(place, Some(Err(_))) {
            return say(writer, &Head::Busy).await;
        }
        // Whoever goes on in the middle of a layer is not sent away.
        let has_turn = place.is_some() && from == 0;
        if has_turn && !self.may_give((image, part), to, true) {
            return say(writer, &Head::Busy).await;
        }
        let given = self.give_from_shelf(writer, (image, part), from).await;
        debug!(layer = %part, %to, from, whole = given == Some(true), "gave a layer");
        if has_turn {
            let (mut turns, at) = self.turns();
            turns.ends(part, to, given == Some(true), at);
        }
        given.map(|_| ())
    }

    /// Whether it was given to its end.
    async fn give_from_shelf(
        self: &Arc<Self>,
        writer: &mut CallWriter,
        (image, part): (Content, Content),
        from: u64,
    ) -> Option<bool> {
        if !self.shelf.has(part)
            && self.shelf.manifest(part).is_none()
            && let Err(why) = self.made_ready(writer, image).await?
        {
            return say(writer, &Head::Lacks(why)).await.map(|()| false);
        }
        if let Some(manifest) = self.shelf.manifest(part) {
            return self.give(writer, &manifest.bytes).await.map(|()| true);
        }
        let Some((mut file, size)) = self.shelf.read(part).await else {
            return say(writer, &Head::Lacks(String::new())).await.map(|()| false);
        };
        let mut left = size.checked_sub(from)?;
        file.seek(SeekFrom::Start(from)).await.ok()?;
        say(writer, &Head::Bytes(left)).await?;
        let mut frame = vec![0; FRAME_BYTES];
        let mut hash = Context::new(&SHA256);
        while left > 0 {
            let read = file.read(&mut frame).await.ok().filter(|read| *read > 0)?;
            self.rate.pass(read).await;
            hash.update(&frame[..read]);
            writer.send(&frame[..read]).await.ok()?;
            left = left.saturating_sub(read as u64);
        }
        if from == 0 && hash.finish().as_ref() != part.0 {
            warn!(layer = %part, "a file on this host's disk was spoilt: the engine makes it anew");
            self.shelf.remove(part);
            return Some(false);
        }
        Some(true)
    }

    /// Sees that an image is on the shelf, and tells who waits for it that it is coming. `None`: nobody waits any more.
    async fn made_ready(
        self: &Arc<Self>,
        writer: &mut CallWriter,
        image: Content,
    ) -> Option<Result<Arc<Manifest>, String>> {
        let images = Arc::clone(self);
        // Others may wait for the same push when this asker has gone.
        let mut pushing = tokio::spawn(async move { images.put_on_shelf(image).await });
        loop {
            tokio::select! {
                pushed = &mut pushing => {
                    return Some(pushed.unwrap_or_else(|error| Err(error.to_string())));
                }
                () = tokio::time::sleep(SIGN_OF_LIFE) => say(writer, &Head::Wait).await?,
            }
        }
    }

    pub(super) async fn put_on_shelf(
        self: &Arc<Self>,
        image: Content,
    ) -> Result<Arc<Manifest>, String> {
        // One at a time: compressing takes all cores. Whoever waits finds it done.
        let _turn = self.pushing.lock().await;
        if let Some(root) = self.shelf.whole(image) {
            return Ok(root);
        }
        if let Some(root) = self.restore(image).await {
            return Ok(root);
        }
        let Some(known) = self.engine.find(image).await? else { return Err(String::new()) };
        let serving = self.serve().await?;
        let repository = format!("127.0.0.1:{}/{REPOSITORY}", serving.port);
        let (tag, auth) = (image.hex(), self.loopback.auth());
        // An image that was pulled by digest has no tag, and would keep the one for the push for ever.
        if known.names.iter().all(|name| name.starts_with(&repository)) {
            self.engine.tag(known.content, &format!("{LASTING}/image"), &tag).await?;
        }
        self.engine.tag(known.content, &repository, &tag).await?;
        let pushed = self.engine.push(&repository, &tag, auth.as_ref()).await;
        let untagged = self.engine.untag(&format!("{repository}:{tag}")).await;
        self.desk.clear_uploads();
        pushed?;
        if let Err(error) = untagged {
            debug!(%error, "a name that was only needed for a push stays");
        }
        info!(%image, "an image is ready for other hosts");
        self.shelf.whole(image).ok_or_else(|| "its engine did not hand all of it over".to_owned())
    }
}

async fn say(writer: &mut CallWriter, head: &Head) -> Option<()> {
    let head = match head {
        Head::Lacks(why) => &Head::Lacks(why.chars().take(MAX_REASON).collect()),
        other => other,
    };
    writer.send(&wire::encode(head).ok()?).await.ok()
}
