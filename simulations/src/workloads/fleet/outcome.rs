//! Drives a large cluster from its converged state through the outage to the end, and collects the metrics.

use std::cell::Cell;

use super::checks::zones_are_even;
use super::world::Fleet;
use super::{FleetReport, FleetSpec, PeriodTraffic, Traffic};
use crate::checks::Invariant;
use crate::kernel::time::{At, Span};
use crate::metrics::{Balance, Mark, MarkKind};
use crate::models::links::HostIx;
use crate::run::snapshot::{ClusterEvent, EventKind};

/// How long the idle cluster is observed.
const IDLE: Span = Span::secs(5);
/// The recovery deadline, and how long the cluster is observed after recovery.
const RECOVERY_TIMEOUT: Span = Span::secs(180);
const COOLDOWN: Span = Span::secs(5);
/// Interval between progress lines with `--verbose`.
const PROGRESS_INTERVAL: Span = Span::secs(2);

impl Fleet {
    pub(super) fn run(mut self, spec: &FleetSpec) -> FleetReport {
        // Let startup activity finish.
        self.run_until(self.now + Span::secs(5), |_| false);
        let (before, since) = (self.traffic(), self.now);
        self.run_until(self.now + IDLE, |_| false);
        let [idle, idle_gossip] = self.traffic_since(before, since);
        let all = (before, since);
        let missing = self.checks.missing();
        if missing > 0 {
            self.checks.report(
                self.now,
                Invariant::FleetBoot,
                format!("{missing} slots do not run exactly once"),
            );
        }
        let (starts, stops) = (self.checks.starts, self.checks.stops);
        let zones_before = self.kill(spec);
        let (lost_at, before) = (self.now, self.traffic());
        self.log_progress(spec, "lost");
        let last_logged = Cell::new(lost_at);
        self.run_until(lost_at + RECOVERY_TIMEOUT, |fleet| {
            if fleet.now.since(last_logged.get()) >= PROGRESS_INTERVAL {
                last_logged.set(fleet.now);
                fleet.log_progress(spec, "recovering");
            }
            fleet.checks.all_recovered()
        });
        self.log_progress(spec, "recovered");
        self.run_until(self.now + COOLDOWN, |_| false);
        self.checks.finish(self.now);
        let uneven = self.count_unbalanced(&zones_before);
        let [busy, busy_gossip] = self.traffic_since(before, lost_at);
        let [direct, gossip] = self.traffic_since(all.0, all.1);
        let detected = self.detected(lost_at);
        let metrics = std::mem::take(&mut self.metrics);
        let checks = &self.checks;
        let within = |per_mille| checks.recovered_within(per_mille);
        FleetReport {
            trace: self.trace.hex(),
            violations: checks.violations.clone(),
            count: checks.count,
            killed: spec.hosts - self.alive as usize,
            lost: checks.lost,
            desired: checks.desired(),
            ready: checks.served,
            balance: self.balance(),
            detected,
            metrics,
            lost_at,
            recovered: (|| Some((within(0)?, within(500)?, within(990)?, within(1000)?)))(),
            starts: checks.starts - starts,
            stops: checks.stops - stops,
            duplicate_starts: checks.duplicate_starts,
            gap: checks.gap(),
            duplicate: checks.duplicate_time,
            uneven,
            suspended: self.suspended.len() as u64,
            idle,
            busy,
            idle_gossip,
            busy_gossip,
            all: PeriodTraffic {
                total: direct.total + gossip.total,
                per_node_second: direct.per_node_second + gossip.per_node_second,
            },
            duration: Span(self.now.0),
        }
    }

    #[allow(clippy::print_stderr, reason = "progress output requested with --verbose")]
    fn log_progress(&self, spec: &FleetSpec, phase: &str) {
        if spec.verbose {
            let checks = &self.checks;
            eprintln!(
                "{:>12}  {phase}: {} lost, {} recovered, {} down, {} starts, {} violations",
                self.now.to_string(),
                checks.lost,
                checks.recovered.len(),
                self.shards.iter().map(|shard| shard.down.len()).max().unwrap_or(0),
                checks.starts,
                checks.count,
            );
        }
    }

    /// Returns the cumulative traffic of all nodes: probes and pushes, then gossip.
    fn traffic(&mut self) -> [Traffic; 2] {
        self.cost.advance(self.now);
        let probes = self.shards.iter().map(|shard| shard.sent);
        let sent = probes.fold(self.sent, |sum, sent| sum + sent);
        [sent, self.cost.sent()]
    }

