//! What is demanded of volumes whose data follows their replica once everything is healed: each has one writer, its copies are equal to
//! it, and what was set aside is listed.

use membership::id::NodeId;
use membership::record::Kind;
use node::desired::tenures::Tenure;
use node::slot::{Place, Slot};
use node::spec::{Mode, ServiceSpec};

use super::Run;
use crate::host::Host;
use crate::time::Span;
use crate::volumes::Mark;

/// How long copies may take to be equal once nobody writes: a whole new one, and that it is written down.
const EQUAL: Span = Span::secs(120);

/// Rebalancing waits two minutes before a move, and may first have to build a standby copy.
const MOVE_PAUSE: Span = Span::secs(150);
const MOST_MOVES: usize = 6;

fn parsed(spec: &str) -> Option<ServiceSpec> {
    ServiceSpec::parse(&serde_json::from_str(spec).ok()?).ok()
}

impl Run {
    /// Who writes a volume, as the first host that acts has it on its disk.
    fn tenure(&self, volume: &str) -> Option<Tenure> {
        let host = self.world.hosts.iter().find(|host| host.acts())?;
        let records = host.disk.content().records.values();
        let bodies = records.filter(|record| record.key.kind == Kind::Volume);
        let mut tenures =
            bodies.filter_map(|record| serde_json::from_slice(record.body.as_deref()?).ok());
        tenures.find(|tenure: &Tenure| tenure.volume == volume)
    }

    /// Every disk that had the data of this slot is gone: it waits for good, and nobody can help it.
    pub(super) fn waits_for_data(&self, spec: &str, place: Place) -> bool {
        let Slot::Index(slot) = place.slot else { return false };
        let follows = parsed(spec).and_then(|spec| spec.follows);
        let volume = follows.and_then(|follows| follows.of_slot(slot).ok());
        let Some(tenure) = volume.and_then(|volume| self.tenure(&volume)) else { return false };
        let hosts = || self.world.hosts.iter().filter(|host| host.acts());
        let may_take = |host: &Host| tenure.writer == host.id || tenure.whole.contains(&host.id);
        // An operator may have deleted or changed all of it.
        let has = |host: &Host| {
            host.volumes.here.get(&tenure.volume).is_some_and(|volume| {
                let wrote = tenure.writer == host.id && volume.mark.and_then(Mark::epoch).is_some();
                wrote || volume.seal == Some(volume.fingerprint)
            })
        };
        !hosts().any(may_take) || !hosts().any(has)
    }

    /// In words where it is not so.
    fn copies_are_equal(&self) -> Result<(), String> {
        for (service, (desired, mode, text)) in self.agreed()? {
            let Some(follows) = parsed(&text).and_then(|spec| spec.follows) else { continue };
            if mode != Mode::Replicated {
                continue;
            }
            for slot in 1..=u32::try_from(desired).unwrap_or(u32::MAX) {
                let place = Place { service, slot: Slot::Index(slot) };
                if !self.waits_for_data(&text, place) {
                    for volume in follows.volumes(slot).map_err(|error| error.to_string())? {
                        self.is_copied(&volume, follows.copies, &self.suited(&text).nodes)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn is_copied(&self, volume: &str, copies: u32, suited: &[NodeId]) -> Result<(), String> {
        let hosts = || self.world.hosts.iter().filter(|host| host.acts());
        let writes = |host: &&Host| {
            let mut running = host.engine.containers().filter(|found| found.is_running());
            running.any(|found| found.volumes.iter().any(|it| it == volume))
        };
        let writers: Vec<&Host> = hosts().filter(writes).collect();
        let [writer] = writers[..] else {
            let all: Vec<_> = writers.iter().map(|host| host.ix).collect();
            return Err(format!("{volume} is written on {all:?}"));
        };
        let tenure = self.tenure(volume).ok_or_else(|| format!("nobody writes {volume}"))?;
        let original = writer.volumes.here.get(volume).map(|there| there.last);
        if tenure.writer != writer.id {
            return Err(format!("{} writes {volume}, and {tenure:?} says otherwise", writer.ix));
        }
        let wanted = (copies as usize).min(suited.iter().filter(|id| **id != writer.id).count());
        // A host that the service may not run on keeps its copy while there are too few others.
        let on_suited = tenure.copies.iter().filter(|id| suited.contains(id)).count();
        if on_suited != wanted
            || tenure.copies.len() > copies as usize
            || tenure.whole != tenure.copies
        {
            return Err(format!("{volume} is to have {wanted} copies, and has {tenure:?}"));
        }
        for host in hosts().filter(|host| tenure.copies.contains(&host.id)) {
            let there = host.volumes.here.get(volume);
            let equal = there.is_some_and(|there| {
                Some(there.last) == original && matches!(there.mark, Some(Mark::Copy(_)))
            });
            if !equal {
                let ix = host.ix;
                return Err(format!("{volume} ends with {original:?}, and on {ix} {there:?}"));
            }
        }
        Ok(())
    }

    /// What was set aside is listed by every node; in words where it is not.
    fn asides_are_listed(&self) -> Result<(), String> {
        let hosts = || self.world.hosts.iter().filter(|host| host.acts());
        for host in hosts() {
            let listed = host.process.iter().flat_map(|process| process.core.conflicts());
            let listed: Vec<String> = listed.map(|conflict| conflict.text).collect();
            for other in hosts() {
                let names = other.volumes.kept.iter().filter(|(_, kept)| kept.listed);
                if let Some(name) = names.map(|(name, _)| name).find(|name| {
                    !listed.iter().any(|text| text.contains(&format!("VOLUME {name}:")))
                }) {
                    return Err(format!("{} keeps {name}, and {} lists none", other.ix, host.ix));
                }
            }
        }
        Ok(())
    }

    /// Rebalancing moves one database at a time, with a pause before each. It must come to an end.
    pub(super) fn demand_end_of_moves(&mut self) {
        if !self.world.writes.any {
            return;
        }
        let writers = |run: &Self| -> Vec<_> {
            run.world.hosts.iter().map(|host| run.world.writers(host.ix)).collect()
        };
        for _ in 0..MOST_MOVES {
            let before = writers(self);
            self.pass(MOVE_PAUSE);
            if writers(self) == before {
                return;
            }
        }
        self.checks.found.push(self.world.now, "silence", "databases keep moving".to_owned());
    }

    pub(super) fn demand_equal_copies(&mut self) {
        if !self.world.writes.any {
            return;
        }
        self.world.writes.ended = true;
        if self.until_true(EQUAL, |run| run.copies_are_equal().is_ok()).is_none()
            && let Err(why) = self.copies_are_equal()
        {
            self.checks.found.push(self.world.now, "copies", why);
        }
        if let Err(why) = self.asides_are_listed() {
            self.checks.found.push(self.world.now, "kept data", why);
        }
    }
}
