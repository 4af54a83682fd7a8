//! POSIX access control lists: the kernel's extended attributes, and the text that `tar --acls` stores.

use nix::unistd::{Group, User};

/// The pax key of the text, and the name of the attribute.
pub const KINDS: [(&[u8], &[u8]); 2] = [
    (b"SCHILY.acl.access", b"system.posix_acl_access"),
    (b"SCHILY.acl.default", b"system.posix_acl_default"),
];

const VERSION: [u8; 4] = 2u32.to_le_bytes();
const NO_ID: u32 = u32::MAX;
/// The kernel's tag, the word in the text, and whether the entry has an id.
const TAGS: [(u16, &str, bool); 6] = [
    (0x01, "user", false),
    (0x02, "user", true),
    (0x04, "group", false),
    (0x08, "group", true),
    (0x10, "mask", false),
    (0x20, "other", false),
];
const PERMISSIONS: [(u16, char); 3] = [(4, 'r'), (2, 'w'), (1, 'x')];

pub fn to_text(attribute: &[u8]) -> Option<String> {
    let (entries, _) = attribute.strip_prefix(&VERSION)?.as_chunks::<8>();
    let lines = entries.iter().map(|&[tag, tag_high, bits, _, id @ ..]| {
        let tag = u16::from_le_bytes([tag, tag_high]);
        let (_, word, has_id) = TAGS.into_iter().find(|(known, ..)| *known == tag)?;
        let id = if has_id { u32::from_le_bytes(id).to_string() } else { String::new() };
        let letter = |(bit, letter)| if u16::from(bits) & bit == 0 { '-' } else { letter };
        Some(format!("{word}:{id}:{}\n", String::from_iter(PERMISSIONS.map(letter))))
    });
    lines.collect()
}

/// None if the text is malformed, or names a user or group without an id that this host does not know.
pub fn from_text(text: &[u8]) -> Option<Vec<u8>> {
    let lines = str::from_utf8(text).ok()?.split([',', '\n']);
    let lines = lines.filter_map(|line| line.split('#').next()).map(str::trim);
    let mut entries: Vec<_> =
        lines.filter(|line| !line.is_empty()).map(entry).collect::<Option<_>>()?;
    entries.sort_unstable();
    let mut attribute = VERSION.to_vec();
    for (tag, id, bits) in entries {
        attribute.extend([tag, bits].map(u16::to_le_bytes).as_flattened());
        attribute.extend(id.to_le_bytes());
    }
    Some(attribute)
}

/// `user:NAME:rwx`, to which bsdtar appends `:ID`.
fn entry(line: &str) -> Option<(u16, u32, u16)> {
    let mut fields = line.split(':');
    let (word, name, letters) = (fields.next()?, fields.next()?, fields.next()?);
    let (tag, ..) = TAGS.into_iter().find(|tag| (tag.1, tag.2) == (word, !name.is_empty()))?;
    let id = match fields.next().unwrap_or(name).parse() {
        _ if name.is_empty() => NO_ID,
        Ok(id) => id,
        Err(_) if word == "user" => User::from_name(name).ok()??.uid.as_raw(),
        Err(_) => Group::from_name(name).ok()??.gid.as_raw(),
    };
    let granted = PERMISSIONS.into_iter().filter(|(_, letter)| letters.contains(*letter));
    Some((tag, id, granted.map(|(bit, _)| bit).sum()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gnu_tar_and_bsdtar_acls_are_parsed() {
        let gnu = "user::rw-\nuser:70:r-x\ngroup::r--\nmask::r-x\nother::---\n";
        let bsd = "user::rw-,group::r--,other::---,user:no-such-user:r-x:70,mask::r-x";
        let attribute = from_text(gnu.as_bytes()).unwrap();
        assert_eq!(attribute[12..20], [2, 0, 5, 0, 70, 0, 0, 0]);
        assert_eq!(to_text(&attribute).unwrap(), gnu);
        assert_eq!(from_text(bsd.as_bytes()), Some(attribute));
        assert_eq!(from_text(b"user:no-such-user:rwx"), None);
    }
}
