//! Names the conflict copy that undoes an import or a restore.
//!
//! Each attempt keeps the data that it replaces. After an interrupted attempt, that may already be the imported data, so the way
//! back leads to the copy of the first attempt.

use std::collections::BTreeSet;

use shoal_wire::v1::ConflictCopy;

use crate::client::{Client, ClientError};
use crate::output::short_id;

const LIST: &str = "`shoal volume ls --conflicts`";

#[derive(Clone, Debug)]
pub(crate) enum Attempt {
    First,
    /// With the ids of the copies that existed before the first attempt, unless an older shoal has not recorded them.
    Repeated(Option<BTreeSet<String>>),
}

pub(crate) async fn list_copies(client: &Client) -> Result<Vec<ConflictCopy>, ClientError> {
    client.get_as("/shoal/v1/conflict-copies").await
}

/// The ids of the conflict copies that these volumes have now.
pub(crate) async fn list_ids(client: &Client, volumes: &[&str]) -> Option<BTreeSet<String>> {
    let copies = list_copies(client).await.ok()?.into_iter();
    Some(
        copies.filter(|copy| volumes.contains(&copy.volume.as_str())).map(|copy| copy.id).collect(),
    )
}

/// `before` and `after` are the volume's copies around this attempt.
pub(super) fn describe(
    attempt: &Attempt,
    before: &[ConflictCopy],
    after: &[ConflictCopy],
) -> String {
    let is_new = |copy: &&ConflictCopy| !copy.partial && before.iter().all(|old| old.id != copy.id);
    let (new, old): (Vec<_>, Vec<_>) = after.iter().filter(|copy| !copy.removing).partition(is_new);
    let name = |copy: &ConflictCopy| format!("{} on {}", copy.name, copy.host);
    let promote = |copy: &ConflictCopy| format!("`shoal volume promote {}`", short_id(&copy.id));
    let earlier_ids = match (attempt, &new[..]) {
        (Attempt::First, [copy]) => {
            return format!(
                "the previous data is kept as {}: to go back, run {}",
                name(copy),
                promote(copy)
            );
        }
        // Its host may not have recorded the copy yet.
        (Attempt::First, _) => return format!("any previous data is kept: see {LIST}"),
        (Attempt::Repeated(ids), _) => ids.as_ref(),
    };
    let of_earlier_attempts =
        old.into_iter().filter(|copy| earlier_ids.is_some_and(|ids| !ids.contains(&copy.id)));
    match (of_earlier_attempts.clone().min_by_key(|copy| &copy.created), &new[..]) {
        (Some(original), _) => {
            let later = of_earlier_attempts.chain(new.iter().copied());
            let later = later.filter(|copy| copy.id != original.id);
            format!(
                "the data from before the first attempt is kept as {}: to go back, run {}. {}",
                name(original),
                promote(original),
                describe_later(&Vec::from_iter(later))
            )
        }
        (None, [copy]) if earlier_ids.is_some() => format!(
            "the interrupted attempt has left no copy on a reachable host, and the data that this one replaced is kept as {}: to go back to it, run {}",
            name(copy),
            promote(copy)
        ),
        (None, _) => format!(
            "any previous data is kept: see {LIST}. An earlier attempt was interrupted, so the original is the first copy made since then, which may not be the latest"
        ),
    }
}

/// These copies usually have the imported data again, but a service may have written to it between two attempts.
fn describe_later(copies: &[&ConflictCopy]) -> String {
    if copies.is_empty() {
        return format!("Later copies in {LIST} have what the later attempts replaced");
    }
    let ids = Vec::from_iter(copies.iter().map(|copy| short_id(&copy.id)));
    format!(
        "Once you have checked the data, `shoal volume rm {}` deletes what the later attempts replaced",
        ids.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copies(ids: &[&str]) -> Vec<ConflictCopy> {
        let copy = |id: &&str| ConflictCopy {
            id: (*id).into(),
            created: (*id).into(),
            ..ConflictCopy::default()
        };
        ids.iter().map(copy).collect()
    }

    #[test]
    fn the_way_back_leads_to_the_data_from_before_the_first_attempt() {
        let unrelated = BTreeSet::from(["a".to_owned()]);
        let repeated = Attempt::Repeated(Some(unrelated));
        for (attempt, before, after, expected) in [
            (Attempt::First, &["a"][..], &["a", "b"][..], Some("b")),
            (Attempt::First, &["a"], &["a"], None),
            (repeated.clone(), &["a", "b"], &["c", "b", "a"], Some("b")),
            (repeated.clone(), &["a", "b", "c"], &["d", "c", "b", "a"], Some("b")),
            (repeated.clone(), &["a"], &["a", "b"], Some("b")),
            (Attempt::Repeated(None), &["a", "b"], &["a", "b", "c"], None),
        ] {
            let text = describe(&attempt, &copies(before), &copies(after));
            let named = text.split_once("volume promote ").map(|(_, rest)| &rest[..1]);
            assert_eq!(named, expected, "{attempt:?} {before:?}: {text}");
        }
    }

    #[test]
    fn only_the_copies_of_later_attempts_are_offered_for_deletion() {
        let repeated = Attempt::Repeated(Some(["a".to_owned()].into()));
        let text = describe(&repeated, &copies(&["a", "b", "c"]), &copies(&["a", "b", "c", "d"]));
        assert!(text.contains("`shoal volume rm c d`"), "{text}");
    }
}
