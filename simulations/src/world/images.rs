//! Clusters without a registry. An image exists where it was built, and a host that lacks it fetches it from a peer
//! found by the product's own search ([`shoal_core::images::search`]).
//!
//! The host that receives a command builds the image that it names, unless some host already has it. No image is lost
//! permanently: after healing, images that no host has are rebuilt.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::Instant;
use shoal_core::images::ImageDigest;
use shoal_core::images::fanout::{UploadDecision, UploadTracker};
use shoal_core::images::search::{FetchFailure, ImageSearch, SearchStep};

use super::{Event, World};
use crate::kernel::time::Span;
use crate::models::engine::{Boot, EngineState, JobId};
use crate::models::links::HostIx;
use crate::world::observation::Observation;

/// The maximum number of concurrent image uploads per host, as in the daemon.
const MAX_UPLOADS: usize = 2;
/// The timeout of a request.
const REQUEST_TIMEOUT: Span = Span::secs(2);
/// The duration of an image transfer.
const TRANSFER_TIME: (Span, Span) = (Span::ms(100), Span::secs(8));
/// How often a frozen process is polled.
const POLL_INTERVAL: Span = Span::secs(1);

/// One host's search for one image, on behalf of a call to its engine.
#[derive(Debug)]
struct ImageFetch {
    image: String,
    boot: Boot,
    search: ImageSearch,
    /// The source of the transfer in progress.
    from: Option<(HostIx, Boot)>,
    /// Hosts that had the image and were reachable throughout the search.
    steady: BTreeSet<HostIx>,
}

#[derive(Debug, Default)]
pub struct Images {
    fetches: BTreeMap<(HostIx, JobId), ImageFetch>,
    built: BTreeSet<String>,
    /// A tracker is in the memory of one process.
    turns: BTreeMap<(HostIx, Boot), UploadTracker>,
    /// A deliberate bug to test the check: a busy peer is treated as lacking the image.
    pub impatient: bool,
}

impl World {
    /// Builds an image on this host, unless some host has it.
    pub(super) fn build(&mut self, ix: HostIx, image: &str) {
        let somewhere = self.hosts.iter().any(|host| host.engine.has_image(image));
        if !image.is_empty() && !somewhere {
            self.hosts[ix.i()].engine.images.insert(image.to_owned());
            self.images.built.insert(image.to_owned());
        }
    }

    /// Rebuilds the images that no remaining host has.
    pub fn rebuild_lost_images(&mut self) {
        let stays = |ix: &HostIx| {
            let host = &self.hosts[ix.i()];
            !(host.left || host.spare || host.outsider)
        };
        let staying: Vec<HostIx> = self.hosts.iter().map(|host| host.ix).filter(stays).collect();
        let Some(first) = staying.first().copied() else { return };
        for image in self.images.built.clone() {
            if !staying.iter().any(|ix| self.hosts[ix.i()].engine.has_image(&image)) {
                self.hosts[first.i()].engine.images.insert(image);
            }
        }
    }

    pub(super) fn search_image(&mut self, host: HostIx, job: JobId, image: String) {
        let machine = &self.hosts[host.i()];
        let search = ImageSearch::new(machine.id, content_of(&image));
        let (boot, steady) = (machine.boots, self.available_sources(host, &image));
        self.images.turns.entry((host, boot)).or_default().on_downloading(content_of(&image));
        self.images
            .fetches
            .insert((host, job), ImageFetch { image, boot, search, from: None, steady });
        self.later(Span::us(50), Event::Image { host, job });
    }

    /// Advances a search, or completes its transfer.
    pub(super) fn image_step(&mut self, host: HostIx, job: JobId) {
        let Some(mut fetch) = self.images.fetches.remove(&(host, job)) else { return };
        let requester = &self.hosts[host.i()];
        let Some(process) = requester.process.as_ref().filter(|process| process.boot == fetch.boot)
        else {
            self.end_upload(host, &fetch, false);
            // The engine's pull went through the process that has exited.
            self.with_engine(host, |engine, rng, out| {
                engine.finish_image_fetch(job, None, rng, out)
            });
            return;
        };
        if process.frozen {
            self.images.fetches.insert((host, job), fetch);
            self.later(POLL_INTERVAL, Event::Image { host, job });
            return;
        }
        let sources = process.core.image_sources();
        let available = self.available_sources(host, &fetch.image);
        fetch.steady.retain(|source| available.contains(source));
        let complete = fetch.from.is_some_and(|(source, boot)| {
            // A draining host serves its images too.
            let is_draining = process.core.members().iter().any(|member| {
                member.id == self.hosts[source.i()].id && member.state == MemberState::Draining
            });
            let serves = is_draining
                && self.can_serve_image(host, source)
                && self.hosts[source.i()].engine.has_image(&fetch.image);
            (serves || available.contains(&source)) && self.hosts[source.i()].runs(boot)
        });
        self.end_upload(host, &fetch, complete);
        if complete && self.hosts[host.i()].disk.behavior().full {
            // The image has arrived, but the disk is full.
            self.with_engine(host, |engine, rng, out| {
                engine.finish_image_fetch(job, None, rng, out)
            });
            return;
        }
        let arrived = match fetch.from.take() {
            Some(_) if complete => true,
            Some((source, _)) => {
                fetch.search.on_answer(self.hosts[source.i()].id, FetchFailure::Unresponsive);
                false
            }
            // Another call may have fetched it.
            None => self.hosts[host.i()].engine.has_image(&fetch.image),
        };
        if arrived {
            let image = Some(fetch.image);
            self.with_engine(host, |engine, rng, out| {
                engine.finish_image_fetch(job, image, rng, out);
            });
            return;
        }
        let after = match fetch.search.next(&sources) {
            SearchStep::Query(members) => self.ask_for_image(host, &members, &mut fetch),
            SearchStep::Wait(span) => Span::from(span),
            SearchStep::NotFound => {
                let available = fetch.steady.into_iter().collect();
                self.observations.push(Observation::NoImage {
                    host,
                    image: fetch.image,
                    sources: available,
                });
                self.with_engine(host, |engine, rng, out| {
                    engine.finish_image_fetch(job, None, rng, out);
                });
                return;
            }
        };
        self.images.fetches.insert((host, job), fetch);
        self.later(after, Event::Image { host, job });
    }