    fn traffic_since(&mut self, before: [Traffic; 2], since: At) -> [PeriodTraffic; 2] {
        let per = (self.now.since(since).as_ms() * self.alive / 1000).max(1);
        let now = self.traffic();
        [0, 1].map(|n| {
            let (messages, bytes) =
                (now[n].messages - before[n].messages, now[n].bytes - before[n].bytes);
            PeriodTraffic {
                total: Traffic { messages, bytes },
                per_node_second: Traffic { messages: messages / per, bytes: bytes / per },
            }
        })
    }

    /// Returns the time until a cohort considered a lost host down: first, p50, p99, last.
    fn detected(&self, lost_at: At) -> Option<(Span, Span, Span, Span)> {
        // Verdicts are recorded in chronological order.
        let verdicts = &self.metrics.verdicts;
        let within = |per_mille: usize| {
            let enough = (verdicts.len() * per_mille).div_ceil(1000).saturating_sub(1);
            verdicts.get(enough).map(|(at, ..)| at.since(lost_at))
        };
        Some((within(0)?, within(500)?, within(990)?, within(1000)?))
    }

    /// Crashes a fraction of the hosts at once. Returns the surviving replicas per service and zone.
    fn kill(&mut self, spec: &FleetSpec) -> Vec<Vec<u64>> {
        let killed = (spec.hosts * spec.kill_per_mille as usize).div_ceil(1000).min(spec.hosts - 1);
        // Crash the last hosts, as the regular outage does. IDs are random, so they are an arbitrary sample from all
        // zones.
        for n in spec.hosts - killed..spec.hosts {
            self.trace.record(self.now, true, format_args!("h{n} is lost"));
            self.shared.alive[n] = false;
            let at = n % self.shards.len();
            let host = self.shards[at].host(n);
            host.node = None;
            let engine = std::mem::take(&mut host.engine);
            for (_, container) in engine.containers().filter(|(_, c)| !c.released) {
                let slot_ix = self.shared.slot_ix(container.slot_id);
                self.checks.on_host_lost(self.now, n, slot_ix, true);
            }
            for container in engine.starting().filter(|c| !c.released) {
                let slot_ix = self.shared.slot_ix(container.slot_id);
                self.checks.on_host_lost(self.now, n, slot_ix, false);
            }
            self.alive -= 1;
        }
        self.cost.set_alive(self.now, self.alive);
        let text = format!("crash of {killed} hosts");
        self.events.push(ClusterEvent { at: self.now, kind: EventKind::Fault, text: text.clone() });
        let lost = (spec.hosts - killed..spec.hosts).map(|n| HostIx(n as u32));
        self.metrics.marks.push(Mark {
            at: self.now,
            until: None,
            kind: MarkKind::Fault,
            text,
            hosts: lost.collect(),
        });
        self.replicas_by_zone()
    }

    fn balance(&self) -> Balance {
        let left = self.hosts().filter(|host| host.node.is_some());
        Balance::of(left.map(|h| h.engine.containers().filter(|(_, c)| !c.released).count()))
    }

    /// Returns the replica count per service and zone.
    fn replicas_by_zone(&self) -> Vec<Vec<u64>> {
        let zones = self.shared.layout.hosts.iter().map(|site| site.zone).max().unwrap_or(0) + 1;
        let mut counts = vec![vec![0; zones]; self.shared.layout.services.len()];
        for (n, host) in self.hosts().enumerate().filter(|(_, host)| host.node.is_some()) {
            for (_, container) in host.engine.containers().filter(|(_, c)| !c.released) {
                counts[self.shared.slot_ix(container.slot_id).service]
                    [self.shared.layout.hosts[n].zone] += 1;
            }
        }
        counts
    }

    /// Counts services whose zone balance is worse than a central scheduler's. A large imbalance is a violation.
    fn count_unbalanced(&mut self, before: &[Vec<u64>]) -> u64 {
        let mut weights = vec![0; before.first().map_or(0, Vec::len)];
        for (host, site) in self.hosts().zip(&self.shared.layout.hosts) {
            weights[site.zone] += if host.node.is_some() { site.weight() } else { 0 };
        }
        let mut uneven = 0;
        for (n, after) in self.replicas_by_zone().into_iter().enumerate() {
            uneven += u64::from(!zones_are_even(&before[n], &after, &weights, 0));
            if !zones_are_even(&before[n], &after, &weights, 2 + after.iter().sum::<u64>() / 20) {
                let text = format!(
                    "service {n} has {after:?} replicas per zone, and had {:?} after the outage",
                    before[n]
                );
                self.checks.report(self.now, Invariant::ZoneSpread, text);
            }
        }
        uneven
    }
}
