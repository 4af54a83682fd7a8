//! The sending jobs for a bundle in which some volumes have snapshots, and the others are scanned.

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use shoal_replication::{JobFailure, SnapshotOutcome};
use shoal_volume_sync::{Dirs, Error, MixedRound, MixedSource, SentRound};
use tracing::debug;

use super::scan::{MethodCheck, read_frozen};
use crate::{SharedFreezer, failure, millis};

#[derive(Debug)]
pub(super) struct MixedSender {
    pub(super) source: MixedSource,
    method: MethodCheck,
    /// The round that is waiting to be sent.
    round: Option<MixedRound>,
}

impl MixedSender {
    pub(super) fn new(source: MixedSource, scanned: Vec<Dirs>) -> Self {
        Self { source, method: MethodCheck::new(scanned), round: None }
    }

    /// Begins a round. Returns those of the volumes' `indexes` whose writers [`Self::snapshot`] has to freeze.
    pub(super) fn prepare(
        &mut self,
        mut indexes: Vec<usize>,
        is_final: bool,
        max_age: Duration,
    ) -> Result<Vec<usize>, JobFailure> {
        if is_final {
            self.source.distrust_recent();
        } else {
            self.method.run()?;
        }
        self.round = self.source.prepare(max_age).map_err(failure)?;
        indexes.retain(|index| self.round.is_none() && self.source.needs_freeze_of(*index));
        Ok(indexes)
    }

    pub(super) fn snapshot(
        &mut self,
        freezer: &SharedFreezer,
        cgroups: &[PathBuf],
        force: bool,
        limit: Duration,
    ) -> Result<SnapshotOutcome, JobFailure> {
        let taken = match self.round.take() {
            Some(round) => Ok(round),
            None => {
                let source = self.source.lock().map_err(failure)?;
                read_frozen(freezer, cgroups, limit, |frozen, until| source.read(frozen, until))?
            }
        };
        Ok(match taken {
            Ok(round) if round.is_redundant() && !force => {
                self.source.skip(round);
                SnapshotOutcome::Unchanged
            }
            Ok(round) => {
                let (frozen, age) = (millis(round.scanned().frozen_for), millis(round.age()));
                self.round = Some(round);
                SnapshotOutcome::Captured { frozen, age, is_verifying: self.source.is_verifying() }
            }
            Err(failed) => failed,
        })
    }

    /// Also returns the changed bytes of the scanned volumes. The service is down during a final round, so that has no scrub.
    pub(super) fn write_round(
        &mut self,
        is_final: bool,
        out: &mut dyn Write,
    ) -> Result<(SentRound, u64), Error> {
        let round = self.round.take().ok_or(Error::BasisMismatch)?;
        let (frozen, scanned) = (round.scanned().frozen_for, round.scanned().changed_bytes);
        let sent = self.source.write(round, !is_final, out)?;
        debug!(is_final, stood = ?frozen, scanned, read = sent.changed_bytes, "sending a replication round");
        Ok((sent, scanned))
    }
}