    /// Queries some members and starts a transfer from the first that offers the image. Returns the time this takes.
    fn ask_for_image(&mut self, host: HostIx, members: &[NodeId], fetch: &mut ImageFetch) -> Span {
        let mut after = Span::ms(5);
        for member in members {
            let peer =
                self.resolve_host(host, *member).filter(|peer| self.can_serve_image(host, *peer));
            let response = match peer {
                None => {
                    after = after.max(REQUEST_TIMEOUT);
                    FetchFailure::Unresponsive
                }
                Some(peer) if !self.hosts[peer.i()].engine.has_image(&fetch.image) => {
                    FetchFailure::Missing
                }
                Some(peer)
                    if self.upload_count(peer) < MAX_UPLOADS
                        && self.try_begin_upload(peer, host, fetch) =>
                {
                    fetch.from = Some((peer, self.hosts[peer.i()].boots));
                    return after + self.rngs.images.long_tailed(TRANSFER_TIME.0, TRANSFER_TIME.1);
                }
                Some(_) if self.images.impatient => FetchFailure::Missing,
                Some(_) => FetchFailure::Busy,
            };
            fetch.search.on_answer(*member, response);
        }
        after
    }

    /// Whether the source's upload limit for the image allows this transfer. If so, registers the transfer.
    fn try_begin_upload(&mut self, source: HostIx, requester: HostIx, fetch: &ImageFetch) -> bool {
        let to = self.hosts[requester.i()].id;
        let (image, at) = (content_of(&fetch.image), Instant(self.now.0 / 1_000));
        let process = (source, self.hosts[source.i()].boots);
        let turns = self.images.turns.entry(process).or_default();
        match turns.decide(image, to, at) {
            UploadDecision::Serve => {
                turns.on_started(image, to, at);
                true
            }
            UploadDecision::Decline => false,
            UploadDecision::DeclineAndCheck(few) => {
                let has = |member: &NodeId| {
                    let peer = self
                        .resolve_host(source, *member)
                        .filter(|ix| self.can_serve_image(source, *ix));
                    peer.is_some_and(|ix| self.hosts[ix.i()].engine.has_image(&fetch.image))
                };
                let have = few.iter().copied().filter(has).collect();
                let turns = self.images.turns.entry(process).or_default();
                turns.on_checked(image, &few, &have);
                false
            }
        }
    }

    /// Records the end of a transfer, successful or not.
    fn end_upload(&mut self, requester: HostIx, fetch: &ImageFetch, complete: bool) {
        let Some(source) = fetch.from else { return };
        let to = self.hosts[requester.i()].id;
        let at = Instant(self.now.0 / 1_000);
        self.images.turns.entry(source).or_default().on_finished(
            content_of(&fetch.image),
            to,
            complete,
            at,
        );
    }

    fn upload_count(&self, source: HostIx) -> usize {
        let from = |fetch: &&ImageFetch| fetch.from.is_some_and(|(from, _)| from == source);
        self.images.fetches.values().filter(from).count()
    }

    fn can_serve_image(&self, requester: HostIx, source: HostIx) -> bool {
        let host = &self.hosts[source.i()];
        let engine = host.engine.state() == EngineState::Responsive;
        host.is_active() && engine && self.has_path(requester, source)
    }

    /// Returns the reachable hosts that have the image and that the requester considers alive.
    fn available_sources(&self, requester: HostIx, image: &str) -> BTreeSet<HostIx> {
        let Some(process) = &self.hosts[requester.i()].process else { return BTreeSet::new() };
        let members = process.core.members().into_iter();
        let alive = members.filter(|member| !member.is_me && member.state == MemberState::Alive);
        let hosts = alive.filter_map(|member| self.resolve_host(requester, member.id));
        let gives = |ix: &HostIx| {
            self.can_serve_image(requester, *ix) && self.hosts[ix.i()].engine.has_image(image)
        };
        hosts.filter(gives).collect()
    }
}

/// Derives a distinct placeholder content from an image name.
fn content_of(image: &str) -> ImageDigest {
    let mut content = [0; 32];
    for (n, byte) in image.bytes().enumerate() {
        content[n % 32] ^= byte.rotate_left(n as u32 / 32);
    }
    ImageDigest(content)
}
