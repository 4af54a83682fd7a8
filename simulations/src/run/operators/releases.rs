//! Operators who run `shoal deploy --prune` and `shoal rollback`. Each drives the product's [`Rollout`] through one host, once per
//! second and with one command at a time, and leaves a log for the checks.

use std::collections::{BTreeMap, BTreeSet};

use membership::time::{Instant, Millis};
use shoal_core::Node;
use shoal_model::io::answers::ServiceInfo;
use shoal_model::io::command::{Command, CommandError, CommandErrorKind, Reply};
use shoal_model::io::progress::ServiceProgress;
use shoal_model::io::releases::{ReleaseChange, ReleaseKind, ReleaseStep, find_rival};
use shoal_model::spec::registry_auth::AuthChange;
use shoal_release::{Action, Options, Rollout, Timeout, Verdict, WriteError};

use super::stacks::{STACK, StackPlan, StackService};
use super::{CommandNo, Operators};
use crate::kernel::time::{At, Span};
use crate::models::engine::Boot;
use crate::models::links::HostIx;
use crate::world::World;

const RENEW_INTERVAL: Span = Span::secs(5);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Request<'f> {
    /// `None` for a rollback.
    pub(crate) file: Option<&'f [StackService]>,
    pub(crate) timeout: Timeout,
    /// The operator dies instead of making a further change.
    pub(crate) max_writes: usize,
    /// The operator presses Ctrl-C instead of dying.
    pub(crate) interrupts: bool,
}

impl<'f> Request<'f> {
    /// The timeout is short, so that releases fail and go back while the faults last.
    pub(crate) fn new(file: Option<&'f [StackService]>) -> Self {
        Self {
            file,
            timeout: Timeout::Total(Millis::from_secs(30)),
            max_writes: usize::MAX,
            interrupts: false,
        }
    }
}

/// What one operator has done.
#[derive(Clone, Debug)]
pub(crate) struct ReleaseLog {
    pub(crate) on: HostIx,
    pub(crate) began: At,
    pub(crate) last_active: At,
    /// The hosts that could not be asked for their claims.
    pub(crate) unreachable: BTreeSet<HostIx>,
    /// When it found no rival.
    pub(crate) locked: Option<At>,
    /// When it last sent a change of a service.
    pub(crate) last_write: Option<At>,
    pub(crate) has_failed_write: bool,
    /// Set once the end of the release is acknowledged.
    pub(crate) verdict: Option<Verdict>,
}

/// The meaning of the reply that a client awaits.
#[derive(Debug)]
enum Awaited {
    Begin,
    Renew,
    Action(Action),
    End(Verdict),
}

#[derive(Debug)]
pub(super) struct Client {
    /// The position of its log, which is also the id of its release.
    index: usize,
    on: HostIx,
    boot: Boot,
    plan: StackPlan,
    options: Options,
    writes_left: usize,
    interrupts: bool,
    rollout: Option<Rollout>,
    renewed: At,
    awaited: Option<(CommandNo, Awaited)>,
}

fn instant(world: &World) -> Instant {
    Instant(world.now.since(At::ZERO).as_ms())
}

fn node_of(world: &World, on: HostIx) -> Option<&Node> {
    Some(world.hosts[on.i()].core()?.node())
}

fn read_progress(node: &Node) -> Vec<ServiceProgress> {
    node.stack_services(STACK).into_iter().filter_map(|id| node.progress(id)).collect()
}

impl Client {
    fn id(&self) -> u32 {
        self.index as u32
    }

    fn command(&self, step: ReleaseStep) -> Command {
        Command::Release(ReleaseChange { stack: STACK.to_owned(), id: self.id(), step })
    }

