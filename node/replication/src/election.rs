//! Chooses the data that a task starts from. A pure function of the local data and the other hosts' descriptions of
//! theirs.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::time::Millis;
use shoal_model::io::volumes::{Loss, Origin, Position, PromotionRequest, Takeover};
use shoal_model::reason::{Obstacle, Reason};
use shoal_model::spec::volume_policy::{self, VolumePolicy};

use super::disk::Inspection;
use super::message::Response;

/// How long to wait for the last writer. After an outage of all hosts, the host with the newest data may come up last.
const WRITER_TIMEOUT: Millis = Millis(300_000);
/// How long to wait for a live member that fails to describe its data.
const MEMBER_TIMEOUT: Millis = Millis(8_000);
/// How long to wait for one that is still inspecting its data. A host with a hung disk must not block a volume for good.
const SLOW_MEMBER_TIMEOUT: Millis = Millis(300_000);
/// How long to wait for a slow standby if the local copy has kept up, so that the other can have only a few more seconds. Each poll
/// lasts as long as all before it, and the third ends just after this time.
const SLOW_STANDBY_TIMEOUT: Millis = Millis(25_000);
/// How long to wait for the term of an apparent successor. It may instead be a standby whose copy was edited.
const SUCCESSOR_TIMEOUT: Millis = Millis(15_000);
/// A copy that is no older than this is as good as one that is recorded as in sync. It covers a round and a failover.
const RECENT_AGE: Millis = Millis(15_000);

/// `None`: the member did not respond.
pub(super) type Responses = BTreeMap<NodeId, Option<Response>>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    /// Start from the local data. With `create`, missing volumes are created.
    Start {
        origin: Origin,
        create: bool,
    },
    /// Ask the other hosts first.
    Poll,
    /// Fetch the data from the given host, then choose again.
    Fetch(NodeId),
    Wait(Reason),
}

/// The inputs of the choice.
#[derive(Debug)]
pub(super) struct Election<'a> {
    pub(super) me: NodeId,
    pub(super) volume: &'a str,
    /// The epoch of the recorded term, which is the latest period with one host as the writer that this host knows of.
    pub(super) epoch: u64,
    pub(super) promotion: &'a PromotionRequest,
    pub(super) inspection: &'a Inspection,
    /// This host is the recorded writer and has that term's data.
    pub(super) is_current: bool,
    /// The local files were written on this host in an earlier term.
    pub(super) is_superseded: bool,
    /// The local files can be adopted, that is, used as the first data of a volume that has no writer yet.
    pub(super) has_data: bool,
    /// How long the writer may have continued after the local copy. `None` if that is unknown.
    pub(super) lost: Option<Millis>,
    /// How far the local copy was behind when the writer last responded.
    pub(super) lag: Option<Millis>,
    pub(super) policy: VolumePolicy,
    /// The final round received on a stream that compared the content recently.
    pub(super) received: Option<Position>,
    /// `None` until the other hosts have been asked to describe their data.
    pub(super) responses: Option<&'a Responses>,
    /// A live member has let a poll time out, and has not responded since.
    pub(super) has_slow_peer: bool,
    /// How long the promotion has lasted so far.
    pub(super) waited: Millis,
    pub(super) uptime: Millis,
}

/// A valid copy on this host or another one.
#[derive(Clone, Copy, Debug)]
struct Candidate {
    host: NodeId,
    position: Position,
    /// The span of writes that the copy may lack, if that is known.
    lost: Option<Millis>,
}

fn start(origin: Origin) -> Choice {
    Choice::Start { origin, create: false }
}

fn wait_for(reason: impl Into<Reason>) -> Choice {
    Choice::Wait(reason.into())
}

fn has_responded(responses: &Responses, host: &NodeId) -> bool {
    responses.get(host).is_some_and(Option::is_some)
}

