//! File contents as one hash per 4 KiB page.
//!
//! Pages with equal hashes are treated as equal: an accidental collision has a probability of 2^-64, and a deliberate
//! one only corrupts a copy of the attacker's own data. Zero pages hash to 0 and are not stored, so an empty sparse
//! file of a terabyte costs nothing. The last page is hashed as if padded with zeros, which matches its content when
//! the file is extended.

use twox_hash::XxHash3_64;

/// Page size in bytes.
pub(crate) const PAGE: usize = 4096;
/// Pages per read: few enough to still be in the CPU cache when they are hashed.
pub(crate) const PART_PAGES: usize = 64;
/// Bytes per read.
pub(crate) const PART: usize = PAGE * PART_PAGES;

static ZEROS: [u8; PAGE] = [0; PAGE];

/// Page hashes, grouped into parts of 256 KiB. All-zero parts and trailing zero pages are omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PageHashes(Vec<(u64, Box<[u64]>)>);

pub(crate) static NO_PAGES: PageHashes = PageHashes(Vec::new());

/// A run of changed pages within a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Run {
    /// The start and end offsets within the part.
    Data(usize, usize),
    Zeros(usize, usize),
    /// The standby has these pages in its spool.
    Spooled(usize, usize),
}

impl PageHashes {
    pub(crate) fn part(&self, part: u64) -> &[u64] {
        match self.0.binary_search_by_key(&part, |(at, _)| *at) {
            Ok(at) => self.0.get(at).map_or(&[], |(_, hashes)| hashes),
            Err(_) => &[],
        }
    }

    /// Returns the first part at or after `from` that is not all zeros.
    pub(crate) fn next(&self, from: u64) -> Option<u64> {
        let at = self.0.partition_point(|(at, _)| *at < from);
        self.0.get(at).map(|(at, _)| *at)
    }

    /// Whether a file of `len` bytes has a page of zeros.
    pub(crate) fn has_zeros(&self, len: u64) -> bool {
        let hashes = self.0.iter().flat_map(|(_, hashes)| hashes);
        (hashes.filter(|hash| **hash != 0).count() as u64) < len.div_ceil(PAGE as u64)
    }

    /// Replaces a part's hashes.
    pub(crate) fn set(&mut self, part: u64, hashes: &[u64]) {
        match (self.0.binary_search_by_key(&part, |(at, _)| *at), trim_zeros(hashes)) {
            (Ok(at), []) => drop(self.0.remove(at)),
            (Ok(at), hashes) => self.0[at].1 = hashes.into(),
            (Err(_), []) => {}
            (Err(at), hashes) => self.0.insert(at, (part, hashes.into())),
        }
    }

    /// Appends a part's hashes. Returns false if the part is out of order or too long.
    pub(crate) fn push(&mut self, part: u64, hashes: &[u64]) -> bool {
        let len = trim_zeros(hashes).len();
        if self.0.last().is_some_and(|(last, _)| *last >= part) || hashes.len() > PART_PAGES {
            return false;
        }
        if len > 0 {
            self.0.push((part, hashes[..len].into()));
        }
        true
    }
}

fn trim_zeros(hashes: &[u64]) -> &[u64] {
    &hashes[..hashes.iter().rposition(|hash| *hash != 0).map_or(0, |last| last + 1)]
}

/// Whether a slice of at most one page is all zeros. The comparison usually ends within the first bytes.
pub(crate) fn is_zeros(page: &[u8]) -> bool {
    *page == ZEROS[..page.len()]
}

/// Hashes a page, padding a partial last page with zeros.
fn hash(page: &[u8]) -> u64 {
    if is_zeros(page) {
        return 0;
    }
    let hash = match page.len() {
        PAGE => XxHash3_64::oneshot(page),
        len => {
            let mut padded = [0; PAGE];
            padded[..len].copy_from_slice(page);
            XxHash3_64::oneshot(&padded)
        }
    };
    hash.max(1)
}

/// Hashes each page of a part.
pub(crate) fn hashes(bytes: &[u8]) -> Vec<u64> {
    bytes.chunks(PAGE).map(hash).collect()
}

/// Runs of pages in which `new` differs from `old`, for a part of which `len` bytes belong to the file.
pub(crate) fn runs(old: &[u64], spooled: &[u64], new: &[u64], len: usize) -> Vec<Run> {
    let mut runs = Vec::new();
    for page in 0..len.div_ceil(PAGE) {
        let (old, new) = [old, new].map(|all| all.get(page).copied().unwrap_or(0)).into();
        if old == new {
            continue;
        }
        let (from, to) = (page * PAGE, len.min((page + 1) * PAGE));
        let run = match new {
            0 => Run::Zeros(from, to),
            _ if spooled.get(page) == Some(&new) => Run::Spooled(from, to),
            _ => Run::Data(from, to),
        };
        match (runs.last_mut(), run) {
            (Some(Run::Data(_, end)), Run::Data(..))
            | (Some(Run::Zeros(_, end)), Run::Zeros(..))
            | (Some(Run::Spooled(_, end)), Run::Spooled(..))
                if *end == from =>
            {
                *end = to
            }
            _ => runs.push(run),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_maximal_and_end_with_the_file() {
        let bytes = [vec![1; PAGE], vec![0; PAGE], vec![2; 2 * PAGE], vec![0; PAGE], vec![3; 10]];
        let (bytes, new) = (bytes.concat().len(), hashes(&bytes.concat()));
        assert_eq!(new.iter().filter(|hash| **hash == 0).count(), 2);
        // With no previous content, zero pages need no run.
        let all =
            [(0, 1), (2, 4), (5, 6)].map(|(from, to)| Run::Data(from * PAGE, bytes.min(to * PAGE)));
        assert_eq!(runs(&[], &[], &new, bytes), all);
        assert_eq!(runs(&new, &[], &new, bytes), []);
        assert_eq!(runs(&[new[0], 5, 6], &[], &new, bytes)[..1], [Run::Zeros(PAGE, 2 * PAGE)]);
        // A partial page has the same hash as one padded with zeros.
        assert_eq!(hashes(&[3; 10]), hashes(&[[3; 10].as_slice(), &[0; 50]].concat()));
    }

    #[test]
    fn zero_pages_are_not_stored() {
        let mut pages = PageHashes::default();
        assert!(pages.push(3, &[0, 0]) && pages.push(1 << 40, &[0, 7, 0]));
        assert_eq!(
            (pages.part(3), pages.part(1 << 40), pages.part(9)),
            (&[][..], &[0, 7][..], &[][..])
        );
        assert_eq!((pages.next(0), pages.next((1 << 40) + 1)), (Some(1 << 40), None));
        assert!(!pages.push(1 << 40, &[1]) && !pages.push(1 << 41, &[1; PART_PAGES + 1]));
    }
}
