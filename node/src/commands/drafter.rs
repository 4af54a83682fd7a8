//! The context of the commands whose only result is a set of new records.

use membership::record::{Kind, Record};
use membership::time::Now;

use crate::env::Env;
use crate::io::command::CommandError;
use crate::peers::state::Peers;
use crate::records::Records;

/// Validates commands against the view and drafts their records.
pub(crate) struct Drafter<'a> {
    pub env: &'a mut Env,
    /// Provides the cluster's median clock, which timestamps the records.
    pub peers: &'a Peers,
    pub store: &'a mut Records,
}

impl Drafter<'_> {
    /// See [`Records::draft`].
    pub(super) fn draft(
        &mut self,
        kind: Kind,
        id: u128,
        body: Option<Vec<u8>>,
        now: Now,
    ) -> Result<Option<Record>, CommandError> {
        self.store.draft(self.env, self.peers, kind, id, body, now)
    }
}
