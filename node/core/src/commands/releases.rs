//! Commands that begin, renew and end the releases of a stack. A release's specs are copied from the stored services, so they have
//! passed admission.

use std::collections::BTreeSet;

use membership::id::ServiceId;
use membership::record::{Digest, MAX_BODY_BYTES, Record};
use membership::time::{Millis, Now, Wall};
use shoal_model::io::command::{CommandError, Outcome, Reply, conflict, invalid};
use shoal_model::io::releases::{
    Contents, MAX_LISTED, Release, ReleaseChange, ReleaseKind, ReleaseOutcome, ReleaseSpecs,
    ReleaseStep, find_winner, prune,
};
use shoal_model::reason::stored::is_removal;
use shoal_model::slot::{Phase, TaskState, short_text};
use shoal_model::spec::{Mode, ServiceSpec, spec_id, version_id, with_replicas};

use crate::commands::drafter::Drafter;
use crate::commands::operations::refuse_unfinished;
use crate::commands::takeover;
use crate::desired::confirmed_ports;
use crate::desired::notifications::read_targets;
use crate::desired::releases::{
    read_all_releases, read_releases, release_key, services_of, specs_key,
};
use crate::desired::services::Service;
use crate::view::View;

const MAX_STACK_BYTES: usize = 63;
/// In each namespace. It bounds the records that a deployer can write without creating a service.
const MAX_RUNNING: usize = 64;
/// A failure that has left no service keeps its record for this long, so that several members can try to announce it.
const MESSAGE_TIME: Millis = Millis::from_secs(60);

