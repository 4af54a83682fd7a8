//! Resolves a user-supplied reference to an object: by full id, then exact name, then unique id prefix.

use axum::http::StatusCode;
use shoal_model::io::answers::{AssetInfo, ConflictInfo, MemberInfo, ServiceInfo, TaskInfo};

use crate::error::ApiError;

/// An object that can be looked up by id or name.
pub(crate) trait Named {
    const KIND: &'static str;
    fn id_text(&self) -> String;
    /// Empty if the object has no name.
    fn name_text(&self) -> &str {
        ""
    }
    /// Whether lookups by name find it. Of two services with the same name, the shadowed one is found only by id.
    fn owns_name(&self) -> bool {
        true
    }
    /// Whether another object with the same name takes precedence.
    fn yields_name(&self) -> bool {
        false
    }
}

impl Named for ServiceInfo {
    const KIND: &'static str = "service";
    fn id_text(&self) -> String {
        self.id.to_string()
    }
    fn name_text(&self) -> &str {
        &self.name
    }
    fn owns_name(&self) -> bool {
        self.shadowed_by.is_none()
    }
}

impl Named for MemberInfo {
    const KIND: &'static str = "node";
    fn id_text(&self) -> String {
        self.id.to_string()
    }
    fn name_text(&self) -> &str {
        &self.name
    }
    /// A reinstalled host joins under its old name, which then refers to the new member.
    fn yields_name(&self) -> bool {
        !self.state.holds_claims()
    }
}

impl Named for TaskInfo {
    const KIND: &'static str = "task";
    fn id_text(&self) -> String {
        self.id().to_string()
    }
}

impl Named for ConflictInfo {
    const KIND: &'static str = "conflict";
    fn id_text(&self) -> String {
        format!("{:032x}", self.id)
    }
}

impl Named for AssetInfo {
    const KIND: &'static str = "object";
    fn id_text(&self) -> String {
        self.id.to_string()
    }
    fn name_text(&self) -> &str {
        &self.name
    }
    fn owns_name(&self) -> bool {
        self.shadowed_by.is_none()
    }
}

/// Finds the single object that `reference` names.
///
/// # Errors
/// 404 if none matches, 400 if several do.
pub(crate) fn find<'a, T: Named>(items: &'a [T], reference: &str) -> Result<&'a T, ApiError> {
    find_as(T::KIND, items, reference)
}

/// Like [`find`]. As in the docker CLI, `self` means this node.
pub(crate) fn member<'a>(all: &'a [MemberInfo], name: &str) -> Result<&'a MemberInfo, ApiError> {
    all.iter().find(|member| name == "self" && member.is_me).map_or_else(|| find(all, name), Ok)
}

/// Like [`find`], for a type that represents several kinds of objects.
pub(crate) fn find_as<'a, T: Named>(
    kind: &str,
    items: &'a [T],
    reference: &str,
) -> Result<&'a T, ApiError> {
    if let Some(item) = find_exact(kind, items, reference)? {
        return Ok(item);
    }
    let has_prefix = |item: &&T| !reference.is_empty() && item.id_text().starts_with(reference);
    let by_prefix: Vec<&T> = items.iter().filter(has_prefix).collect();
    match by_prefix.as_slice() {
        [] => Err(ApiError::not_found(kind, reference)),
        [one] => Ok(one),
        several => Err(ambiguous(kind, reference, several.len())),
    }
}

/// Finds the object whose full id or exact name is `reference`.
///
/// # Errors
/// 400 when several have the name.
pub(crate) fn find_exact<'a, T: Named>(
    kind: &str,
    items: &'a [T],
    reference: &str,
) -> Result<Option<&'a T>, ApiError> {
    if reference.is_empty() {
        return Ok(None);
    }
    if let Some(item) = items.iter().find(|item| item.id_text() == reference) {
        return Ok(Some(item));
    }
    let has_name = |item: &&T| item.owns_name() && item.name_text() == reference;
    let mut by_name: Vec<&T> = items.iter().filter(has_name).collect();
    if !by_name.iter().all(|item| item.yields_name()) {
        by_name.retain(|item| !item.yields_name());
    }
    match by_name.as_slice() {
        [] => Ok(None),
        [one] => Ok(Some(one)),
        several => Err(ambiguous(kind, reference, several.len())),
    }
}

pub(crate) fn ambiguous(kind: &str, reference: &str, matches: usize) -> ApiError {
    let text = format!("{kind} {reference} is ambiguous ({matches} matches found)");
    ApiError::new(StatusCode::BAD_REQUEST, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Thing(&'static str, &'static str, bool);

    impl Named for Thing {
        const KIND: &'static str = "thing";
        fn id_text(&self) -> String {
            self.0.to_owned()
        }
        fn name_text(&self) -> &str {
            self.1
        }
        fn owns_name(&self) -> bool {
            self.2
        }
        fn yields_name(&self) -> bool {
            self.0.starts_with("down")
        }
    }

    #[test]
    fn name_resolves_to_the_live_member() {
        let things =
            [Thing("down1", "h1", true), Thing("up2", "h1", true), Thing("down3", "h3", true)];
        assert_eq!(find(&things, "h1").map(|t| t.0), Ok("up2"));
        assert_eq!(find(&things, "h3").map(|t| t.0), Ok("down3"));
    }

    #[test]
    fn id_then_name_then_prefix() {
        let things = [
            Thing("abc1", "web", true),
            Thing("abd2", "abc1", true),
            Thing("xyz3", "twin", true),
            Thing("xyw4", "twin", true),
            Thing("qqq5", "web", false),
        ];
        let found = |reference| find(&things, reference).map(|t| t.0);
        assert_eq!(found("abc1"), Ok("abc1"), "an id takes precedence over a name");
        assert_eq!(found("web"), Ok("abc1"), "a shadowed name is not ambiguous");
        assert_eq!(found("abd"), Ok("abd2"));
        assert_eq!(found("ab").unwrap_err().message, "thing ab is ambiguous (2 matches found)");
        assert_eq!(found("twin").unwrap_err().status, 400);
        assert_eq!(found("none").unwrap_err().message, "thing none not found");
        assert_eq!(found("").unwrap_err().status, 404);
    }
}
