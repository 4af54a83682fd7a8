//! Strategic merge patches: a merge patch in which some lists are merged by a key, with directives that begin with `$`.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::{arrange, key_of};
use crate::json::{Json, plain};
use crate::schema::{Field, Type};

const DIRECTIVE: &str = "$patch";
const ORDER: &str = "$setElementOrder/";
const DELETIONS: &str = "$deleteFromPrimitiveList/";

/// Returns null if the patch deletes the object.
pub(super) fn merge(
    of: Option<&'static Type>,
    object: Value,
    patch: &Value,
) -> Result<Value, String> {
    let Value::Object(changes) = patch else { return Ok(patch.clone()) };
    let mut fields = match (patch[DIRECTIVE].as_str(), object) {
        (Some("delete"), _) => return Ok(Value::Null),
        (None | Some("merge"), Value::Object(fields)) => fields,
        (None | Some("merge" | "replace"), _) => Map::new(),
        (Some(other), _) => return Err(format!("unknown patch type: {other}")),
    };
    if let Value::Array(kept) = &patch["$retainKeys"] {
        let kept = BTreeSet::from_iter(kept.iter().map(Json::text));
        fields.retain(|name, _| kept.contains(name.as_str()));
    }
    for (name, change) in changes {
        if let Some(Value::Array(items)) =
            name.strip_prefix(DELETIONS).and_then(|list| fields.get_mut(list))
        {
            let deleted = BTreeSet::from_iter(change.items().iter().map(plain));
            items.retain(|item| !deleted.contains(&plain(item)));
        }
        let name = match name.strip_prefix(ORDER) {
            Some(list)
                if !changes.contains_key(list) && fields.get(list).is_some_and(Value::is_array) =>
            {
                list
            }
            _ if name.starts_with('$') => continue,
            _ => name,
        };
        let field = of.and_then(|of| of.field(name));
        let keyed = field.filter(|field| {
            !field.keys.is_empty() && changes.get(name).is_none_or(Value::is_array)
        });
        let merged = match (keyed, changes.get(name)) {
            (None, None) => continue,
            (None, Some(change)) => {
                let old = fields.get_mut(name).map(Value::take).unwrap_or_default();
                merge(field.and_then(Field::object_type), old, change)?
            }
            (Some(field), _) => {
                let old = fields.get_mut(name).map(Value::take).unwrap_or_default();
                merge_list(field, old, patch[name].items(), &patch[format!("{ORDER}{name}")])?
            }
        };
        fields.insert(name.to_owned(), merged);
    }
    fields.retain(|_, value| value.is_set());
    Ok(fields.into())
}

fn merge_list(
    field: &Field,
    list: Value,
    changes: &[Value],
    order: &Value,
) -> Result<Value, String> {
    let keys = &field.keys[..1];
    let replaces = |item: &&Value| item[DIRECTIVE] == "replace" && item[keys[0]].is_null();
    let mut items = match list {
        Value::Array(items) if !changes.iter().any(|change| replaces(&change)) => items,
        _ => Vec::new(),
    };
    let before = Vec::from_iter(items.iter().map(|item| key_of(item, keys)));
    let changes = Vec::from_iter(changes.iter().filter(|change| !replaces(change)));
    // One port number may be listed for two protocols. An item is found by all its keys first.
    let index = |keys: &[&str]| -> BTreeMap<String, usize> {
        items.iter().enumerate().map(|(at, item)| (key_of(item, keys), at)).rev().collect()
    };
    let exact = index(&field.keys);
    let mut first = index(keys);
    let mut deleted = BTreeSet::new();
    for change in &changes {
        if change[keys[0]].is_null() {
            return Err(format!(
                "an item of {} in the patch lacks its merge key {}",
                field.name, keys[0]
            ));
        }
        if change[DIRECTIVE] == "delete" {
            deleted.insert(key_of(change, keys));
            continue;
        }
        // Each item changes once, so that the cost grows no faster than the patch.
        let found = first
            .remove(&key_of(change, keys))
            .map(|at| exact.get(&key_of(change, &field.keys)).map_or(at, |at| *at));
        match found {
            Some(at) => items[at] = merge(field.object_type(), items[at].take(), change)?,
            None => items.push(merge(field.object_type(), Value::Null, change)?),
        }
    }
    items.retain(|item| !deleted.contains(&key_of(item, keys)));
    let order = if order.is_array() { order.items().iter().collect() } else { changes };
    Ok(arrange(
        items,
        keys,
        &Vec::from_iter(order.into_iter().map(|item| key_of(item, keys))),
        &before,
    )
    .into())
}