impl Drafter<'_> {
    pub(super) fn change_release(&mut self, change: ReleaseChange, now: Now) -> Outcome {
        let ReleaseChange { stack, id, step } = change;
        let wall = self.peers.schedule_time(self.env, now);
        let stored = read_releases(self.env.view.registers(), &stack);
        let (mut releases, mut records, mut warnings) = (stored.clone(), Vec::new(), Vec::new());
        match step {
            ReleaseStep::Begin { after, kind, author, origin } => {
                check_free(&self.env.view, &stack, &stored, after, wall)?;
                check_no_restore(&self.env.view, &stack, &origin, wall)?;
                let revoked = takeover::by_release(&self.env.view, &stack)?;
                records.extend(self.draft_all(revoked, now)?);
                let origin = short_text(&origin.replace(char::is_control, " "));
                let (started, last_seen) = (wall, wall);
                let base = Release { v: 1, stack, started, last_seen, ..Release::default() };
                records.extend(self.forget_removed_stacks(&base.stack, wall, now)?);
                // `check_free` found no running release, so the lease of any that lacks an outcome has expired.
                for release in releases.iter_mut().filter(|release| release.outcome.is_none()) {
                    release.outcome = Some(ReleaseOutcome::Abandoned);
                }
                records.extend(self.describe_working_stack(&mut releases, &base, now)?);
                let number = releases.last().map_or(0, |latest| latest.number) + 1;
                releases.push(Release { id, number, kind, author, origin, ..base });
            }
            ReleaseStep::Withdraw => {
                releases.retain(|release| release.id != id || release.outcome.is_some());
            }
            ReleaseStep::Renew => _ = renew(&mut releases, id, wall)?,
            ReleaseStep::Fail { reason } => {
                let own = renew(&mut releases, id, wall)?;
                own.reason = short_text(&reason.replace(char::is_control, " "));
                records.extend(self.store_specs(own, now)?);
            }
            ReleaseStep::End { outcome } => {
                let own = renew(&mut releases, id, wall)?;
                own.outcome = Some(outcome);
                if outcome != ReleaseOutcome::Failed {
                    records.extend(self.store_specs(own, now)?);
                    if own.contents.is_none() {
                        warnings.push(format!(
                            "the stack's specs exceed {MAX_BODY_BYTES} bytes, so no rollback can return to this release"
                        ));
                    }
                }
                prune(&mut releases);
                if services_of(self.env.view.services(), &stack).is_empty() {
                    records.clear();
                    // A first deploy can fail before it has created a service. Its message needs the record, but not the specs.
                    releases.retain(|release| {
                        release.id == id && awaits_failure_message(&self.env.view, release)
                    });
                    releases.iter_mut().for_each(|release| release.contents = None);
                    records.extend(self.delete_maintenance_page(&stack, now)?);
                    records.extend(self.draft_all(vec![confirmed_ports::delete(&stack)], now)?);
                }
            }
        }
        // Releases that are all abandoned never end, and must not pile up.
        if releases.len() > 2 * MAX_LISTED {
            prune(&mut releases);
        }
        records.extend(self.replace_releases(&stored, &releases, now)?);
        Ok((records, Reply::Done { warnings }))
    }

    /// Makes sure that a rollback can return to a working stack that was deployed or changed without waiting, or without a release.
    fn describe_working_stack(
        &mut self,
        releases: &mut Vec<Release>,
        base: &Release,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let view = &self.env.view;
        let services = services_of(view.services(), &base.stack);
        if services.is_empty() || !services.iter().all(|service| works(view, service)) {
            return Ok(None);
        }
        let Contents { digest, versions, .. } = contents_of(view, &services);
        // No release is added if the latest one already describes the stack, did not end well, or has a service that is
        // gone.
        if let Some(latest) = releases.last_mut() {
            // A service is often removed only to be created again, for example in another mode.
            let mut earlier = latest.contents.iter().flat_map(|contents| contents.versions.keys());
            if earlier.any(|name| !versions.contains_key(name))
                || !matches!(
                    latest.outcome,
                    Some(ReleaseOutcome::Succeeded | ReleaseOutcome::Unverified)
                )
            {
                return Ok(None);
            } else if latest.digest().is_none_or(|its| its == digest) {
                latest.outcome = Some(ReleaseOutcome::Succeeded);
                return Ok(None);
            }
        }
        // A service is often scaled to zero for maintenance, and a rollback must not return to that.
        if services.iter().any(|service| is_stopped(service)) {
            return Ok(None);
        }
        let mut found = found_release(base, releases.last().map_or(0, |latest| latest.number) + 1);
        let record = self.store_specs(&mut found, now)?;
        releases.push(found);
        Ok(record)
    }

    /// Deletes the history together with the stack's last service, because the specs may have passwords in their variables.
    pub(super) fn forget_releases_with(
        &mut self,
        removed: ServiceId,
        stack: &str,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let (view, wall) = (&self.env.view, self.peers.schedule_time(self.env, now));
        let stored = read_releases(view.registers(), stack);
        if stored.is_empty()
            || stored.iter().any(|release| release.is_running(wall))
            || services_of(view.services(), stack).iter().any(|service| service.id != removed)
        {
            return Ok(Vec::new());
        }
        self.replace_releases(&stored, &[], now)
    }

    /// Deletes the histories that an earlier release, or a client that has gone, has left without a service.
    fn forget_removed_stacks(
        &mut self,
        except: &str,
        wall: Wall,
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let view = &self.env.view;
        let mut leftovers = read_all_releases(view.registers());
        let mut in_use = BTreeSet::from([except.to_owned()]);
        let stacks = view.services().iter().filter_map(|service| service.submitted.stack());
        in_use.extend(stacks.map(str::to_owned));
        let needed = leftovers.iter().filter(|release| {
            release.is_running(wall)
                || wall.since(release.last_seen) < MESSAGE_TIME
                    && awaits_failure_message(view, release)
        });
        in_use.extend(needed.map(|release| release.stack.clone()));
        leftovers.retain(|release| !in_use.contains(&release.stack));
        let stacks = BTreeSet::from_iter(leftovers.iter().map(|release| release.stack.as_str()));
        let mut records =
            self.draft_all(stacks.into_iter().map(confirmed_ports::delete).collect(), now)?;
        records.extend(self.replace_releases(&leftovers, &[], now)?);
        Ok(records)
    }

    /// Copies the stack's specs into the release. It gets no contents if they do not fit into a record.
    fn store_specs(
        &mut self,
        release: &mut Release,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        let services = services_of(self.env.view.services(), &release.stack);
        let specs = services.iter().map(|service| service.api_spec.clone()).collect();
        let specs = ReleaseSpecs { v: 1, services: specs };
        let (key, body) = specs_key(&release.stack, release.id).write(&specs)?;
        if body.as_ref().is_some_and(|body| body.len() > MAX_BODY_BYTES) {
            return Ok(None);
        }
        release.contents = Some(contents_of(&self.env.view, &services));
        self.draft(key.kind, key.id, body, now)
    }

    /// Drafts the records that turn `old` into `new`.
    fn replace_releases(
        &mut self,
        old: &[Release],
        new: &[Release],
        now: Now,
    ) -> Result<Vec<Record>, CommandError> {
        let mut writes = Vec::new();
        for release in new.iter().filter(|release| !old.contains(release)) {
            writes.push(release_key(&release.stack, release.id).write(release)?);
        }
        for Release { stack, id, contents, .. } in old {
            let kept = new.iter().find(|release| release.id == *id);
            if kept.is_none() {
                writes.push(release_key(stack, *id).delete());
            }
            if contents.is_some() && kept.is_none_or(|kept| kept.contents.is_none()) {
                writes.push(specs_key(stack, *id).delete());
            }
        }
        self.draft_all(writes, now)
    }
}

fn awaits_failure_message(view: &View, release: &Release) -> bool {
    release.outcome == Some(ReleaseOutcome::Failed)
        && release.is_deploy_or_rollback()
        && read_targets(view.registers()).iter().any(|target| target.deploys_since.is_some())
}

