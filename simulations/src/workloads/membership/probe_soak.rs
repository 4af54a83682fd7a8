//! Long-running false-positive test for the failure detector: healthy hosts probe each other over lossy links, and any
//! down verdict is counted.
//!
//! A thousand hosts send 3.5 billion probes per day, too many to simulate as messages. Instead, each probe samples the
//! loss of its individual messages (ping, ack, retry, and indirect probes through three helpers), and the outcome is
//! fed to the prober's real detector ([`Detector::simulate_round`]), with the production edges, suspicion, reports and
//! verdicts. Reports are sent only when they change and reach each node after an independent delay. Not modelled:
//! event-loop stalls, delays near the timeout, and gossip itself, which plays no part in verdicts.

use std::collections::{BTreeMap, BTreeSet};

use membership::detector::{Detector, EdgeReport, ReportAggregator, Timing, Verdict};
use membership::id::{Incarnation, NodeId};
use membership::time::{Instant, Millis};

use crate::kernel::rng::{SimRng, Stream};
use crate::kernel::time::Span;

/// Minimum and maximum delay for a changed report to reach a node, by push or else by chitchat
/// (docs/internals/benchmarks.md, at 5% loss).
const REPORT_DELAY: (Span, Span) = (Span::ms(2), Span::secs(5));

/// Parameters of a probe soak test.
#[derive(Clone, Copy, Debug)]
pub struct ProbeSoakSpec {
    pub seed: u64,
    /// 2 to 65,536.
    pub hosts: u32,
    pub duration: Span,
    /// Message loss on every link, in per mille.
    pub loss: u32,
    /// Per mille of hosts with degraded links, which lose messages at the rate `degraded_loss`.
    pub degraded_hosts: u32,
    pub degraded_loss: u32,
    /// A host to crash halfway through, to verify that the test detects real failures.
    pub crash: Option<u32>,
}

/// The results of a probe soak test.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProbeSoakReport {
    pub hosts: u64,
    pub degraded_hosts: u64,
    pub duration: Span,
    pub probes: u64,
    /// Messages that these probes would have required.
    pub messages: u64,
    pub failed_probes: u64,
    /// Edges newly reported as down.
    pub edges_down: u64,
    /// How often a node declared a live node unstable (`unstable`) or down (`false_verdicts`).
    pub unstable: u64,
    pub false_verdicts: u64,
    /// Nodes that consider the crashed host down at the end.
    pub correct_verdicts: u64,
    /// How often a live node learned that it had been declared down.
    pub refutations: u64,
}

struct ProbeModel {
    rng: SimRng,
    timing: Timing,
    /// Additional loss on each host's own links, on top of `base`.
    extra: Vec<u32>,
    base: u32,
    crashed: Option<usize>,
    report: ProbeSoakReport,
}

fn index(id: NodeId) -> usize {
    usize::from(id.0 as u16)
}

impl ProbeModel {
    fn delivers(&mut self, a: usize, b: usize) -> bool {
        self.report.messages += 1;
        let loss = (self.base + self.extra[a] + self.extra[b]).min(1000);
        self.crashed != Some(b) && self.crashed != Some(a) && !self.rng.per_mille(loss)
    }

    fn round_trip(&mut self, a: usize, b: usize) -> bool {
        self.delivers(a, b) && self.delivers(b, a)
    }

    /// Simulates one probe, including the retry and indirect probes, as the detector's `probes` module sends them.
    /// Returns true if it fails.
    fn probe_fails(&mut self, from: usize, to: usize) -> bool {
        self.report.probes += 1;
        if self.round_trip(from, to) {
            return false;
        }
        let mut answered = self.round_trip(from, to);
        let mut helpers = BTreeSet::new();
        while helpers.len() < self.timing.indirect_helpers.min(self.extra.len().saturating_sub(2)) {
            let helper = self.rng.index(self.extra.len());
            if helper != from && helper != to && helpers.insert(helper) {
                answered |= self.delivers(from, helper)
                    && self.round_trip(helper, to)
                    && self.delivers(helper, from);
            }
        }
        self.report.failed_probes += u64::from(!answered);
        !answered
    }
}