    /// Asks every reachable member for its releases. Returns whether none of them rules out the claim.
    fn confirm_claim(&self, world: &World, log: &mut ReleaseLog) -> Option<bool> {
        let known = node_of(world, self.on)?.releases(STACK);
        let own = known.iter().find(|release| release.id == self.id())?;
        let mut theirs = Vec::new();
        for host in &world.hosts {
            let is_connected = world.usable(self.on, host.ix).is_some()
                && world.effective_links().both_ways(self.on, host.ix);
            match host.core() {
                Some(core) if host.is_active() && (host.ix == self.on || is_connected) => {
                    theirs.extend(core.releases(STACK));
                }
                _ => _ = log.unreachable.insert(host.ix),
            }
        }
        let wall = world.hosts[self.on.i()].now(world.now).wall;
        Some(find_rival(own, &known, &theirs, wall).is_none())
    }

    /// Returns `None` if the operator dies instead.
    fn next_action(&mut self) -> Option<Option<Action>> {
        let rollout = self.rollout.as_mut()?;
        if matches!(rollout.next_action(), Some(Action::Submit(_) | Action::Remove(_))) {
            match self.writes_left.checked_sub(1) {
                Some(left) => self.writes_left = left,
                None if self.interrupts => rollout.interrupt(),
                None => return None,
            }
        }
        Some(rollout.next_action())
    }
}

impl Operators {
    /// Plans a release and claims the stack. Returns the position of its log, unless there is no plan.
    pub(crate) fn begin_release(
        &mut self,
        world: &mut World,
        on: HostIx,
        request: Request<'_>,
    ) -> Option<usize> {
        let Request { file, timeout, max_writes, interrupts } = request;
        let (node, boot) = (node_of(world, on)?, world.hosts[on.i()].process.as_ref()?.boot);
        let history = node.release_history(STACK);
        let (plan, kind) = match file {
            Some(file) => (StackPlan::request(world, on, file), ReleaseKind::Deploy),
            None => {
                let target = history.rollback_target()?;
                let specs = node.release_specs(STACK, target.id)?;
                (StackPlan::of_rollback(world, on, specs), ReleaseKind::Rollback(target.number))
            }
        };
        let (index, is_rollback) = (self.releases.len(), file.is_none());
        let mut client = Client {
            index,
            on,
            boot,
            plan: plan.ok()?,
            options: Options { timeout, detach: false, is_rollback, may_go_back: true },
            writes_left: max_writes,
            interrupts,
            rollout: None,
            renewed: world.now,
            awaited: None,
        };
        self.releases.push(ReleaseLog {
            on,
            began: world.now,
            last_active: world.now,
            unreachable: BTreeSet::new(),
            locked: None,
            last_write: None,
            has_failed_write: false,
            verdict: None,
        });
        let (author, origin) = (format!("operator {index}"), on.to_string());
        let begin = ReleaseStep::Begin { after: history.latest_number(), kind, author, origin };
        client.awaited = Some((self.command(world, on, client.command(begin)), Awaited::Begin));
        self.clients.push(client);
        Some(index)
    }

    pub(crate) fn continue_releases(
        &mut self,
        world: &mut World,
        replies: &BTreeMap<CommandNo, Result<Reply, CommandError>>,
    ) {
        for mut client in std::mem::take(&mut self.clients) {
            self.releases[client.index].last_active = world.now;
            let host = &world.hosts[client.on.i()];
            if !host.runs(client.boot) {
                continue;
            }
            let reply = client.awaited.as_ref().map(|(command, _)| replies.get(command));
            if !host.is_active() || matches!(reply, Some(None)) {
                self.clients.push(client);
                continue;
            }
            let error = reply.flatten().and_then(|result| result.as_ref().err());
            if self.handle_reply(world, &mut client, error).is_some()
                && self.advance(world, &mut client).is_some()
            {
                self.clients.push(client);
            }
        }
    }

    pub(crate) fn is_releasing(&self) -> bool {
        !self.clients.is_empty()
    }

    /// All operators who are running a release die.
    pub(crate) fn abort_releases(&mut self) {
        self.clients.clear();
    }

