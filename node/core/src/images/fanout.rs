//! Limits the number of peers to which a host uploads the same layer.
//!
//! Every receiver can serve the layer too. A host that has uploaded it to a few peers therefore declines further
//! requests, so the layer spreads in a few waves instead of from one host. The host periodically checks that those
//! peers still have the layer, and serves it again if they do not.

use std::collections::{BTreeMap, BTreeSet};

use membership::id::NodeId;
use membership::time::{Instant, Millis};

use super::ImageDigest;

/// Number of peers that receive a layer from one host before it declines further requests.
const RECEIVERS: usize = 2;
/// How long the receivers are assumed to have the layer before they are checked again.
const RECHECK_AFTER: Millis = Millis(15_000);
/// A layer's entry expires after this long without a request.
const ENTRY_TTL: Millis = Millis(3_600_000);

/// The response to a member's request for a layer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UploadDecision {
    Serve,
    /// Other peers have the layer or are receiving it.
    Decline,
    /// Decline, and check whether these receivers still have the layer. See [`UploadTracker::on_checked`].
    DeclineAndCheck(Vec<NodeId>),
}

/// The recent uploads of one layer.
#[derive(Clone, Debug, Default)]
struct LayerUploads {
    to: BTreeSet<NodeId>,
    in_flight: usize,
    /// When the receivers were last known to have the layer.
    confirmed_at: Instant,
    /// When the layer was last requested.
    requested_at: Instant,
}

/// A host's recent uploads, by layer.
#[derive(Clone, Debug, Default)]
pub struct UploadTracker(BTreeMap<ImageDigest, LayerUploads>);

impl UploadTracker {
    /// Decides whether to serve a request. A receiver that retries is always served.
    pub fn decide(&mut self, layer: ImageDigest, to: NodeId, at: Instant) -> UploadDecision {
        let Some(uploads) = self.0.get_mut(&layer) else { return UploadDecision::Serve };
        uploads.requested_at = at;
        if uploads.to.len() < RECEIVERS || uploads.to.contains(&to) {
            return UploadDecision::Serve;
        }
        if uploads.in_flight > 0 || at.since(uploads.confirmed_at) < RECHECK_AFTER {
            return UploadDecision::Decline;
        }
        // Avoid starting another check while this one is in flight.
        uploads.confirmed_at = at;
        UploadDecision::DeclineAndCheck(uploads.to.iter().copied().collect())
    }

    pub fn on_started(&mut self, layer: ImageDigest, to: NodeId, at: Instant) {
        self.0.retain(|_, uploads| {
            uploads.in_flight > 0 || at.since(uploads.requested_at) < ENTRY_TTL
        });
        let uploads = self.0.entry(layer).or_default();
        uploads.to.insert(to);
        uploads.in_flight += 1;
        (uploads.confirmed_at, uploads.requested_at) = (at, at);
    }

    /// Records the end of an upload. An incomplete upload frees its place for another receiver.
    pub fn on_finished(&mut self, layer: ImageDigest, to: NodeId, complete: bool, at: Instant) {
        let Some(uploads) = self.0.get_mut(&layer) else { return };
        uploads.in_flight = uploads.in_flight.saturating_sub(1);
        match complete {
            true => uploads.confirmed_at = at,
            false => {
                uploads.to.remove(&to);
            }
        }
    }

    /// Forgets the receivers of a layer that this host has lost and is downloading again. Otherwise hosts could become
    /// each other's receivers, and all decline.
    pub fn on_downloading(&mut self, layer: ImageDigest) {
        if let Some(uploads) = self.0.get_mut(&layer) {
            uploads.to.clear();
        }
    }

