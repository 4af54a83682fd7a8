//! The admission rules of [groups](shoal_model::spec::member_group), and the commands that concern one of their members.

use std::sync::Arc;

use membership::id::NodeId;
use membership::record::Record;
use membership::time::{Now, Wall};
use shoal_model::io::command::{CommandError, Outcome, Reply, conflict, done, invalid, not_found};
use shoal_model::io::event::{Event, EventKind};
use shoal_model::slot::{Slot, SlotId};
use shoal_model::spec::ServiceSpec;
use shoal_model::spec::lifecycle::Lifecycle;
use shoal_model::spec::member_group::{self, LABEL};
use shoal_model::spec::schema::Mount;
use shoal_model::spec::volumes::{VolumeReplication, is_writable};

use crate::commands::drafter::Drafter;
use crate::desired::conflict_copies::{ConflictCopyRecord, Measurements};
use crate::desired::service_records::Hold;
use crate::desired::services::{Service, ServiceBody, Services};
use crate::desired::skipped_members::{self, SKIP_DURATION, SkipBody};
use crate::desired::volumes;
use crate::desired::writer_terms::WriterTerm;
use crate::slots::misplaced::is_forbidden;
use crate::view::View;
use crate::volumes::draft_terms;

/// Returns warnings about update settings that a group ignores, and about data that it does not keep.
///
/// # Errors
/// The spec cannot be a group, or would take the data of a group or of a future group away from its replicas.
pub(super) fn check_member_group(
    view: &View,
    old: Option<&Service>,
    new: &ServiceSpec,
) -> Result<Vec<String>, CommandError> {
    member_group::check(new)?;
    let old = old.and_then(Service::active);
    let was_group = old.is_some_and(|old| old.is_member_group);
    if let (Some(old), true) = (old, was_group || new.is_member_group) {
        check_kept_volumes(old, new)?;
    }
    if !new.is_member_group {
        return Ok(Vec::new());
    }
    let plain = new.plain_volumes();
    // Finds a writable, unreplicated local volume, which would not be separate for each member.
    let common = new.persistent_volumes().find(|name| {
        plain.contains(&name.as_str())
            && is_writable(&new.submitted.task_template, name)
            && volumes::read(view.registers(), name).is_none()
    });
    if let Some(name) = common {
        return Err(invalid(format!(
            "label {LABEL}: each member needs a volume of its own. Use source={name}-{{{{.Task.Slot}}}}, which `shoal deploy` does by itself"
        )));
    }
    let mut configs = new.submitted.update_config.iter().chain([&new.submitted.rollback_config]);
    let is_ignored = configs.any(|config| {
        config.order == "start-first" || config.parallelism.is_some_and(|count| count != 1)
    });
    let mut warnings = Vec::new();
    if is_ignored {
        warnings.push("the members of a group are replaced one at a time and stop-first, whatever the order and the parallelism say".to_owned());
    }
    if !has_readiness_check(new) {
        warnings.push("the members have no readiness probe or health check. Unless the image has one, planned work stops the next member soon after the last has started, even if that has not caught up. Add a health check, or the container label shoal.probe.ready".to_owned());
    }
    if new.replication.is_none() {
        warnings.push("the members have no local volume of their own, so after a crash or a drain one starts on another host without its local data. Keep that data in a named volume".to_owned());
    }
    Ok(warnings)
}

/// Warns if the members that a scale-down leaves are no majority of the present ones. A count of 0 only stops the group.
pub(super) fn scale_down_warning(old: &Service, new: &ServiceSpec) -> Option<String> {
    let (before, after) = (old.active()?.replicas, new.replicas);
    (old.is_member_group() && after > 0 && after <= before / 2).then(|| {
        format!(
            "scaling from {before} to {after} leaves no majority of the members. A program that needs one, such as etcd, stops working unless the others are first removed from its own list of members. Their volumes are kept, so scaling up brings them back"
        )
    })
}

fn has_readiness_check(spec: &ServiceSpec) -> bool {
    let container = spec.submitted.container();
    let test = container.healthcheck.as_ref().and_then(|check| check.test.first());
    let lifecycle = Lifecycle::parse(&container.labels).ok().flatten();
    test.is_some_and(|kind| kind != "NONE")
        || lifecycle.is_some_and(|probes| probes.readiness.is_some() || probes.startup.is_some())
}