    /// Returns `None` if the client exits.
    fn handle_reply(
        &mut self,
        world: &mut World,
        client: &mut Client,
        error: Option<&CommandError>,
    ) -> Option<()> {
        let (log, now) = (&mut self.releases[client.index], instant(world));
        match client.awaited.take().map(|(_, awaited)| awaited) {
            None => {}
            // A failed renewal matters only once another release has taken over.
            Some(Awaited::Renew) => client.renewed = world.now,
            Some(Awaited::Begin) => {
                if error.is_some() || client.confirm_claim(world, log) != Some(true) {
                    if error.is_none_or(|error| error.kind == CommandErrorKind::NotStored) {
                        self.command(world, client.on, client.command(ReleaseStep::Withdraw));
                    }
                    return None;
                }
                log.locked = Some(world.now);
                let steps = std::mem::take(&mut client.plan.steps);
                let progress = read_progress(node_of(world, client.on)?);
                client.rollout = Some(Rollout::new(steps, client.options, now, progress));
            }
            Some(Awaited::Action(action)) => {
                log.has_failed_write |= error.is_some();
                let error = error.map(|error| WriteError {
                    message: error.message.clone(),
                    may_be_stored: error.kind == CommandErrorKind::NotStored,
                });
                client.rollout.as_mut()?.report(now, &action, error.map_or(Ok(()), Err));
            }
            Some(Awaited::End(verdict)) => {
                log.verdict = error.is_none().then_some(verdict);
                return None;
            }
        }
        Some(())
    }

    /// Observes the services, and sends the next command if there is one. Returns `None` if the client exits.
    fn advance(&mut self, world: &mut World, client: &mut Client) -> Option<()> {
        let (on, now) = (client.on, instant(world));
        let node = node_of(world, on)?;
        node.check_release(STACK, client.id(), world.hosts[on.i()].now(world.now).wall).ok()?;
        client.rollout.as_mut()?.observe(now, read_progress(node));
        if world.now.since(client.renewed) >= RENEW_INTERVAL {
            let command = self.command(world, on, client.command(ReleaseStep::Renew));
            client.awaited = Some((command, Awaited::Renew));
        } else if let Some(action) = client.next_action()? {
            match self.send_action(world, client, &action) {
                Some(command) => client.awaited = Some((command, Awaited::Action(action))),
                None => {
                    self.releases[client.index].has_failed_write = true;
                    let message = "the service does not exist".to_owned();
                    let error = WriteError { message, may_be_stored: false };
                    client.rollout.as_mut()?.report(now, &action, Err(error));
                }
            }
        } else if let Some(verdict) = client.rollout.as_ref()?.verdict() {
            let end = client.command(ReleaseStep::End { outcome: verdict.outcome() });
            client.awaited = Some((self.command(world, on, end), Awaited::End(verdict)));
        }
        Some(())
    }

    /// Returns `None` if the service is gone.
    fn send_action(
        &mut self,
        world: &mut World,
        client: &Client,
        action: &Action,
    ) -> Option<CommandNo> {
        let on = client.on;
        let name = match action {
            Action::RecordFailure(reason) => {
                let fail = client.command(ReleaseStep::Fail { reason: reason.clone() });
                return Some(self.command(world, on, fail));
            }
            Action::Submit(name)
            | Action::Remove(name)
            | Action::Restore(name)
            | Action::Revert(name) => name,
        };
        self.releases[client.index].last_write = Some(world.now);
        let spec = client.plan.specs.get(name).cloned();
        let Some(stored @ &ServiceInfo { id, .. }) = client.plan.stored.get(name) else {
            return Some(self.create(world, on, spec?));
        };
        let (version, auth) = (node_of(world, on)?.service(id)?.version, AuthChange::Keep);
        let command = match action {
            Action::Remove(_) => return Some(self.remove(world, on, id)),
            Action::Restore(_) => {
                Command::RevertService { id, version, spec: stored.spec.text().parse(), auth }
            }
            Action::Revert(_) => Command::RollbackService { id, version },
            _ if client.options.is_rollback => {
                Command::RevertService { id, version, spec: spec?, auth }
            }
            _ => Command::UpdateService { id, version, spec: spec?, auth },
        };
        Some(self.command(world, on, command))
    }
}
