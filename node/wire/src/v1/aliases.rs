//! The released names of renamed JSON keys. Responses carry both names, so that existing clients keep working.

use serde_json::Value;

/// The location of an object, a key's standard name, and its released name. A location is the first path segment after
/// `/shoal/v1/`, followed by the keys that lead to the object; lists are transparent.
const ALIASES: &[(&str, &str, &str)] = &[
    ("status/node", "failover_suspension", "holding_back"),
    ("status/members", "initial_sync", "settling"),
    ("status/certificates", "expires", "until"),
    ("status/certificates", "ordered_by", "orders"),
    ("status/certificates", "in_progress", "under_way"),
    ("status/certificates", "error", "trouble"),
    ("members", "initial_sync", "settling"),
    ("overview/details/members", "initial_sync", "settling"),
    ("hosts", "provisioner", "keeper"),
    ("hosts", "error", "trouble"),
    ("hosts/hosts", "reason", "why"),
    ("ticket", "token", "ticket"),
    ("load", "unresponsive", "silent"),
    ("load/unresponsive", "reason", "why"),
    ("load/hosts/load/requests", "received", "taken"),
    ("plan", "assumptions", "supposed"),
    ("plan", "fully_placed", "whole"),
    ("plan", "time", "taken"),
    ("plan", "computed_by", "asked"),
    ("plan/counts", "failed_over", "replaced"),
    ("plan/counts", "rebalanced", "evened"),
    ("plan/services", "desired", "wanted"),
    ("plan/services", "rebalancing", "later"),
    ("plan/services/moves", "next_candidates", "backups"),
    ("plan/services/rebalancing", "next_candidates", "backups"),
    ("plan/services/later", "next_candidates", "backups"),
    ("plan/services/stops", "reason", "why"),
    ("plan/services/pending", "reason", "why"),
    ("plan/hosts", "nearly_full", "tight"),
    ("explain", "time", "taken"),
    ("explain", "computed_by", "asked"),
    ("explain", "total_slots", "of"),
    ("explain", "outcome", "fate"),
    ("explain", "preferred_node", "first"),
    ("explain/slots", "outcome", "fate"),
    ("explain/slots", "preferred_node", "first"),
    ("explain/hosts", "is_holder", "holds_it"),
    ("explain/hosts", "tiebreak", "race_place"),
];

/// Returns the aliases of a request path, each with the keys that lead to its object.
fn aliases(path: &str) -> impl Iterator<Item = (Vec<&'static str>, &'static str, &'static str)> {
    let resource = path.strip_prefix("/shoal/v1/").and_then(|rest| rest.split(['/', '?']).next());
    ALIASES.iter().filter_map(move |(location, standard, released)| {
        let mut keys = location.split('/');
        (keys.next() == resource).then(|| (keys.collect(), *standard, *released))
    })
}

/// Whether the response to this request path may have renamed keys.
pub fn has_aliases(path: &str) -> bool {
    aliases(path).next().is_some()
}

/// Gives each renamed key in the response to `path` its other name too. This adds the released names in the daemon,
/// and in the CLI the standard names that an older daemon lacks.
pub fn add_aliases(path: &str, body: &mut Value) {
    for (keys, standard, released) in aliases(path) {
        copy_key(body, &keys, standard, released);
        copy_key(body, &keys, released, standard);
    }
}

fn copy_key(value: &mut Value, keys: &[&str], from: &str, to: &str) {
    match (value, keys) {
        (Value::Array(items), _) => {
            items.iter_mut().for_each(|child| copy_key(child, keys, from, to))
        }
        (Value::Object(object), []) if !object.contains_key(to) => {
            object.extend(object.get(from).cloned().map(|copy| (to.to_owned(), copy)));
        }
        (Value::Object(object), [key, rest @ ..]) => {
            object.get_mut(*key).into_iter().for_each(|child| copy_key(child, rest, from, to));
        }
        _ => (),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn either_name_yields_both_but_not_in_labels_or_other_responses() {
        let labels = json!({ "settling": "a label" });
        for name in ["initial_sync", "settling"] {
            let mut members = json!([{ name: true, "labels": labels }]);
            add_aliases("/shoal/v1/volumes", &mut members);
            assert_eq!(members[0].as_object().unwrap().len(), 2);
            add_aliases("/shoal/v1/members?x", &mut members);
            assert_eq!(
                members[0],
                json!({ "initial_sync": true, "settling": true, "labels": labels })
            );
        }
    }
}
