//! The four kinds of patch.

mod field_set;
mod ownership;
mod strategic;

use std::collections::{BTreeMap, BTreeSet};

use json_patch::{Patch, PatchOperation};
use serde_json::Value;

pub(crate) use ownership::{Applied, KUBECTL, LAST_APPLIED, Owners};

use crate::body::MAX_BYTES;
use crate::failure::ApiFailure;
use crate::json::plain;
use crate::schema::Type;

const MAX_OPERATIONS: usize = 10_000;
/// Each can double the size or the depth of an object.
const MAX_COPIES: usize = 16;
const MAX_PATH_DEPTH: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchKind {
    /// RFC 6902.
    Json,
    /// RFC 7386.
    Merge,
    Strategic,
}

/// # Errors
/// The patch is malformed, or does not fit the object.
pub fn patch(
    kind: PatchKind,
    of: &'static Type,
    mut object: Value,
    patch: &Value,
) -> Result<Value, ApiFailure> {
    match kind {
        PatchKind::Json => apply_operations(&mut object, patch)?,
        _ if !patch.is_object() => {
            return Err(ApiFailure::bad_request("the patch is not an object"));
        }
        PatchKind::Merge => json_patch::merge(&mut object, patch),
        PatchKind::Strategic => {
            object = strategic::merge(Some(of), object, patch).map_err(ApiFailure::bad_request)?
        }
    }
    Ok(object)
}

fn apply_operations(object: &mut Value, patch: &Value) -> Result<(), ApiFailure> {
    let Patch(operations) = serde::Deserialize::deserialize(patch)
        .map_err(|error| ApiFailure::bad_request(format!("invalid JSON patch: {error}")))?;
    let copies = |operation: &&PatchOperation| {
        matches!(operation, PatchOperation::Copy(_) | PatchOperation::Move(_))
    };
    let too_large = || {
        ApiFailure::new(
            413,
            format!(
                "a JSON patch has at most {MAX_OPERATIONS} operations, of which {MAX_COPIES} copy or move, and its result at most {MAX_BYTES} bytes"
            ),
        )
    };
    if operations.len() > MAX_OPERATIONS || operations.iter().filter(copies).count() > MAX_COPIES {
        return Err(too_large());
    }
    for operation in &operations {
        if operation.path().count() > MAX_PATH_DEPTH {
            return Err(ApiFailure::bad_request(
                "a path in the JSON patch is deeper than any field",
            ));
        }
        json_patch::patch_unsafe(object, std::slice::from_ref(operation)).map_err(|error| {
            ApiFailure::new(
                422,
                format!(
                    "the JSON patch cannot be applied at {:.200}: {}",
                    error.path.as_str(),
                    error.kind
                ),
            )
        })?;
        if copies(&operation) && object.to_string().len() > MAX_BYTES {
            return Err(too_large());
        }
    }
    Ok(())
}

/// Identifies an item of a list by these fields.
fn key_of(item: &Value, keys: &[&str]) -> String {
    let part = |key: &&str| match (*key, &item[*key]) {
        ("protocol", Value::Null) => "TCP".to_owned(),
        (_, value) => plain(value),
    };
    Vec::from_iter(keys.iter().map(part)).join("/")
}

/// Sorts a merged list. The items in `order` follow it. Each other item stays before the items that it preceded in `before`.
fn arrange(items: Vec<Value>, keys: &[&str], order: &[String], before: &[String]) -> Vec<Value> {
    let positions = |list: &[String]| -> BTreeMap<String, usize> {
        list.iter().cloned().zip(0..list.len()).rev().collect()
    };
    let order = positions(order);
    let before = positions(before);
    let keyed = items.into_iter().map(|item| (key_of(&item, keys), item));
    let (mut named, others): (Vec<_>, Vec<_>) = keyed.partition(|(key, _)| order.contains_key(key));
    named.sort_by_key(|(key, _)| order.get(key).copied());
    let mut others = others.into_iter().peekable();
    let mut arranged = Vec::new();
    for (key, item) in named {
        let precedes = |(other, _): &(String, Value)| {
            before.get(other).zip(before.get(&key)).is_some_and(|(a, b)| a < b)
        };
        arranged.extend(std::iter::from_fn(|| others.next_if(precedes)).map(|(_, item)| item));
        arranged.push(item);
    }
    arranged.extend(others.map(|(_, item)| item));
    arranged
}

fn has_duplicates(keys: &[String]) -> bool {
    BTreeSet::from_iter(keys).len() < keys.len()
}