/// Runs the probe soak test.
pub fn run_probe_soak(spec: &ProbeSoakSpec) -> ProbeSoakReport {
    let hosts = spec.hosts.clamp(2, 1 << 16) as usize;
    let mut rng = SimRng::new(spec.seed, Stream::Hosts);
    // The low bits of each ID hold the host index, for constant-time lookup.
    let ids: Vec<NodeId> = (0..hosts).map(|n| NodeId((rng.id() & !0xffff) | n as u128)).collect();
    let degraded = (hosts * spec.degraded_hosts as usize).div_ceil(1000);
    let extra = spec.degraded_loss.saturating_sub(spec.loss);
    let timing = Timing::lan();
    let members: BTreeMap<NodeId, Incarnation> =
        ids.iter().map(|id| (*id, Incarnation(1))).collect();
    let mut detectors: Vec<(Detector, ReportAggregator)> = ids
        .iter()
        .map(|id| {
            let mut aggregator = ReportAggregator::new(Some(*id), &timing);
            aggregator.set_members(&members);
            (Detector::new(*id, timing), aggregator)
        })
        .collect();
    let mut model = ProbeModel {
        rng: SimRng::new(spec.seed, Stream::Links),
        timing,
        extra: (0..hosts).map(|n| if n < degraded { extra } else { 0 }).collect(),
        base: spec.loss,
        crashed: None,
        report: ProbeSoakReport {
            hosts: hosts as u64,
            degraded_hosts: degraded as u64,
            duration: spec.duration,
            ..ProbeSoakReport::default()
        },
    };
    let rounds = spec.duration.as_ms() / timing.probe_interval.0;
    let mut queue = ReportQueue::default();
    for round in 1..=rounds {
        let now = Instant(round * timing.probe_interval.0);
        if round == rounds / 2 {
            model.crashed = spec.crash.map(|host| host as usize);
        }
        for (me, (detector, aggregator)) in detectors.iter_mut().enumerate() {
            if model.crashed == Some(me) {
                continue;
            }
            detector.simulate_round(aggregator, now, |target| model.probe_fails(me, index(target)));
            if let Some(report) = detector.take_changed_report() {
                queue.publish(ids[me], &report, hosts, now, &mut model);
            }
        }
        queue.deliver(&ids, &mut detectors, now, &mut model);
    }
    if let Some(crashed) = model.crashed {
        let end = Instant(rounds * timing.probe_interval.0);
        let considers_down = |aggregator: &mut ReportAggregator| {
            aggregator.judge(end);
            aggregator.verdicts().get(&ids[crashed]) == Some(&Verdict::Down)
        };
        let others = detectors.iter_mut().enumerate().filter(|(n, _)| *n != crashed);
        model.report.correct_verdicts =
            others.map(|(_, (_, aggregator))| u64::from(considers_down(aggregator))).sum();
    }
    model.report
}

/// Edge reports in flight.
#[derive(Default)]
struct ReportQueue {
    sent: u64,
    in_flight: BTreeMap<(Instant, u64), (usize, NodeId, EdgeReport)>,
    /// The sequence number of each node's latest report from each owner. Reports that arrive out of order are dropped,
    /// like outdated facts.
    latest: BTreeMap<(usize, NodeId), u64>,
    edges: BTreeMap<NodeId, usize>,
    /// Each observer's last verdict on each member, so that a verdict counts once.
    last_verdicts: BTreeMap<(usize, NodeId), Verdict>,
}

