//! Deterministic simulation: runs the real `membership`, `placement` and `node` crates in virtual time against
//! simulated links, disks, engines and operators, replayable from a seed.
//!
//! As in TigerBeetle's simulator, a run has three phases. First, hosts start and operators issue commands. Then faults
//! are injected while safety is checked after every step. Finally, all faults are healed and liveness is required:
//! every slot runs exactly once, and the cluster goes quiet. [`world`] is the event loop, [`faults`] defines the
//! faults, [`checks`] the invariants, and [`run`] the three phases.
//!
//! This crate deliberately contains no product logic. `node::Node` makes every decision; a simulated process only
//! executes its effects.
//!
//! # Glossary
//!
//! | term | meaning |
//! | --- | --- |
//! | schedule | the faults and commands of a random run, as a list that can be saved, shrunk and replayed |
//! | trace | the hash of a run: equal traces mean equal runs |
//! | ground truth | the actual state of containers and disks, regardless of the nodes' views |
//! | check, violation | an invariant tested after every step; a failure of it |
//! | mutant | a node with one deliberate bug, to show that a check detects it |
//! | cohort, fleet | nodes that share one view; a very large cluster of such nodes |
//! | fidelity | whether a run gossips through chitchat itself (`real`) or a model of it (`modelled`) |

pub mod acme_ca;
pub mod baselines;
pub mod checks;
pub mod command;
pub mod compare;
pub mod disk;
pub mod engine;
pub mod faults;
pub mod fidelity;
pub mod fleet;
pub mod from_cluster;
pub mod gossip;
pub mod history;
pub mod host;
pub mod links;
pub mod membership;
pub mod metrics;
pub mod mutants;
pub mod node_core;
pub mod node_factory;
pub mod observation;
pub mod operators;
pub mod outage;
pub mod queue;
pub mod real_gossip;
pub mod report;
pub mod rng;
pub mod run;
pub mod scaling;
pub mod scenario;
pub mod schedule;
pub mod script;
pub mod snapshot;
pub mod soak;
pub mod time;
pub mod trace;
pub mod volumes;
pub mod watch;
pub mod world;