    /// Records which of the checked receivers have the layer. The others free their places.
    pub fn on_checked(&mut self, layer: ImageDigest, checked: &[NodeId], have: &BTreeSet<NodeId>) {
        if let Some(uploads) = self.0.get_mut(&layer) {
            uploads.to.retain(|member| !checked.contains(member) || have.contains(member));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LAYER: ImageDigest = ImageDigest([7; 32]);

    fn saturated_tracker(at: Instant) -> (UploadTracker, Vec<NodeId>) {
        let (mut tracker, receivers) = (UploadTracker::default(), vec![NodeId(0), NodeId(1)]);
        assert_eq!(receivers.len(), RECEIVERS);
        for to in &receivers {
            assert_eq!(tracker.decide(LAYER, *to, at), UploadDecision::Serve);
            tracker.on_started(LAYER, *to, at);
        }
        (tracker, receivers)
    }

    #[test]
    fn declines_further_requests_while_receivers_have_the_layer() {
        let now = Instant(1_000);
        let (mut tracker, receivers) = saturated_tracker(now);
        assert_eq!(
            tracker.decide(LAYER, NodeId(9), now + RECHECK_AFTER * 9),
            UploadDecision::Decline,
            "uploads are still in flight"
        );
        assert_eq!(
            tracker.decide(LAYER, receivers[0], now),
            UploadDecision::Serve,
            "a retry is served"
        );
        assert_eq!(tracker.decide(ImageDigest([8; 32]), NodeId(9), now), UploadDecision::Serve);
        for to in &receivers {
            tracker.on_finished(LAYER, *to, true, now);
        }
        assert_eq!(tracker.decide(LAYER, NodeId(9), now), UploadDecision::Decline);
        let later = now + RECHECK_AFTER;
        assert_eq!(
            tracker.decide(LAYER, NodeId(9), later),
            UploadDecision::DeclineAndCheck(receivers.clone())
        );
        assert_eq!(
            tracker.decide(LAYER, NodeId(9), later),
            UploadDecision::Decline,
            "a check is already in flight"
        );
        tracker.on_checked(LAYER, &receivers, &receivers.iter().copied().collect());
        assert_eq!(tracker.decide(LAYER, NodeId(9), later), UploadDecision::Decline);
        tracker.on_checked(LAYER, &receivers, &BTreeSet::from([receivers[1]]));
        assert_eq!(
            tracker.decide(LAYER, NodeId(9), later),
            UploadDecision::Serve,
            "replaces the lost receiver"
        );
    }

    #[test]
    fn incomplete_upload_does_not_count_as_a_receiver() {
        let now = Instant(1_000);
        let (mut tracker, receivers) = saturated_tracker(now);
        tracker.on_finished(LAYER, receivers[0], false, now);
        assert_eq!(tracker.decide(LAYER, NodeId(9), now), UploadDecision::Serve);
    }

    /// Three hosts prune the layer in turn, and fetch it again from each of the others.
    #[test]
    fn hosts_that_fetched_a_layer_from_each_other_still_serve_it() {
        let (now, mut trackers) = (Instant(1_000), vec![UploadTracker::default(); 3]);
        for (host, source) in [(0, 1), (0, 2), (1, 0), (1, 2), (2, 0), (2, 1)] {
            let to = NodeId(host as u128);
            trackers[host].on_downloading(LAYER);
            assert_eq!(trackers[source].decide(LAYER, to, now), UploadDecision::Serve);
            trackers[source].on_started(LAYER, to, now);
            trackers[source].on_finished(LAYER, to, true, now);
        }
        let decisions = Vec::from_iter(
            trackers.iter_mut().map(|tracker| tracker.decide(LAYER, NodeId(9), now)),
        );
        assert!(decisions.contains(&UploadDecision::Serve), "{decisions:?}");
    }

    /// Twenty hosts need a layer that one has. Each queries all others in its own order, and retries when declined.
    /// Even if a transfer takes minutes, no host uploads more than a few copies and all hosts get the layer.
    #[test]
    fn uploads_per_host_stay_bounded_with_many_requesters() {
        for transfer_secs in [2, 30, 300] {
            let mut has = vec![(0_usize, 0_u64)];
            let mut tracker = vec![UploadTracker::default(); 20];
            let mut uploads = vec![0; 20];
            let mut transfers: Vec<(usize, usize, u64)> = Vec::new();
            for second in 1..transfer_secs * 20 {
                let at = Instant(second * 1_000);
                transfers.retain(|(source, requester, since)| {
                    let arrived = since + transfer_secs <= second;
                    if arrived {
                        tracker[*source].on_finished(LAYER, NodeId(*requester as u128), true, at);
                        has.push((*requester, second));
                    }
                    !arrived
                });
                for requester in 1..20 {
                    let comes = transfers.iter().any(|(_, to, _)| *to == requester);
                    if comes || has.iter().any(|(host, _)| *host == requester) {
                        continue;
                    }
                    let mut there: Vec<usize> = has.iter().map(|(host, _)| *host).collect();
                    there.sort_by_key(|host| (host * 7 + requester * 13) % 20);
                    let to = NodeId(requester as u128);
                    let source =
                        there.into_iter().find(|host| match tracker[*host].decide(LAYER, to, at) {
                            UploadDecision::Serve => true,
                            UploadDecision::Decline => false,
                            UploadDecision::DeclineAndCheck(receivers) => {
                                let all =
                                    has.iter().map(|(host, _)| NodeId(*host as u128)).collect();
                                tracker[*host].on_checked(LAYER, &receivers, &all);
                                false
                            }
                        });
                    if let Some(source) = source {
                        tracker[source].on_started(LAYER, to, at);
                        uploads[source] += 1;
                        transfers.push((source, requester, second));
                    }
                }
            }
            assert_eq!(has.len(), 20, "a transfer takes {transfer_secs} s");
            assert!(
                uploads.iter().all(|copies| *copies <= RECEIVERS),
                "{transfer_secs} s: {uploads:?}"
            );
        }
    }
}
