//! Clusters without a registry: an image is where it was built, and a host that lacks it gets it from another one, found by the
//! product's own search ([`node::images::search`]).
//!
//! Whoever types a command has built the image that it names, unless some host has it. Nobody's image is lost for good: once
//! all is healed, somebody builds again what no host has any more.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::member::MemberState;
use membership::time::Instant;
use node::images::Content;
use node::images::search::{Next, Said, Search};
use node::images::turns::{Serving, Turns};

use super::{Event, World};
use crate::engine::{Boot, JobId, Mood};
use crate::links::HostIx;
use crate::seen::Seen;
use crate::time::Span;

/// How many images a host gives at once, as the daemon has it.
const GIVEN_AT_ONCE: usize = 2;
/// How long a question is waited for.
const ANSWER_TIME: Span = Span::secs(2);
/// How long an image travels.
const TRAVELS: (Span, Span) = (Span::ms(100), Span::secs(8));
/// How often a frozen process is looked at.
const LOOK_AGAIN: Span = Span::secs(1);

/// One host's search for one image, on behalf of a call to its engine.
#[derive(Debug)]
struct Trip {
    image: String,
    boot: Boot,
    search: Search,
    /// It travels, from there.
    from: Option<(HostIx, Boot)>,
    /// Hosts that had it and could be asked all the time.
    steady: BTreeSet<HostIx>,
}

#[derive(Debug, Default)]
pub struct Images {
    trips: BTreeMap<(HostIx, JobId), Trip>,
    built: BTreeSet<String>,
    turns: BTreeMap<HostIx, Turns>,
    /// Who is busy is taken for one that lacks the image: broken on purpose, to see that the check sees it.
    pub impatient: bool,
}

impl World {
    /// An operator names an image on this host.
    pub(super) fn build(&mut self, ix: HostIx, image: &str) {
        let somewhere = self.hosts.iter().any(|host| host.engine.has_image(image));
        if !image.is_empty() && !somewhere {
            self.hosts[ix.i()].engine.images.insert(image.to_owned());
            self.images.built.insert(image.to_owned());
        }
    }

    /// Somebody builds what no host has any more that is still there.
    pub fn build_again(&mut self) {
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
        let found = &self.hosts[host.i()];
        let search = Search::new(found.id, content_of(&image));
        let (boot, steady) = (found.boots, self.who_could_give(host, &image));
        self.images.trips.insert((host, job), Trip { image, boot, search, from: None, steady });
        self.later(Span::us(50), Event::Image { host, job });
    }

    /// The next step of a search, or the end of an image's way.
    pub(super) fn image_step(&mut self, host: HostIx, job: JobId) {
        let Some(mut trip) = self.images.trips.remove(&(host, job)) else { return };
        let asker = &self.hosts[host.i()];
        let Some(process) = asker.process.as_ref().filter(|process| process.boot == trip.boot)
        else {
            self.has_ended(host, &trip, false);
            // What the engine pulled came through that process.
            self.with_engine(host, |engine, chance, out| engine.image_ends(job, None, chance, out));
            return;
        };
        if process.frozen {
            self.images.trips.insert((host, job), trip);
            self.later(LOOK_AGAIN, Event::Image { host, job });
            return;
        }
        let givers = process.core.givers();
        let could = self.who_could_give(host, &trip.image);
        trip.steady.retain(|giver| could.contains(giver));
        let whole = trip.from.is_some_and(|(giver, boot)| {
            could.contains(&giver) && self.hosts[giver.i()].runs(boot)
        });
        self.has_ended(host, &trip, whole);
        if whole && self.hosts[host.i()].disk.manner().full {
            // It has come, and the engine has no room for it.
            self.with_engine(host, |engine, chance, out| engine.image_ends(job, None, chance, out));
            return;
        }
        let arrived = match trip.from.take() {
            Some(_) if whole => true,
            Some((giver, _)) => {
                trip.search.on_answer(self.hosts[giver.i()].id, Said::Silent);
                false
            }
            // Another call may have brought it.
            None => self.hosts[host.i()].engine.has_image(&trip.image),
        };
        if arrived {
            let image = Some(trip.image);
            self.with_engine(host, |engine, chance, out| {
                engine.image_ends(job, image, chance, out);
            });
            return;
        }
        let after = match trip.search.next(&givers) {
            Next::Ask(members) => self.ask_for_image(host, &members, &mut trip),
            Next::Wait(span) => Span::from(span),
            Next::Nobody => {
                let could = trip.steady.into_iter().collect();
                self.seen.push(Seen::NoImage { host, image: trip.image, could });
                self.with_engine(host, |engine, chance, out| {
                    engine.image_ends(job, None, chance, out);
                });
                return;
            }
        };
        self.images.trips.insert((host, job), trip);
        self.later(after, Event::Image { host, job });
    }

