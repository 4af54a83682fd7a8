//! Operations that a client performs in several steps, such as a restore. The cluster keeps a record of each until it has
//! finished, so that an interruption is visible on every node.
//!
//! The client holds a lease on the record and renews it. A record without a lease is an interrupted operation.

use std::collections::{BTreeMap, BTreeSet};

use membership::time::{Millis, Wall};
use serde::{Deserialize, Serialize};

/// How long after its last report a client counts as gone.
pub const LEASE: Millis = Millis::from_secs(20);

const MAX_NAME_BYTES: usize = 300;
const MAX_DESCRIPTION_BYTES: usize = 600;
const MAX_REMEDY_BYTES: usize = 2_000;

/// An operation as its client describes it. It is stored, and is part of the API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Such as `restore:db`. A later run with the same name continues the operation.
    pub name: String,
    /// The volume or stack, which decides the namespace. Empty for the whole cluster.
    #[serde(default)]
    pub subject: String,
    /// A noun phrase, such as "the import of volume db".
    pub description: String,
    /// How to finish or undo it: sentences without the last full stop.
    pub remedy: String,
    /// Whether an interruption is an outage even if no service in `stopped` is still stopped.
    #[serde(default)]
    pub is_outage: bool,
    /// The services that it scales to 0, with their previous replica counts.
    #[serde(default)]
    pub stopped: BTreeMap<String, u64>,
    /// If it replaces volumes: the ids of the conflict copies that they had before its first run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub earlier_copies: Option<BTreeSet<String>>,
}

impl Operation {
    /// While an operation of this name exists, the volume's bundle is not backed up.
    pub fn restore_name(volume: &str) -> String {
        format!("restore:{volume}")
    }

    /// While an operation of this name exists, the stack's volumes are not backed up.
    pub fn stack_restore_name(stack: &str) -> String {
        format!("restore-stack:{stack}")
    }

    /// The name of the operation that returns a stack to Compose.
    pub fn return_name(stack: &str) -> String {
        format!("to-compose:{stack}")
    }

    pub fn is_return_to_compose(&self) -> bool {
        self.name == Self::return_name(&self.subject)
    }

    /// # Errors
    /// Names the first text that is too long, or missing.
    pub fn check(&self) -> Result<(), String> {
        for (key, text, lengths) in [
            ("name", &self.name, 1..=MAX_NAME_BYTES),
            ("subject", &self.subject, 0..=MAX_NAME_BYTES),
            ("description", &self.description, 1..=MAX_DESCRIPTION_BYTES),
            ("remedy", &self.remedy, 1..=MAX_REMEDY_BYTES),
        ] {
            if !lengths.contains(&text.len()) || text.contains(char::is_control) {
                let (min, max) = lengths.into_inner();
                return Err(format!(
                    "the {key} of an operation must be one line of {min} to {max} bytes"
                ));
            }
        }
        Ok(())
    }
}

/// The body of an operation's record.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperationRecord {
    pub v: u16,
    pub operation: Operation,
    /// Identifies the run that holds the lease. `None` once that run has given up.
    pub run: Option<String>,
    pub last_seen: Wall,
    /// Whether an earlier run was interrupted.
    pub is_repeat: bool,
}

impl OperationRecord {
    /// A time in the future expires too, so that a wrong clock cannot hide an interruption.
    pub fn is_running(&self, now: Wall) -> bool {
        self.run.is_some() && now.0.abs_diff(self.last_seen.0) < LEASE.0
    }
}

/// How a run has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ending {
    Finished,
    /// It failed, and has changed nothing or undone its changes. What an earlier run has left remains unfinished.
    Unchanged,
    /// It failed halfway.
    Unfinished,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OperationChange {
    /// Fails while another run holds the lease, or that of an operation on the same subject.
    Begin {
        run: String,
        operation: Operation,
    },
    Renew {
        name: String,
        run: String,
    },
    End {
        name: String,
        run: String,
        ending: Ending,
    },
    /// Deletes the record of an interrupted operation.
    Dismiss {
        name: String,
    },
}

impl OperationChange {
    pub fn name(&self) -> &str {
        match self {
            Self::Begin { operation, .. } => &operation.name,
            Self::Renew { name, .. } | Self::End { name, .. } | Self::Dismiss { name } => name,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::notifications::Silence;

    #[test]
    fn the_stored_format_is_fixed_and_older_members_do_not_take_it_for_a_silence() {
        let json = r#"{"v":1,"operation":{"name":"n","subject":"s","description":"d","remedy":"r","is_outage":false,"stopped":{"db":1}},"run":"a","last_seen":5,"is_repeat":true}"#;
        let record: OperationRecord = serde_json::from_str(json).unwrap();
        assert_eq!(serde_json::to_string(&record).unwrap(), json);
        assert!(serde_json::from_str::<Silence>(json).is_err());
    }
}
