//! The types that all parts of a node share: service specs, users and their policies, and the core's inputs and effects.
//! No IO.

pub mod access;
pub mod drain_labels;
pub mod durations;
pub mod heartbeat;
pub mod images;
pub mod io;
pub mod lifecycle;
pub mod percent;
pub mod reason;
pub mod record_keys;
pub mod rfc3339;
pub mod settings;
pub mod slot;
pub mod spec;
pub mod stack_record;
pub mod subnet;
pub mod terminal;
pub mod timing;
pub mod units;