impl Election<'_> {
    /// Starts from the local data if no other host can have newer data. Otherwise the other hosts' responses decide.
    pub(super) fn choose(&self) -> Choice {
        // The position of data that the recorded writer has written is above all rounds of its term.
        let own = Position { epoch: self.epoch, round: u64::MAX };
        let first_or_own = self.promotion.last.is_none_or(|last| last == self.me);
        if self.inspection.any(|volume| volume.external) {
            // It has no copies, so it can only be used where it is.
            return match first_or_own {
                true => start(Origin { base: Some(own), ..Origin::default() }),
                false => wait_for(Obstacle::ExternalVolume { volume: self.volume.to_owned() }),
            };
        }
        if self.promotion.takeover == Some(Takeover::Empty) {
            return Choice::Start {
                origin: Origin { replaced: true, ..Origin::default() },
                create: true,
            };
        }
        if self.is_current {
            let origin = Origin { base: Some(own), ..Origin::default() };
            return self.check_for_successor().unwrap_or(start(origin));
        }
        // An operator's takeover uses the files that were written on this host, whatever the other hosts have.
        if self.overrules_writer() && self.inspection.any(|volume| volume.has_local_data()) {
            let origin =
                Origin { base: self.inspection.written(), replaced: true, ..Origin::default() };
            return Choice::Start { origin, create: true };
        }
        let Some(responses) = self.responses else { return Choice::Poll };
        match self.promotion.last {
            Some(last) => self.take_over_from(last, responses),
            None => self.adopt(responses),
        }
    }

    /// Whether an operator has chosen the data on this host over the writer's. A restore does so only for the volume that it replaces, and
    /// needs the latest state of the rest of its bundle.
    fn overrules_writer(&self) -> bool {
        match self.promotion.takeover {
            Some(Takeover::Restore { .. }) => !self.promotion.writer_alive,
            ref takeover => takeover.is_some(),
        }
    }

    /// Chooses between a planned move from the recorded writer `last`, and a failover to a copy.
    fn take_over_from(&self, last: NodeId, responses: &Responses) -> Choice {
        let forced = self.promotion.takeover.is_some();
        let response = responses.get(&last).and_then(Option::as_ref);
        // If this host is the recorded writer, `choose` has already found that it lacks that term's data.
        let writer_has_nothing =
            last == self.me || matches!(response, Some(Response::Missing { .. }));
        let reached = self.promotion.writer_alive || response.is_some();
        // A takeover that finds no copy anywhere would wait forever, although the writer offers its data.
        let asks_writer = if self.overrules_writer() {
            response.is_some() && self.candidates(responses).is_empty()
        } else {
            reached
        };
        if asks_writer && !writer_has_nothing {
            return self.hand_over(last, response);
        }
        if self.policy.never_fails_over && !forced {
            return self.wait_for_member_data(writer_has_nothing);
        }
        self.fail_over(responses, writer_has_nothing)
    }

    /// The volume belongs to a member of an application's own cluster, and must not fail over to a copy. A member that
    /// has lost writes which it had acknowledged would break that cluster's guarantees.
    fn wait_for_member_data(&self, writer_has_nothing: bool) -> Choice {
        let problem =
            if writer_has_nothing { "is missing on its host" } else { "waits for its host" };
        wait_for(Obstacle::MemberDataUnavailable {
            volume: self.volume.to_owned(),
            problem: problem.to_owned(),
        })
    }

    /// This host is the recorded writer, but another may have succeeded it in a term whose record has not arrived. The
    /// standbys show whether that is so. Returns `None` if the task may start from the local data.
    fn check_for_successor(&self) -> Option<Choice> {
        let PromotionRequest { epoch, takeover, peers, suspects, in_sync, .. } = self.promotion;
        // The data is sealed only when a standby has confirmed the final round, with which it may have started. No lease tells a
        // group's member or an unfenced writer of that.
        let is_handed_over = (self.policy.never_fails_over || self.policy.is_unfenced)
            && self.inspection.position().is_some();
        let successors =
            if is_handed_over { in_sync & &(peers | suspects) } else { BTreeSet::new() };
        if *epoch == self.epoch || takeover.is_some() || peers.is_empty() && successors.is_empty() {
            return None;
        }
        let Some(responses) = self.responses else { return Some(Choice::Poll) };
        if successors.iter().any(|host| !has_responded(responses, host)) {
            return Some(wait_for(Obstacle::SilentSuccessor { volume: self.volume.to_owned() }));
        }
        // A standby that has writes of its own, or a copy from a later term, points to a successor.
        let is_ahead = |response: &Response| match response {
            Response::Data => true,
            Response::Copy { position, .. } | Response::UndatedCopy { position } => {
                position.epoch > self.epoch
            }
            _ => false,
        };
        if responses.values().flatten().any(is_ahead) { self.wait_for_later_term() } else { None }
    }

    /// The wait is bounded, because the term's record may have been lost with its hosts.
    fn wait_for_later_term(&self) -> Option<Choice> {
        let reason = Obstacle::PossibleSuccessor { volume: self.volume.to_owned() };
        (self.waited < SUCCESSOR_TIMEOUT).then(|| wait_for(reason))
    }

    /// A copy from a later term than the recorded one shows a writer that this host does not know, and that may be running.
    fn wait_for_term_of(&self, copy: Position) -> Option<Choice> {
        let is_unknown = copy.epoch > self.epoch && self.promotion.takeover.is_none();
        if is_unknown { self.wait_for_later_term() } else { None }
    }

    /// A planned move: the previous writer's final round is here, and its volumes have not changed since.
    fn hand_over(&self, last: NodeId, response: Option<&Response>) -> Choice {
        // The previous writer is already a standby of a successor whose term has not arrived here.
        if let Some(Response::Copy { position, .. } | Response::UndatedCopy { position }) = response
            && let Some(wait) = self.wait_for_term_of(*position)
        {
            return wait;
        }
        let received_position =
            if self.inspection.position() == self.received { self.received } else { None };
        match (received_position, response) {
            (Some(received_position), Some(Response::Copy { position, .. }))
                if *position == received_position =>
            {
                start(Origin {
                    base: Some(received_position),
                    source: Some(last),
                    ..Origin::default()
                })
            }
            _ => Choice::Fetch(last),
        }
    }

    /// The copies that a task could start from: those that the other hosts have described, and the local one unless it is damaged.
    fn candidates(&self, responses: &Responses) -> Vec<Candidate> {
        let remote = responses.iter().filter_map(|(host, response)| {
            let (position, lost) = match response.as_ref()? {
                // A former writer that has missed the latest term believes that its data is complete.
                Response::Copy { position, lost_ms: 0 } if position.epoch < self.epoch => {
                    (*position, None)
                }
                Response::Copy { position, lost_ms } => (*position, Some(Millis(*lost_ms))),
                Response::UndatedCopy { position } => (*position, None),
                Response::Missing { position } => ((*position)?, None),
                _ => return None,
            };
            Some(Candidate { host: *host, position, lost })
        });
        let wrote = self.promotion.last == Some(self.me) || self.is_superseded;
        let written = if wrote { self.inspection.written() } else { None };
        let mut candidates = Vec::from_iter(remote);
        let Some(position) = self.inspection.position().or(written) else { return candidates };
        // An operator's takeover accepts a damaged copy only if no other host has one from the same or a later term.
        let is_repairable = candidates.iter().any(|copy| copy.position.epoch >= position.epoch);
        let accepts_damage = self.promotion.takeover.is_some() && !is_repairable;
        if accepts_damage || !self.inspection.is_damaged() {
            // The local copy comes last, so that it wins a tie.
            candidates.push(Candidate { host: self.me, position, lost: self.lost });
        }
        candidates
    }

    /// Waits for a limited time while a live member has not described its data, or a host that is believed to be down has.
    fn waits_for_members(&self, responses: &Responses) -> Option<Choice> {
        let lacks_response =
            self.promotion.peers.iter().any(|host| !has_responded(responses, host));
        // A response from a host that is believed to be down shows that this node's view is stale. Another host may
        // have become the writer already.
        let responds = |host| has_responded(responses, host);
        let is_stale =
            self.promotion.takeover.is_none() && self.promotion.suspects.iter().any(responds);
        let reason = format!("asking the other hosts about their copies of volume {}", self.volume);
        let has_kept_up = self.lag.is_some_and(|lag| lag <= RECENT_AGE + self.policy.interval());
        let mut standbys = self.promotion.peers.intersection(&self.promotion.in_sync);
        let limit = if !self.has_slow_peer || self.promotion.takeover.is_some() {
            MEMBER_TIMEOUT
        } else if !has_kept_up {
            SLOW_MEMBER_TIMEOUT
        } else if standbys.any(|host| !has_responded(responses, host)) {
            SLOW_STANDBY_TIMEOUT
        } else {
            MEMBER_TIMEOUT
        };
        ((lacks_response || is_stale) && self.waited < limit).then(|| wait_for(reason))
    }

    /// The copy of a former standby may be arbitrarily old. It is not used while a member with recent data may return.
    fn wait_for_recent_copy(
        &self,
        candidates: &[Candidate],
        responses: &Responses,
        is_writer_gone: bool,
    ) -> Option<Choice> {
        let PromotionRequest { in_sync, peers, suspects, takeover, .. } = self.promotion;
        let is_recent = |copy: &Candidate| {
            in_sync.contains(&copy.host)
                || copy.position.epoch > self.epoch
                || copy.lost.is_some_and(|lost| lost <= RECENT_AGE)
        };
        if takeover.is_some() || candidates.is_empty() || candidates.iter().any(is_recent) {
            return None;
        }
        let mut standbys = peers.union(suspects).filter(|host| in_sync.contains(host));
        let may_return = !is_writer_gone || standbys.any(|host| !has_responded(responses, host));
        let volume = self.volume;
        may_return.then(|| wait_for(Obstacle::OutdatedCopy { volume: volume.to_owned() }))
    }

    /// The writer may return with its data, and the volume's labels do not allow a failover to the local copy.
    fn wait_by_policy(&self) -> Option<Choice> {
        let volume = self.volume;
        let reason = if self.policy.is_unfenced {
            "it may still be writing".to_owned()
        } else if self.policy.waits_for_host {
            format!("it has {}=wait", volume_policy::FAILOVER)
        } else {
            let lag = self.lag.filter(|lag| *lag > self.policy.max_lag())?;
            format!("this copy was {lag} behind, which exceeds {}", volume_policy::MAX_LAG)
        };
        Some(wait_for(Obstacle::FailoverForbidden { volume: volume.to_owned(), reason }))
    }

    fn wait_for_intact_copy(&self) -> Choice {
        let volume = self.volume;
        wait_for(Obstacle::DamagedCopy { volume: volume.to_owned() })
    }

    /// Chooses the newest valid copy, because the writer's data is unavailable. With `writer_has_nothing`, the writer
    /// is known to have lost that data, and is not merely unreachable.
    fn fail_over(&self, responses: &Responses, writer_has_nothing: bool) -> Choice {
        let candidates = self.candidates(responses);
        let best = candidates.iter().max_by_key(|candidate| candidate.position);
        let is_gone = writer_has_nothing || self.promotion.writer_left;
        // An outdated copy is not even fetched, because it would then pass for this standby's own.
        if let Some(wait) = self.wait_for_recent_copy(&candidates, responses, is_gone) {
            return wait;
        }
        if let Some(best) = best.filter(|best| best.host != self.me) {
            return Choice::Fetch(best.host);
        }
        if let Some(wait) = self.waits_for_members(responses) {
            return wait;
        }
        let Some(best) = best else { return self.choose_without_copy(writer_has_nothing) };
        if let Some(wait) = self.wait_for_term_of(best.position) {
            // The term may instead have lost against the recorded one after a partition. Its writer then has the rest of it.
            let writer = responses.iter().find(|(_, response)| **response == Some(Response::Data));
            return writer.map_or(wait, |(host, _)| Choice::Fetch(*host));
        }
        self.accept_loss(best.position, &candidates, is_gone)
    }

    /// No reachable host has a valid copy. The task starts empty only if an operator has asked for that.
    fn choose_without_copy(&self, writer_has_nothing: bool) -> Choice {
        let (volume, forced) = (self.volume, self.promotion.takeover.is_some());
        // A bundle that is lost with its hosts is restored volume by volume, so the others start empty.
        let is_recovery = self.promotion.writer_left
            && matches!(self.promotion.takeover, Some(Takeover::Restore { .. }));
        if forced && writer_has_nothing || is_recovery {
            let origin = Origin { replaced: true, ..Origin::default() };
            Choice::Start { origin, create: true }
        } else if self.inspection.is_damaged() {
            self.wait_for_intact_copy()
        } else if forced && self.inspection.has_separate_copies(!self.promotion.in_sync.is_empty())
        {
            // The writer was lost before the first round of a new bundle. Only an operator may accept copies of different moments,
            // and that a new volume starts empty.
            Choice::Start { origin: Origin { replaced: true, ..Origin::default() }, create: true }
        } else if writer_has_nothing {
            wait_for(Obstacle::MissingVolume { volume: volume.to_owned() })
        } else if self.inspection.any(|volume| volume.has_local_data()) {
            wait_for(Obstacle::ChangedCopy { volume: volume.to_owned() })
        } else {
            wait_for(Obstacle::NoValidCopy { volume: volume.to_owned() })
        }
    }

    /// The local copy at `base` is the newest of the `candidates`, but may lack the writer's last writes. Starts from it unless it is
    /// better to wait for the writer. `is_gone`: the writer cannot return with its data.
    fn accept_loss(&self, base: Position, candidates: &[Candidate], is_gone: bool) -> Choice {
        let (volume, forced) = (self.volume, self.promotion.takeover.is_some());
        if !forced
            && !is_gone
            && let Some(wait) = self.wait_by_policy()
        {
            return wait;
        }
        // The newest copy is missing no more writes than any older one. Later terms take precedence, because a standby that
        // still follows a former writer underestimates its age.
        let ages =
            candidates.iter().filter_map(|copy| Some((Reverse(copy.position.epoch), copy.lost?)));
        let known = ages.min().map(|(_, age)| age);
        // A copy of unknown age may be very old, so it is used only when there is no more reason to wait for the
        // writer.
        let stops_waiting = forced || is_gone || self.uptime >= WRITER_TIMEOUT;
        match known.map(Loss::AtMost).or(stops_waiting.then_some(Loss::Unknown)) {
            Some(lost) => start(Origin { base: Some(base), lost: Some(lost), ..Origin::default() }),
            None => wait_for(Obstacle::CopyOfUnknownAge { volume: volume.to_owned() }),
        }
    }

    /// Chooses the data for a volume that has no writer yet. Existing data is used if exactly one host has some.
    fn adopt(&self, responses: &Responses) -> Choice {
        let candidates = self.candidates(responses);
        let candidates =
            candidates.iter().filter(|candidate| candidate.host != self.me || self.has_data);
        // A copy at epoch 0 is the result of an adoption that is in progress, so its source takes precedence.
        let (partial, old): (Vec<&Candidate>, Vec<_>) =
            candidates.partition(|candidate| candidate.position.epoch == 0);
        // Each host with files of its own, and each position of an old copy, is a separate version of the data. Only an
        // operator may choose between several.
        let others = responses.iter().filter(|(_, response)| **response == Some(Response::Data));
        let local = (self.has_data && self.inspection.position().is_none()).then_some(self.me);
        let sources: Vec<NodeId> = others.map(|(host, _)| *host).chain(local).collect();
        let versions: BTreeMap<Position, NodeId> =
            old.iter().map(|candidate| (candidate.position, candidate.host)).collect();
        if sources.len() + versions.len() > 1 && self.promotion.takeover.is_none() {
            let (hosts, volume) = (sources.len() + versions.len(), self.volume.to_owned());
            return wait_for(Obstacle::DivergedCopies { hosts, volume });
        }
        let newest = partial
            .iter()
            .max_by_key(|candidate| candidate.position)
            .map(|candidate| candidate.host);
        let chosen = (self.promotion.takeover.is_some() && self.has_data).then_some(self.me);
        let host = chosen.or(sources.first().copied()).or(versions.into_values().next()).or(newest);
        if let Some(host) = host.filter(|host| *host != self.me) {
            return Choice::Fetch(host);
        }
        if let Some(wait) = self.waits_for_members(responses) {
            return wait;
        }
        if self.inspection.is_damaged() && self.promotion.takeover.is_none() {
            return self.wait_for_intact_copy();
        }
        let base = self.inspection.position();
        let source = partial
            .iter()
            .find(|candidate| candidate.host != self.me && Some(candidate.position) == base);
        let origin =
            Origin { base, source: source.map(|candidate| candidate.host), ..Origin::default() };
        Choice::Start { origin, create: true }
    }
}
