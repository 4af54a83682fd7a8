//! Graceful process exits, as in `shoal up`: the node prepares, is polled until nothing is pending, and exits.

use node::io::command::{Command, Maintenance};
use node::io::{CommandId, Input};

use super::{Event, World};
use crate::kernel::time::{At, Span};
use crate::models::engine::Boot;
use crate::models::links::HostIx;
use crate::world::observation::Observation;

/// The ID of the prepare commands.
pub(super) const PREPARE: CommandId = CommandId(u64::MAX - 2);
const POLL: Span = Span::ms(200);
/// After these timeouts the process exits even if work is pending.
const SHUTDOWN_TIME: Span = Span::secs(300);
const RESTART_TIME: Span = Span::secs(15);

/// A graceful exit in progress.
#[derive(Clone, Copy, Debug)]
pub struct Exit {
    maintenance: Maintenance,
    deadline: At,
    /// How long the host or process stays down afterwards.
    downtime: Span,
}

impl World {
    /// Shuts the host down gracefully and boots it after `downtime`. Returns false if shoal is not running, frozen or
    /// already exiting.
    pub fn shut_down(&mut self, ix: HostIx, downtime: Span) -> bool {
        let deadline = self.now + SHUTDOWN_TIME;
        self.begin_exit(ix, Exit { maintenance: Maintenance::Shutdown, deadline, downtime })
    }

    /// Sends SIGTERM to shoal and restarts it `downtime` after it has exited.
    pub fn restart_process(&mut self, ix: HostIx, downtime: Span) -> bool {
        let deadline = self.now + RESTART_TIME;
        self.begin_exit(ix, Exit { maintenance: Maintenance::Restart, deadline, downtime })
    }

    fn begin_exit(&mut self, ix: HostIx, exit: Exit) -> bool {
        let process = self.hosts[ix.i()].process.as_mut();
        let Some(process) = process.filter(|it| !it.frozen && it.exit.is_none()) else {
            return false;
        };
        process.exit = Some(exit);
        let boot = process.boot;
        if exit.maintenance == Maintenance::Shutdown {
            self.observations.push(Observation::ShutdownBegan { host: ix });
        }
        self.prepare_exit(ix, boot, exit);
        true
    }

    fn prepare_exit(&mut self, ix: HostIx, boot: Boot, exit: Exit) {
        let command = match exit.maintenance {
            Maintenance::Shutdown => Command::PrepareShutdown,
            _ => Command::PrepareRestart,
        };
        self.feed(ix, Input::Command { id: PREPARE, command });
        self.later(POLL, Event::Exit { host: ix, boot });
    }

    pub(super) fn poll_exit(&mut self, ix: HostIx, boot: Boot) {
        let process = self.hosts[ix.i()].process.as_ref().filter(|it| it.boot == boot);
        let Some((process, exit)) = process.and_then(|it| Some((it, it.exit?))) else { return };
        let is_ready = !process.frozen && process.core.pending(exit.maintenance).is_empty();
        if !is_ready && self.now < exit.deadline {
            return self.prepare_exit(ix, boot, exit);
        }
        if exit.maintenance == Maintenance::Shutdown {
            self.observations.push(Observation::ShutdownEnded { host: ix });
            self.end_process(ix);
            self.with_engine(ix, |engine, rng, out| engine.stop(true, rng, out));
            self.power_off(ix);
            self.later(exit.downtime, Event::PowerBack { host: ix });
        } else {
            self.kill_process(ix, Some(exit.downtime));
        }
        self.observations.push(Observation::Disturbed);
    }
}
