//! The routes that only the client of shoal 0.7.0 uses, instead of the documented ones.

use super::{ADMIN, Route, post};
use crate::extensions::{self, backup};

#[rustfmt::skip]
pub(super) fn routes() -> Vec<Route> {
    vec![
        post("/shoal/v1/ticket", ADMIN, extensions::single_use_token).change("token create").on_members(),
        post("/shoal/v1/volumes/{name}/take", ADMIN, backup::force_promote).change("volume force-promote"),
    ]
}
