//! Deterministic simulation: runs the real `membership`, `placement` and `shoal-core` crates in virtual time against
//! simulated links, disks, engines and operators, replayable from a seed.
//!
//! As in TigerBeetle's simulator, a run has three phases. First, hosts start and operators issue commands. Then faults
//! are injected while safety is checked after every step. Finally, all faults are healed and liveness is required:
//! every slot runs exactly once, and the cluster goes quiet.
//!
//! This crate deliberately contains no product logic. `shoal_core::Node` makes every decision; a simulated process only
//! executes its effects.
//!
//! # Layers
//!
//! Each module imports only from those below it.
//!
//! | module | contents |
//! | --- | --- |
//! | [`cli`] | subcommands and the live terminal view |
//! | [`report`] | the HTML report and the comparison of two runs |
//! | [`workloads`] | scenarios, random schedules, soak tests, outages and benchmarks |
//! | [`run`] | the three phases of a run, fault injection and simulated operators |
//! | [`metrics`] | timings, replica moves and traffic |
//! | [`checks`] | invariants, and the mutants that test them |
//! | [`world`] | the event loop, hosts and observations |
//! | [`models`] | disks, engines, links, gossip and the interface to the node |
//! | [`kernel`] | virtual time, the event queue, randomness and the trace |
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

pub mod checks;
pub mod cli;
pub mod kernel;
pub mod metrics;
pub mod models;
pub mod report;
pub mod run;
pub mod workloads;
pub mod world;
