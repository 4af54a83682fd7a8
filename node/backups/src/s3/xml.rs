//! Reads the two XML documents that the client needs: errors, and the pages of a listing.

/// Returns the raw content of each element of this name. These elements have no attributes and do not nest.
fn elements<'a>(document: &'a str, name: &str) -> Vec<&'a str> {
    let (start, end) = (format!("<{name}>"), format!("</{name}>"));
    document.split(&start).skip(1).filter_map(|rest| Some(rest.split_once(&end)?.0)).collect()
}

/// Returns the text of the first element of this name.
pub(super) fn text(document: &str, name: &str) -> Option<String> {
    let mut pieces = elements(document, name).into_iter().next()?.split('&');
    let mut text = pieces.next()?.to_owned();
    for piece in pieces {
        let (entity, rest) = piece.split_once(';')?;
        text.push(match entity {
            "amp" => '&',
            "lt" => '<',
            "gt" => '>',
            "quot" => '"',
            "apos" => '\'',
            _ => char::from_u32(match entity.strip_prefix("#x") {
                Some(digits) => u32::from_str_radix(digits, 16).ok()?,
                None => entity.strip_prefix('#')?.parse().ok()?,
            })?,
        });
        text.push_str(rest);
    }
    Some(text)
}

pub(super) struct Page {
    /// Keys and sizes.
    pub(super) objects: Vec<(String, u64)>,
    pub(super) continuation: Option<String>,
}

/// Returns `None` unless the page is complete, and either is the last or says how to continue.
pub(super) fn parse_page(document: &str) -> Option<Page> {
    let document = document.trim_end().strip_suffix("</ListBucketResult>")?;
    let continuation = match text(document, "IsTruncated")?.as_str() {
        "false" => None,
        _ => Some(text(document, "NextContinuationToken")?),
    };
    let objects = elements(document, "Contents")
        .into_iter()
        .map(|object| Some((text(object, "Key")?, text(object, "Size")?.parse().ok()?)));
    Some(Page { objects: objects.collect::<Option<_>>()?, continuation })
}
