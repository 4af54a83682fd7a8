//! The same crates in virtual time: the real `membership`, `placement` and `node` against simulated
//! links, disks, engines and operators, replayed from a seed.
//!
//! A run has three acts, as TigerBeetle's simulator has: hosts come up and operators work; faults
//! strike while safety is checked after every step; then everything is healed and liveness is
//! demanded: every slot exactly once, and then silence. [`world`] is the machinery, [`faults`] what can
//! go wrong, [`checks`] what must hold, [`run`] the three acts.
//!
//! Deliberately absent: any decision of the product. What a node does is done by `node::Node`; a
//! simulated process only carries its effects out.
//!
//! # Words
//!
//! | word | meaning |
//! | --- | --- |
//! | schedule | the faults and commands of a random run as a list that can be saved, cut and replayed |
//! | trace | the fingerprint of a run: equal traces, equal runs |
//! | truth | what really runs and is stored, whatever nodes believe |
//! | check, violation | what must hold after every step; that it did not |
//! | mutant | a node that is broken on purpose in one way, to see a check find it |
//! | cohort, fleet | nodes that share one view; a very large cluster of them |
//! | sheet | the figures of a run |
//! | fidelity | whether chitchat itself carries facts in a run (`real`), or a model of it (`modelled`) |

pub mod authority;
pub mod chance;
pub mod checks;
pub mod command;
pub mod compare;
pub mod core;
pub mod cores;
pub mod disk;
pub mod engine;
pub mod faults;
pub mod fidelity;
pub mod figures;
pub mod fleet;
pub mod from_cluster;
pub mod gossip;
pub mod history;
pub mod host;
pub mod links;
pub mod membership;
pub mod mutants;
pub mod operators;
pub mod outage;
pub mod peers;
pub mod queue;
pub mod real_gossip;
pub mod report;
pub mod run;
pub mod scaling;
pub mod scenario;
pub mod scene;
pub mod schedule;
pub mod script;
pub mod seen;
pub mod soak;
pub mod time;
pub mod trace;
pub mod volumes;
pub mod watch;
pub mod world;