/// Refuses to give a mount with data another volume. The replicas would start empty one after another, and a group may
/// take that for its new state.
fn check_kept_volumes(old: &ServiceSpec, new: &ServiceSpec) -> Result<(), CommandError> {
    let names = VolumeReplication::new(&new.submitted, Vec::new(), 0);
    let is_same = |one: &Mount, other: &Mount| {
        let mut slots = old.gaps.slots(old.replicas.max(1));
        slots.all(|slot| names.expand(&one.source, slot) == names.expand(&other.source, slot))
    };
    let mounts = &new.submitted.container().mounts;
    for before in &old.submitted.container().mounts {
        let has_data =
            !before.read_only && old.persistent_volumes().any(|name| *name == before.source);
        if has_data
            && !mounts.iter().any(|after| is_same(before, after))
            && let Some(after) = mounts.iter().find(|after| after.target == before.target)
        {
            return Err(invalid(format!(
                "{} would change from volume {} to {}, so the replicas would start empty. Keep the volume's name. To move the data, remove the service, which keeps its volumes, and use `shoal volume export` and `shoal volume import`",
                before.target, before.source, after.source
            )));
        }
    }
    Ok(())
}

/// Refuses a change after which a member shares its volume with another long-running service. That service's policy and
/// constraints would apply to the member.
pub(super) fn check_member_volumes(after: &Services, new: &Service) -> Result<(), CommandError> {
    for bundle in new.bundles.values().filter(|bundle| bundle.is_shared) {
        let users = bundle.services.iter().filter_map(|id| after.get(*id));
        let users = Vec::from_iter(users.filter(|service| service.job.is_none()));
        let Some(member) = users.iter().find(|service| service.is_member_group()) else { continue };
        // A companion slot mounts the volume of another slot, which here means that two members would share it.
        let is_common =
            member.group_members().any(|slot_id| member.is_companion_slot(slot_id.slot));
        if users.len() > 1 || is_common {
            return Err(invalid(format!(
                "volume {} belongs to a member of the group {}, and no other service or member can mount it. Use a sidecar",
                bundle.name(),
                member.name()
            )));
        }
    }
    Ok(())
}

/// Refuses to start a restored group while a member could undo the restore with its own data. That includes the members that a
/// scale-up would bring back.
pub(super) fn check_resume(view: &View, service: &Service) -> Result<(), CommandError> {
    // This hold keeps the group stopped after a restore that covered only the listed volumes.
    let Some(Hold::RestoredMembers(restored)) = &service.body.hold else { return Ok(()) };
    let has_data = |volume: &String| {
        view.writer_terms().get(volume).is_some_and(|term| {
            !term.starts_empty
                && view.members().get(term.writer).is_some_and(|member| member.is_member())
        })
    };
    let mut left = Vec::new();
    for (index, volumes) in (1..).zip(service.volumes_by_member()) {
        if volumes.iter().any(has_data) && !volumes.iter().any(|name| restored.contains(name)) {
            left.push(service.member_name(Slot::Index(index)));
        }
    }
    if left.is_empty() {
        return Ok(());
    }
    Err(conflict(format!(
        "the data of {} is not restored, and could undo the restore. Run `shoal service replace --force` for each, after scaling the group up if it lacks them. Nothing was changed",
        left.join(", ")
    )))
}

/// Returns the group, and the member's number.
fn find_member(view: &View, slot_id: SlotId) -> Result<(Arc<Service>, u32), CommandError> {
    let service = view.services().snapshot(slot_id.service);
    let service =
        service.ok_or_else(|| not_found(format!("service {} not found", slot_id.service)))?;
    if !service.is_member_group() {
        return Err(invalid(format!(
            "service {} is not a group: it lacks the label {LABEL}=true",
            service.name()
        )));
    }
    let is_member = service.group_members().any(|member| member == slot_id);
    match slot_id.slot {
        Slot::Index(index) if is_member => Ok((service, index)),
        slot => Err(not_found(format!("the group has no member {}", service.member_name(slot)))),
    }
}

/// Returns the reason, if any, to doubt that a member's host is lost.
fn find_doubt(view: &View, name: &str, host: NodeId) -> Option<String> {
    let host_name = view.node_name(host);
    if view.members().holds_claims(host) {
        Some(format!(
            "the host of {name}, {host_name}, is not down. A drain moves the member with its data"
        ))
    } else if !view.members().has_majority() {
        Some(format!("this node cannot reach a majority, so {name} may be running on {host_name}"))
    } else {
        None
    }
}

