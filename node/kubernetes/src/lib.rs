//! The Kubernetes dialect: objects in and the core's commands out, the core's state in and objects out. It does no IO.
//!
//! One object is one record: a workload is a service that is stored with its object, and any other object is a
//! [document](shoal_model::spec::document). An object is translated once, by the node that takes the write, and its references stay
//! names. There are no controllers: pods, ReplicaSets, events and every status are computed when they are read.
//!
//! | module | responsibility |
//! | --- | --- |
//! | [`deletion`], [`claims`], [`commands`] | the steps of deletions and evictions, and the life cycle of claims |
//! | [`rbac`] | the rights of ServiceAccounts |
//! | [`table`] | the columns of `kubectl get` |
//! | [`view`] | objects, from the core's state |
//! | [`translate`] | specs and definitions, from objects |
//! | [`admit`] | turns a request into a complete and valid object |
//! | [`body`], [`patch`], [`selector`] | request bodies, patches and selectors |
//! | [`manifest`] | the fields of a workload, as types |
//! | [`discovery`], [`resources`], [`schema`] | the resources and their fields |
//! | [`stored`], [`names`] | the stored form of objects, and their names in the core |

pub mod admit;
pub mod body;
pub mod claims;
pub mod commands;
pub mod deletion;
pub mod discovery;
pub mod failure;
pub mod json;
pub mod manifest;
pub mod names;
pub mod patch;
mod quantity;
pub mod rbac;
pub mod resources;
pub mod schema;
pub mod selector;
pub mod stored;
pub mod table;
mod time;
pub mod translate;
pub mod view;

pub use failure::ApiFailure;
pub use resources::Resource;

#[cfg(test)]
mod tests;
