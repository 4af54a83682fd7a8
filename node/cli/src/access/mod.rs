//! The commands for users, namespaces, the audit log and locks.

pub(crate) mod audit;
pub(crate) mod kubeconfig;
pub(crate) mod lock;
pub(crate) mod login;
pub(crate) mod namespaces;
pub(crate) mod users;
