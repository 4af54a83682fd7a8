//! Commands that change notification targets, their logs, and silences.

use membership::record::{Key, Record};
use membership::time::{Millis, Now, Wall};
use rand::RngExt;
use shoal_model::io::command::{CommandError, Outcome, conflict, done, invalid, not_found};
use shoal_model::io::notifications::{
    DeliveryLog, NotificationChange, NotificationSettings, NotificationTarget, Silence,
};

use crate::certificates::status::list_certificates;
use crate::commands::drafter::Drafter;
use crate::desired::notifications::{
    decode_target, log_key, read_log, read_silences, read_targets, silence_key, target_key,
};
use crate::desired::typed_keys::Write;
use crate::records::json_body;
use crate::view::View;

const MAX_TARGETS: usize = 64;
const MAX_SILENCES: usize = 256;
const MAX_SILENCE: Millis = Millis::from_secs(30 * 86_400);

impl Drafter<'_> {
    pub(super) fn change_notifications(&mut self, change: NotificationChange, now: Now) -> Outcome {
        let (view, wall) = (&self.env.view, self.peers.schedule_time(self.env, now));
        let writes = match change {
            NotificationChange::Add { settings, origin, url, deploys } => {
                check_new_target(view, &settings, deploys)?;
                let (id, url) = (self.env.rng.random::<u64>().max(1), url.bytes().to_vec());
                let deploys_since = deploys.then_some(wall);
                let target = NotificationTarget {
                    v: 1,
                    id,
                    settings,
                    origin,
                    url,
                    is_paused: false,
                    deploys_since,
                };
                vec![(target_key(&target.settings.name), json_body(&target)?)]
            }
            NotificationChange::Remove { name } => {
                vec![(target_key(&name), None), log_key(find_target(view, &name)?.id).delete()]
            }
            NotificationChange::SetPaused { name, is_paused } => {
                let target = NotificationTarget { is_paused, ..find_target(view, &name)? };
                vec![(target_key(&name), json_body(&target)?)]
            }
            NotificationChange::Silence { subject, duration } => {
                add_silence(view, subject, duration, wall)?
            }
            NotificationChange::Unsilence { subject } => {
                if read_silences(view.registers()).iter().all(|other| other.subject != subject) {
                    return Err(not_found(format!(
                        "{subject:?} is not silenced: `shoal notify ls` lists the silences"
                    )));
                }
                vec![silence_key(&subject).delete()]
            }
            NotificationChange::MergeLog { target, log } => {
                self.merge_delivery_log(target, log, now);
                Vec::new()
            }
        };
        Ok((self.draft_all(writes, now)?, done()))
    }

    /// Does not wait for a second disk, because the notifier repeats the command until it reads the result.
    fn merge_delivery_log(&mut self, target: u64, mut log: DeliveryLog, now: Now) {
        let registers = self.env.view.registers();
        if read_targets(registers).iter().any(|known| known.id == target) {
            log.merge(&read_log(registers, target));
            let Key { kind, id } = log_key(target).untyped();
            self.store.write_own(self.env, self.peers, kind, id, &log, now);
        }
    }
}

fn find_target(view: &View, name: &str) -> Result<NotificationTarget, CommandError> {
    view.registers().get(&target_key(name)).and_then(decode_target).ok_or_else(|| {
        not_found(format!("there is no notification target {name:?}: `shoal notify ls` lists them"))
    })
}

fn check_new_target(
    view: &View,
    settings: &NotificationSettings,
    deploys: bool,
) -> Result<(), CommandError> {
    settings.check().map_err(invalid)?;
    if deploys && settings.heartbeat_secs.is_some() {
        return Err(invalid("a heartbeat has no messages, so it cannot announce deploys"));
    }
    if let Some(name) = &settings.namespace
        && view.access().namespaces.get(name).is_none()
    {
        return Err(not_found(format!(
            "there is no namespace {name:?}: `shoal namespace ls` lists them"
        )));
    }
    if find_target(view, &settings.name).is_ok() {
        return Err(conflict(format!(
            "notification target {} already exists. To change it, remove it and add it again",
            settings.name
        )));
    }
    if read_targets(view.registers()).len() >= MAX_TARGETS {
        return Err(conflict(format!(
            "a cluster can have at most {MAX_TARGETS} notification targets"
        )));
    }
    Ok(())
}

/// Mutes the notifications about `subject` for a time. Also deletes the silences that have expired.
fn add_silence(
    view: &View,
    subject: String,
    duration: Millis,
    wall: Wall,
) -> Result<Vec<Write>, CommandError> {
    if duration == Millis::ZERO || duration > MAX_SILENCE {
        return Err(invalid("a silence must last between 1s and 30d"));
    }
    if !is_known_subject(view, &subject, wall) {
        return Err(not_found(format!(
            "no service, host, replicated volume, namespace, floating address, certificate or notification target is named {subject:?}"
        )));
    }
    let others =
        read_silences(view.registers()).into_iter().filter(|other| other.subject != subject);
    let (active, expired): (Vec<_>, Vec<_>) = others.partition(|other| other.until > wall);
    if active.len() >= MAX_SILENCES {
        return Err(conflict(format!("a cluster can have at most {MAX_SILENCES} silences")));
    }
    let silence = Silence { v: 1, subject, until: Wall(wall.0.saturating_add(duration.0)) };
    let mut writes = vec![silence_key(&silence.subject).write(&silence)?];
    writes.extend(expired.iter().map(|other| silence_key(&other.subject).delete()));
    Ok(writes)
}

fn is_known_subject(view: &View, name: &str, wall: Wall) -> bool {
    let mut hosts = view.members().iter().map(|(_, member)| member);
    name == Silence::EVERYTHING
        || view.services().iter().any(|service| service.name() == name)
        || hosts.any(|host| host.settings.name.clone().unwrap_or_else(|| host.name()) == name)
        || view.writer_terms().get(name).is_some()
        || view.access().namespaces.get(name).is_some()
        || view.access().addresses.iter().any(|spec| spec.address.to_string() == name)
        || find_target(view, name).is_ok()
        || list_certificates(view, wall).iter().any(|certificate| certificate.name == name)
}

/// Pauses the targets among restored records. The new cluster may be a drill: its alerts would look like those of the
/// original cluster, and its heartbeat would hide that cluster's failure.
pub(super) fn pause_notifications(records: &mut [Record]) -> Result<(), CommandError> {
    for record in records {
        if let Some(target) = decode_target(record) {
            record.body = json_body(&NotificationTarget { is_paused: true, ..target })?;
        }
    }
    Ok(())
}