impl ReportQueue {
    fn publish(
        &mut self,
        owner: NodeId,
        report: &EdgeReport,
        hosts: usize,
        now: Instant,
        model: &mut ProbeModel,
    ) {
        let before = self.edges.insert(owner, report.edges.len()).unwrap_or(0);
        if report.edges.is_empty() && before == 0 {
            return;
        }
        model.report.edges_down += report.edges.len().saturating_sub(before) as u64;
        self.sent += 1;
        for to in 0..hosts {
            let after = if to == index(owner) {
                Span::ZERO
            } else {
                model.rng.long_tailed(REPORT_DELAY.0, REPORT_DELAY.1)
            };
            let key = (now + Millis(after.as_ms()), self.sent * hosts as u64 + to as u64);
            self.in_flight.insert(key, (to, owner, report.clone()));
        }
    }

    fn deliver(
        &mut self,
        ids: &[NodeId],
        detectors: &mut [(Detector, ReportAggregator)],
        now: Instant,
        model: &mut ProbeModel,
    ) {
        while let Some(entry) = self.in_flight.first_entry() {
            if entry.key().0 > now {
                return;
            }
            let ((_, number), (to, owner, report)) = entry.remove_entry();
            let order = number / ids.len() as u64;
            let latest = self.latest.entry((to, owner)).or_default();
            if model.crashed == Some(to) || *latest > order {
                continue;
            }
            *latest = order;
            let about: Vec<NodeId> = report.edges.keys().copied().collect();
            let (detector, aggregator) = &mut detectors[to];
            aggregator.on_report(owner, Incarnation(1), report);
            self.count_verdicts(to, aggregator, &about, now, model);
            model.report.refutations += u64::from(detector.refute_needed());
        }
    }

    fn count_verdicts(
        &mut self,
        me: usize,
        aggregator: &mut ReportAggregator,
        about: &[NodeId],
        now: Instant,
        model: &mut ProbeModel,
    ) {
        aggregator.judge(now);
        let verdicts = aggregator.verdicts();
        for id in about {
            let verdict = verdicts.get(id).copied().unwrap_or(Verdict::Up);
            let before = self.last_verdicts.insert((me, *id), verdict);
            if model.crashed == Some(index(*id)) {
                continue;
            }
            match verdict {
                Verdict::Down if before != Some(verdict) => model.report.false_verdicts += 1,
                Verdict::Unstable { .. } if !matches!(before, Some(Verdict::Unstable { .. })) => {
                    model.report.unstable += 1;
                }
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quiet(hosts: u32, secs: u64) -> ProbeSoakSpec {
        ProbeSoakSpec {
            seed: 1,
            hosts,
            duration: Span::secs(secs),
            loss: 50,
            degraded_hosts: 10,
            degraded_loss: 200,
            crash: None,
        }
    }

    #[test]
    fn message_loss_alone_causes_no_down_verdict() {
        let report = run_probe_soak(&quiet(40, 600));
        assert_eq!(report.probes, 40 * 10 * 600 * 4);
        assert!(
            report.failed_probes > 0 && report.failed_probes * 200 < report.probes,
            "{report:?}"
        );
        assert_eq!((report.false_verdicts, report.refutations), (0, 0), "{report:?}");
        assert_eq!(run_probe_soak(&quiet(40, 600)), report, "the same seed gives the same result");
    }

    #[test]
    fn detects_real_crashes_and_false_verdicts() {
        let crashed = run_probe_soak(&ProbeSoakSpec { crash: Some(30), ..quiet(40, 60) });
        assert_eq!((crashed.correct_verdicts, crashed.false_verdicts), (39, 0), "{crashed:?}");
        let hopeless =
            run_probe_soak(&ProbeSoakSpec { loss: 700, degraded_loss: 700, ..quiet(40, 60) });
        assert!(hopeless.false_verdicts > 0, "{hopeless:?}");
    }

    #[test]
    fn probe_failure_rate_matches_the_loss_rate() {
        // Direct: 1 - 0.95^2 = 9.75%, twice; through a helper 1 - 0.95^4 = 18.55%, three times.
        let report = run_probe_soak(&ProbeSoakSpec { degraded_hosts: 0, ..quiet(40, 3_000) });
        let per_million = report.failed_probes * 1_000_000 / report.probes;
        assert!((50..72).contains(&per_million), "60.7 expected: {per_million}");
    }
}
