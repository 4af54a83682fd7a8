//! The sans-IO state machine of a node: `Node::handle(now, Input) -> Effects`.
//!
//! All of a node's behaviour is one function from inputs to effects. It reads no clock, opens no socket and uses no
//! randomness other than its seed, so the daemon and the simulator drive the same code. Inputs mark services dirty. A
//! reconciliation pass then plans each dirty service from scratch, from the cluster view, the desired state and the
//! observed state. This is level-triggered: a lost event delays convergence but does not affect correctness.
//!
//! The modules are layered. Each one depends only on those listed below it:
//!
//! | module | responsibility |
//! | --- | --- |
//! | [`query`] | read-only queries |
//! | `node` | input dispatch, timers and the wiring of the components |
//! | [`what_if`] | what-if plans |
//! | `commands` | validation and execution of operator commands |
//! | [`hosts`] | host provisioning and deprovisioning |
//! | `subsystem` | what each subsystem still needs from a host |
//! | `slots` | claiming, replacing and releasing slots |
//! | `volumes` | volume writers, standby copies and leases |
//! | [`backups`] | which host takes which backup when |
//! | [`certificates`] | ACME certificate ordering and renewal |
//! | `floating` | which floating addresses this host holds |
//! | [`network`] | this host's desired network config |
//! | [`traffic`] | a canary's error rates, and scaling to zero |
//! | [`images`] | image name resolution and image sources |
//! | [`scale`] | autoscaling |
//! | `records` | persisting and replicating records |
//! | `peers` | peer tracking and messaging |
//! | `tasks` | lifecycle of the tasks on this host |
//! | `env` | identity, settings, view and outbox, which are passed to the components above |
//! | [`view`] | this node's view of the cluster |
//! | [`desired`] | desired state, decoded from records |
//! | `agenda` | queue of services to reconcile |

pub(crate) mod agenda;
pub mod backups;
pub mod certificates;
pub(crate) mod commands;
pub mod desired;
mod env;
mod floating;
pub mod hosts;
pub mod images;
pub mod network;
pub(crate) mod node;
pub(crate) mod peers;
mod previous;
pub mod query;
pub(crate) mod records;
pub mod scale;
pub(crate) mod slots;
mod subsystem;
pub(crate) mod tasks;
pub mod traffic;
pub mod view;
pub(crate) mod volumes;
pub mod what_if;

pub use commands::gates::promotion_warning;
pub use commands::holds::hold_for_restore;
pub use commands::join_policy::join_policy_of;
pub use commands::restore::restored_records;
pub use commands::restore_progress::read_restore_progress;
pub use commands::saved_stack::read_saved_stack;
pub use desired::completions::recorded_completions;
pub use desired::derived::released_template;
pub use node::{Node, NodeInit, cohort};
pub use records::pools::PoolCipher;
pub use shoal_model::io::{Effect, Input, Notice};
pub use shoal_model::settings::{HostPool, Settings};
pub use view::facts::Sign;
pub use view::members::{Admission, AdmissionBody, initial_availability_record};