/// The state of a group, as far as it makes the replacement of one member risky.
struct ReplacementRisks {
    /// The member that is to be replaced passes the group's primary probe.
    is_primary: bool,
    /// The names of the other members that are not ready.
    unready: Vec<String>,
    has_ready_member: bool,
    /// The group has a primary probe, which no other member passes.
    lacks_other_primary: bool,
}

fn describe_missing_primary(name: &str) -> String {
    format!(
        "No other member is the primary, so if {name} starts in that role, the others may copy its empty data"
    )
}

impl ReplacementRisks {
    fn read(view: &View, service: &Service, slot: Slot) -> Self {
        let others = service.group_members().filter(|other| other.slot != slot);
        let (ready, unready): (Vec<_>, Vec<_>) =
            others.partition(|other| view.ready_host(*other).is_some());
        let primaries = view.primary_slots(service.id);
        Self {
            is_primary: primaries.contains(&slot),
            lacks_other_primary: service.primary_name().is_some()
                && service.group_members().any(|other| other.slot != slot)
                && primaries.iter().all(|primary| *primary == slot),
            unready: unready.iter().map(|other| service.member_name(other.slot)).collect(),
            has_ready_member: !ready.is_empty(),
        }
    }

    /// Whether the member is a primary from which another can take over. A group without another ready member is broken.
    fn has_successor(&self) -> bool {
        self.is_primary && self.has_ready_member
    }

    /// Returns whole sentences, each followed by a space.
    fn describe(&self, name: &str) -> String {
        let mut sentences = Vec::new();
        if self.is_primary {
            sentences.push(format!(
                "{name} is the primary, and the others may lack its latest writes. "
            ));
        }
        if !self.unready.is_empty() {
            let verb = if self.unready.len() == 1 { "is" } else { "are" };
            sentences.push(format!(
                "{} {verb} down or not ready, so the group may need {name} for its majority or its data. ",
                self.unready.join(", ")
            ));
        }
        if self.lacks_other_primary && !self.has_successor() {
            sentences.push(format!("{}. ", describe_missing_primary(name)));
        }
        sentences.concat()
    }
}

/// Says where the data of a replaced member remains. A move that has not finished has left a copy on its target.
fn describe_kept_data(view: &View, term: &WriterTerm) -> String {
    let standbys = Vec::from_iter(term.copies.iter().map(|host| view.node_name(*host)));
    let also = if standbys.is_empty() {
        String::new()
    } else {
        format!(". So is the copy of an unfinished move on {}", standbys.join(", "))
    };
    format!(
        "Its old data is kept as a conflict copy on {}, if that host is up or returns{also}. `shoal conflicts ls` lists all such copies",
        view.node_name(term.writer)
    )
}

/// Whether the promotion of the conflict copy `from` on `host` gives a replaced member its own data back.
fn undoes_replacement(view: &View, volume: &str, host: NodeId, from: &str) -> bool {
    let key = ConflictCopyRecord::key(host, from);
    view.writer_terms().get(volume).is_some_and(|term| term.is_replacement())
        && view.registers().get(&key).is_some_and(|record| !record.is_tombstone())
        && !Measurements::read(view.registers(), key.id).is_imported
}

