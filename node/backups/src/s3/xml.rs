//! Reads the two XML documents that the client needs: errors, and the pages of a listing. Servers differ in their
//! namespaces, so these are ignored.

use roxmltree::{Document, Node};

/// Some servers send white space before the XML declaration.
pub(super) fn parse(body: &[u8]) -> Option<Document<'_>> {
    Document::parse(str::from_utf8(body.trim_ascii_start()).ok()?).ok()
}

/// Returns the text of the first child of this name.
pub(super) fn text<'a>(parent: Node<'a, '_>, name: &str) -> Option<&'a str> {
    parent.children().find(|child| child.has_tag_name(name))?.text()
}

pub(super) struct Page {
    /// Keys and sizes.
    pub(super) objects: Vec<(String, u64)>,
    pub(super) continuation: Option<String>,
}

/// Returns `None` unless the page is complete, and either is the last or says how to continue.
pub(super) fn parse_page(body: &[u8]) -> Option<Page> {
    let document = parse(body)?;
    let root = document.root_element();
    if !root.has_tag_name("ListBucketResult") {
        return None;
    }
    let continuation = match text(root, "IsTruncated")? {
        "false" => None,
        _ => Some(text(root, "NextContinuationToken")?.to_owned()),
    };
    let objects = root
        .children()
        .filter(|child| child.has_tag_name("Contents"))
        .map(|object| Some((text(object, "Key")?.to_owned(), text(object, "Size")?.parse().ok()?)));
    Some(Page { objects: objects.collect::<Option<_>>()?, continuation })
}
