//! WHAT this host does next: `Node::handle(now, Input) -> Effects`.
//!
//! The whole behaviour of a node is one function from inputs to effects. It reads no clock, opens no
//! socket and draws no randomness of its own, so the daemon and the simulator drive the very same
//! code. Inputs mark services dirty; one pass plans each dirty service from scratch against the view,
//! the desired and the observed state (level-triggered: a lost event costs time, never correctness).
//!
//! Each folder is a room that answers one question. From the top floor down, and a room uses what is below it:
//!
//! | room | question |
//! | --- | --- |
//! | [`replication`] | how is the data of volumes moved? A state machine of its own, beside the node |
//! | `node` | what happens next, and which room hears of it? |
//! | [`foresight`], [`query`] | what would happen? what do readers see? |
//! | `commands` | what do operators ask? |
//! | [`hosts`] | which further hosts shall exist? |
//! | `slots` | which slots does this node take, replace or give up? |
//! | `volumes` | whose is a volume, and who keeps copies? |
//! | [`certificates`] | who orders which certificate? |
//! | [`network`] | which networks does this host need? |
//! | [`images`] | what does an image's name stand for, and who has it? |
//! | [`scale`] | how many replicas does the load ask for? |
//! | `records` | how does a change get to two disks? |
//! | `peers` | who is there, and what are they told? |
//! | `tasks` | what runs on this host? |
//! | [`view`] | what does this node believe? |
//! | [`desired`] | what do the records say? |
//! | `agenda` | which services are looked at next? |
//! | [`io`] | what goes in, what comes out? |
//! | [`spec`] | what did the operator write? |
//! | [`slot`], `settings` | the words; the patience |

pub(crate) mod agenda;
pub mod certificates;
pub(crate) mod commands;
pub mod desired;
pub mod foresight;
pub mod hosts;
pub mod images;
pub mod io;
pub mod network;
pub(crate) mod node;
pub(crate) mod peers;
pub mod query;
pub(crate) mod records;
pub mod replication;
pub mod scale;
mod settings;
pub mod slot;
pub(crate) mod slots;
pub mod spec;
pub(crate) mod tasks;
pub mod view;
pub(crate) mod volumes;

pub use commands::entry::entry_of;
pub use desired::completions::recorded_ends;
pub use io::{Effect, Input, Notice};
pub use node::{Node, Start, cohort};
pub use settings::{Pool, Settings};
pub use spec::MAX_JOB_SLOTS;
pub use tasks::placeholders::check_templates;
pub use view::facts::Sign;
pub use view::members::{Admission, AdmissionBody, joining_as};