impl Drafter<'_> {
    /// Begins a new generation of the member's volumes. It names the new host at once, so that no data is given up for a
    /// member that could not start.
    pub(super) fn replace_member(&mut self, slot_id: SlotId, force: bool, now: Now) -> Outcome {
        let view = &self.env.view;
        let (service, index) = find_member(view, slot_id)?;
        let name = service.member_name(slot_id.slot);
        if service.is_restored_member(slot_id.slot) {
            return Err(conflict(format!(
                "{name} has the restored data, from which the group is to start. Replace the other members instead. If its host is lost, restore its volumes on another. Nothing was changed"
            )));
        }
        // `latest` is the newest writer term of the member's volumes: the record of the host that last wrote them.
        let bundle = service.bundle_of(slot_id.slot);
        let Some((bundle, latest)) = bundle.and_then(|bundle| Some((bundle, bundle.term()?)))
        else {
            return Err(conflict(format!(
                "{name} has no data, so any host can start it. Nothing was changed"
            )));
        };
        let old_host = latest.writer;
        let risks = ReplacementRisks::read(view, &service, slot_id.slot);
        if !force && let Some(doubt) = find_doubt(view, &name, old_host) {
            return Err(conflict(format!(
                "{doubt}. {}To start {name} empty anyway, use --force. Nothing was changed",
                risks.describe(&name)
            )));
        }
        // The member restarts empty on its old host only if no other can take it, and that host is up and still
        // allowed.
        let can_stay =
            view.members().holds_claims(old_host) && !is_forbidden(view, &service, old_host);
        let host = match view.move_target(&service, index, old_host, |_| false) {
            Some(host) => host,
            None if can_stay => old_host,
            None => {
                return Err(conflict(format!(
                    "no other host can take {name}, because each member needs one of its own. Add a host with `shoal node add`, or check `shoal node ls` and the service's constraints. Nothing was changed"
                )));
            }
        };
        let to = view.node_name(host);
        let awaits_primary =
            risks.has_successor() || view.awaits_primary(&service, slot_id.slot, now.wall);
        let condition = if awaits_primary { ", once another member is the primary" } else { "" };
        let kept = describe_kept_data(view, latest);
        let mut text = format!("{name} starts empty on {to}{condition}. {kept}");
        if !awaits_primary && risks.lacks_other_primary {
            text = format!("{text}. {}", describe_missing_primary(&name));
        }
        // Each volume gets a new writer term, which tells the chosen host to start with it empty.
        let epoch = self.store.next_term_epoch(self.env, self.peers, latest.epoch, now);
        let replace = |term: &WriterTerm| WriterTerm {
            awaits_primary,
            ..term.replaced_on(host, epoch, now.wall)
        };
        let terms = Vec::from_iter(bundle.terms.iter().map(replace));
        let mut records = draft_terms(self.env, self.peers, self.store, &terms, now)?;
        // An earlier skip would end the wait at once.
        if awaits_primary && skipped_members::has_record(self.env.view.registers(), slot_id) {
            records.extend(self.draft_all(vec![skipped_members::key_of(slot_id).delete()], now)?);
        }
        let source = format!("{name} {epoch}");
        let event = Event::new(source, now.wall, EventKind::ObjectUpdated, service.name(), &text);
        self.env.record(event, None);
        Ok((records, Reply::Done { warnings: vec![text] }))
    }

    /// Lets planned work, such as an update or a drain, go on for `SKIP_DURATION` without waiting for this member.
    pub(super) fn skip_member(&mut self, slot_id: SlotId, now: Now) -> Outcome {
        find_member(&self.env.view, slot_id)?;
        let skipped_until = Wall(now.wall.0.saturating_add(SKIP_DURATION.0));
        let write = skipped_members::key_of(slot_id).write(&SkipBody { v: 1, skipped_until })?;
        Ok((self.draft_all(vec![write], now)?, done()))
    }

    /// Holds the group, if any, of the member whose volume gets other data. The data of the other members would undo the restore,
    /// or contradict it. A member that only gets back the data from before its replacement rejoins the others.
    ///
    /// # Errors
    /// The group is running.
    pub(super) fn hold_for_member_restore(
        &mut self,
        volume: &str,
        from: &str,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let view = &self.env.view;
        let found = view.services().member_group_with(volume);
        let Some(service) = found.and_then(|service| view.services().snapshot(service.id)) else {
            return Ok(Vec::new());
        };
        let is_undo = undoes_replacement(view, volume, self.env.me, from);
        // The group is already kept stopped for a restore, so this volume joins the list of restored ones.
        if let Some(Hold::RestoredMembers(restored)) = &service.body.hold
            && !is_undo
            && !restored.iter().any(|name| name == volume)
        {
            let mut restored = restored.clone();
            restored.push(volume.to_owned());
            let hold = Some(Hold::RestoredMembers(restored));
            return self.draft_hold(&service, &ServiceBody { hold, ..service.body.clone() }, now);
        }
        if service.body.hold.is_some() {
            return Ok(Vec::new());
        }
        if service.group_members().next().is_some() {
            return Err(conflict(format!(
                "volume {volume} belongs to a member of the group {0}, which must not join the others with older data. To restore the whole group, run `shoal service scale {0}=0` first. For one lost member, use `shoal service replace`. Nothing was changed",
                service.name()
            )));
        }
        let is_own = |volumes: &Vec<String>| volumes.iter().any(|name| name == volume);
        let mut others =
            service.volumes_by_member().into_iter().filter(|volumes| !is_own(volumes)).flatten();
        // No hold is needed if the member gets its own data back, or if no other member has ever written data.
        if is_undo || !others.any(|name| view.writer_terms().get(&name).is_some()) {
            return Ok(Vec::new());
        }
        let hold = Some(Hold::RestoredMembers(vec![volume.to_owned()]));
        self.draft_hold(&service, &ServiceBody { hold, ..service.body.clone() }, now)
    }
}