    /// Asks some members, and takes the image from the first that gives it. Gives how long that takes.
    fn ask_for_image(&mut self, host: HostIx, members: &[NodeId], trip: &mut Trip) -> Span {
        let mut after = Span::ms(5);
        for member in members {
            let there = self.named(host, *member).filter(|there| self.answers(host, *there));
            let said = match there {
                None => {
                    after = after.max(ANSWER_TIME);
                    Said::Silent
                }
                Some(there) if !self.hosts[there.i()].engine.has_image(&trip.image) => Said::Lacks,
                Some(there)
                    if self.gives(there) < GIVEN_AT_ONCE
                        && self.has_its_turn(there, host, trip) =>
                {
                    trip.from = Some((there, self.hosts[there.i()].boots));
                    return after + self.chances.images.tailed(TRAVELS.0, TRAVELS.1);
                }
                Some(_) if self.images.impatient => Said::Lacks,
                Some(_) => Said::Busy,
            };
            trip.search.on_answer(*member, said);
        }
        after
    }

    /// The giver has not given the image to enough others already; if so, it does now.
    fn has_its_turn(&mut self, giver: HostIx, asker: HostIx, trip: &Trip) -> bool {
        let to = self.hosts[asker.i()].id;
        let (image, at) = (content_of(&trip.image), Instant(self.now.0 / 1_000));
        let turns = self.images.turns.entry(giver).or_default();
        match turns.of(image, to, at) {
            Serving::Give => {
                turns.begins(image, to, at);
                true
            }
            Serving::SendAway => false,
            Serving::SendAwayAndAsk(few) => {
                let has = |member: &NodeId| {
                    let there = self.named(giver, *member).filter(|ix| self.answers(giver, *ix));
                    there.is_some_and(|ix| self.hosts[ix.i()].engine.has_image(&trip.image))
                };
                let have = few.iter().copied().filter(has).collect();
                let turns = self.images.turns.entry(giver).or_default();
                turns.have_it(image, &few, &have);
                false
            }
        }
    }

    /// What travelled has arrived, or came to nothing.
    fn has_ended(&mut self, asker: HostIx, trip: &Trip, whole: bool) {
        let Some((giver, _)) = trip.from else { return };
        let to = self.hosts[asker.i()].id;
        let at = Instant(self.now.0 / 1_000);
        self.images.turns.entry(giver).or_default().ends(content_of(&trip.image), to, whole, at);
    }

    fn gives(&self, giver: HostIx) -> usize {
        let from = |trip: &&Trip| trip.from.is_some_and(|(from, _)| from == giver);
        self.images.trips.values().filter(from).count()
    }

    fn answers(&self, asker: HostIx, giver: HostIx) -> bool {
        let host = &self.hosts[giver.i()];
        let engine = host.engine.mood() == Mood::Answers;
        host.acts() && engine && self.links.both_ways(asker, giver)
    }

    /// Hosts that have an image, answer, and are alive in the eyes of the one that lacks it.
    fn who_could_give(&self, asker: HostIx, image: &str) -> BTreeSet<HostIx> {
        let Some(process) = &self.hosts[asker.i()].process else { return BTreeSet::new() };
        let members = process.core.members().into_iter();
        let alive = members.filter(|member| !member.is_me && member.state == MemberState::Alive);
        let hosts = alive.filter_map(|member| self.named(asker, member.id));
        let gives =
            |ix: &HostIx| self.answers(asker, *ix) && self.hosts[ix.i()].engine.has_image(image);
        hosts.filter(gives).collect()
    }
}

/// Any content will do that is another one for another name.
fn content_of(image: &str) -> Content {
    let mut content = [0; 32];
    for (n, byte) in image.bytes().enumerate() {
        content[n % 32] ^= byte.rotate_left(n as u32 / 32);
    }
    Content(content)
}