/// Checks that a release may begin. `after` is the number of the latest release when the client made its plan, or 0.
fn check_free(
    view: &View,
    stack: &str,
    stored: &[Release],
    after: u64,
    wall: Wall,
) -> Result<(), CommandError> {
    if !(1..=MAX_STACK_BYTES).contains(&stack.len()) || stack.contains(char::is_control) {
        return Err(invalid(format!("the name of a stack has 1 to {MAX_STACK_BYTES} bytes")));
    }
    if let Some(running) = stored.iter().find(|release| release.is_running(wall)) {
        return Err(conflict(format!("{} is in progress", running.describe())));
    }
    if stored.last().map_or(0, |latest| latest.number) != after {
        return Err(conflict(format!("stack {stack} has had a release since the plan was made")));
    }
    let namespace_of = |stack: &str| view.services().namespace_of(stack);
    let mut running = read_all_releases(view.registers());
    running.retain(|other| {
        other.is_running(wall) && namespace_of(&other.stack) == namespace_of(stack)
    });
    if running.len() >= MAX_RUNNING {
        return Err(invalid(format!("{MAX_RUNNING} releases are in progress: try again later")));
    }
    Ok(())
}

/// A release would start the services on data that is only partly restored. A removal starts nothing, so it may follow a restore
/// that has failed.
fn check_no_restore(
    view: &View,
    stack: &str,
    origin: &str,
    wall: Wall,
) -> Result<(), CommandError> {
    for restore in view.list_restores_of(stack, wall) {
        if restore.is_running(wall) {
            // After a conflict, a client would at once build and plan again.
            return Err(invalid(format!(
                "{} is in progress: try again when it has finished",
                restore.operation.description
            )));
        } else if !is_removal(origin) {
            return Err(refuse_unfinished(&restore.operation));
        }
    }
    Ok(())
}

/// Extends the lease with which a release locks its stack. A release keeps an expired lease unless another, or a restore, has begun.
fn renew(releases: &mut [Release], id: u32, wall: Wall) -> Result<&mut Release, CommandError> {
    let index = find_holder(releases, id, wall)?;
    releases[index].last_seen = wall;
    Ok(&mut releases[index])
}

/// Returns the index of the release `id`, unless it has ended or another has taken over the stack's lock.
pub(crate) fn find_holder(
    releases: &[Release],
    id: u32,
    wall: Wall,
) -> Result<usize, CommandError> {
    let index = releases.iter().position(|release| release.id == id);
    let index = index.ok_or_else(|| conflict("the stack was removed during this release"))?;
    match find_winner(&releases[index], releases, wall) {
        Some(winner) => Err(conflict(format!("{} has taken over", winner.describe()))),
        None if releases[index].outcome.is_some() => {
            Err(conflict("this release has expired or ended"))
        }
        None => Ok(index),
    }
}

/// Whether a rollback restores its spec. It must not run a job again, or a service whose tasks have all exited successfully.
pub(crate) fn is_restorable(view: &View, service: &Service) -> bool {
    let claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
    let mut claims = claims.map(|(_, claim)| claim).peekable();
    let has_completed = (claims.peek().is_some() || !service.finished.done.is_empty())
        && claims
            .all(|claim| claim.phase == Phase::Complete && claim.task.state == TaskState::Complete);
    service.schedule().is_some() || service.job.is_none() && !has_completed
}

pub(crate) fn contents_of(view: &View, services: &[&Service]) -> Contents {
    let mut contents = Contents::default();
    for service in services {
        if is_restorable(view, service) {
            let mut spec = service.api_spec.parse();
            if service.active().is_some_and(|spec| spec.scale.is_some()) {
                // The autoscaler's count is not part of the version.
                spec = with_replicas(&spec, 0);
            }
            contents.versions.insert(service.name().to_owned(), version_id(&spec));
            // A service that is created again has another position.
            contents.digest ^= spec_id(&spec);
        }
        contents.images.extend(service.task_template.images().map(str::to_owned));
        let files = service.task_template.files().unwrap_or_default();
        contents.assets.extend(files.iter().map(|file| file.id.to_string()));
    }
    contents
}

/// Whether all its tasks have the current spec and are ready, and no watched update is still observing them. Of a job,
/// only a failure counts.
fn works(view: &View, service: &Service) -> bool {
    let (Some(spec), None) = (service.active(), &service.job) else {
        return service.schedule().is_some() || service.ended().failed.is_empty();
    };
    let claims = view.claims().slots(service.id).flat_map(|(_, holders)| holders);
    let mut live = claims.filter(|(node, _)| view.members().holds_claims(*node)).peekable();
    service.paused.is_none()
        && !service.is_being_watched()
        && (live.peek().is_some() || spec.replicas == 0 || !service.finished.done.is_empty())
        && live.all(|(_, claim)| {
            claim.task.template == spec.template && claim.phase != Phase::Starting
        })
}

fn is_stopped(service: &Service) -> bool {
    let has_no_replicas = |spec: &ServiceSpec| {
        spec.mode == Mode::Replicated && spec.replicas == 0 && spec.scale.is_none()
    };
    service.active().is_some_and(has_no_replicas)
}

/// The release that describes a working stack which no earlier release describes. Its id follows from its number, so
/// that two nodes that find the same stack write the same record.
fn found_release(base: &Release, number: u64) -> Release {
    Release {
        id: Digest::of_bytes(&number.to_be_bytes()).0 as u32,
        number,
        kind: ReleaseKind::Found,
        outcome: Some(ReleaseOutcome::Succeeded),
        ..base.clone()
    }
}
