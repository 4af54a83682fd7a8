//! What a copy has, told as hashes, so that only what differs has to be sent to it.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{Advice, OFlags, fadvise, readlinkat};
use rustix::io::Errno;

use crate::Error;
use crate::known::{Body, Known, Thing};
use crate::looks::Looks;
use crate::packing::{self, Content, Gathering, Unpacking};
use crate::pages::{PART_PAGES, Pages};
use crate::reading::{self, Failed, Wanted};
use crate::steps::{Name, Piece};
use crate::tree::{Found, Kind, Tree};

/// Writes the inventory of `root`, and returns the fingerprint of the listed entries and the stream's checksum. `of_the_disk`: the
/// page cache does not count, since a write that failed is shown as if it had not.
pub(crate) fn write(
    root: &Path,
    out: &mut dyn Write,
    of_the_disk: bool,
) -> Result<(u64, u64), Error> {
    packing::write(Content::Inventory, out, false, &|| false, |gathering| {
        let tree = Tree::open(root)?;
        if of_the_disk {
            // Only what waits no more to be written can be forgotten. Whether it could be shows in what is read.
            let _ = rustix::fs::syncfs(tree.root());
        }
        let mut first_names = HashMap::new();
        let entries = tree.walk(None)?;
        let fingerprint = crate::seal::fingerprint(&entries);
        for found in entries {
            if found.kind == Kind::File && found.stamp.links > 1 {
                let first = first_names.entry(found.stamp.inode).or_insert(found.name.clone());
                if *first != found.name {
                    gathering.put(&Piece::Link { name: found.name, to: first.clone() })?;
                    continue;
                }
            }
            describe(&tree, &found, gathering, of_the_disk)?;
        }
        Ok(fingerprint)
    })
}

fn describe(
    tree: &Tree,
    found: &Found,
    gathering: &mut Gathering,
    of_the_disk: bool,
) -> Result<(), Error> {
    let failed = |error| Error::file("read", &tree.full(&found.name))(error);
    let name = found.name.clone();
    match found.kind {
        Kind::Folder => {
            let looks = tree.folder(&name.0).and_then(|folder| Looks::of(found, folder));
            gathering.put(&Piece::Folder { name, looks: looks.map_err(failed)? })
        }
        Kind::File => {
            let file = tree.file(&name, OFlags::RDONLY).map_err(failed)?;
            if of_the_disk {
                let _ = fadvise(&file, 0, None, Advice::DontNeed);
            }
            let looks = Looks::of(found, &file).map_err(failed)?;
            let len = found.stamp.len;
            gathering.put(&Piece::File { name, len, looks })?;
            let read = reading::parts(&file, len, Wanted::Hashes, &mut |part| {
                let count = part.hashes.len() as u32;
                gathering.put(&Piece::Hashes { part: part.number, count })?;
                let bytes: Vec<u8> =
                    part.hashes.iter().flat_map(|hash| hash.to_le_bytes()).collect();
                gathering.bytes(&bytes)
            });
            match read {
                // A bad block, or a write that was lost: some kernels show zeros for that, and others refuse. What is said last of
                // a name stands, so the file is sent anew.
                Err(Failed::Read(error)) if Errno::from_io_error(&error) == Some(Errno::IO) => {
                    gathering.put(&Piece::Other { name: found.name.clone() })
                }
                read => read.map_err(|error| error.or(failed)),
            }
        }
        Kind::Symlink => {
            let target = tree
                .place(&name)
                .and_then(|(folder, last)| Ok(readlinkat(&folder, last, Vec::new())?.into_bytes()));
            let target = target.map_err(failed)?;
            gathering.put(&Piece::Symlink { name, target, looks: Looks::plain(found) })
        }
        Kind::Pipe => gathering.put(&Piece::Pipe { name, looks: Looks::plain(found) }),
        Kind::Other => gathering.put(&Piece::Other { name }),
    }
}

/// What the other side has, by its inventory, and the inventory's checksum.
pub(crate) fn read(from: &mut dyn Read) -> Result<(HashMap<Name, Known>, u64), Error> {
    let mut from = Unpacking::new(Content::Inventory, from)?;
    let mut all = HashMap::new();
    let mut file: Option<(Name, Body, Pages)> = None;
    let mut extra_names: HashMap<Name, usize> = HashMap::new();
    while let Some(piece) = from.next::<Piece>()? {
        if let Piece::Hashes { part, count } = piece {
            let mut bytes = vec![0; 8 * (count as usize).min(PART_PAGES)];
            from.fill(&mut bytes)?;
            let (hashes, _) = bytes.as_chunks::<8>();
            let hashes: Vec<u64> = hashes.iter().map(|hash| u64::from_le_bytes(*hash)).collect();
            let pages = file.as_mut().map(|(.., pages)| pages);
            if count as usize > PART_PAGES || !pages.is_some_and(|pages| pages.push(part, &hashes))
            {
                return Err(Error::Damaged("an inventory's hashes are out of order".into()));
            }
            continue;
        }
        finish(&mut all, file.take());
        let (name, thing) = match piece {
            Piece::File { name, len, looks } => {
                let body = Body { looks, len, pages: Arc::default(), names: 1 };
                file = Some((name, body, Pages::default()));
                continue;
            }
            Piece::Folder { name, looks } => (name, Thing::Folder(looks)),
            Piece::Link { name, to } => {
                *extra_names.entry(to.clone()).or_default() += 1;
                (name, Thing::Link(to))
            }
            Piece::Symlink { name, target, looks } => (name, Thing::Symlink(target, looks)),
            Piece::Pipe { name, looks } => (name, Thing::Pipe(looks)),
            Piece::Other { name } => (name, Thing::Other),
            Piece::Hashes { .. } => continue,
        };
        all.insert(name, Known { stamp: None, settled: false, confirmed: false, thing });
    }
    finish(&mut all, file);
    for (name, extra) in extra_names {
        if let Some(Known { thing: Thing::File(body), .. }) = all.get_mut(&name) {
            body.names += extra;
        }
    }
    Ok((all, from.checksum()))
}

fn finish(all: &mut HashMap<Name, Known>, file: Option<(Name, Body, Pages)>) {
    if let Some((name, body, pages)) = file {
        let thing = Thing::File(Body { pages: Arc::new(pages), ..body });
        all.insert(name, Known { stamp: None, settled: false, confirmed: false, thing });
    }
}
