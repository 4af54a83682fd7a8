//! What a file consists of, as a hash for each page of 4 KiB.
//!
//! Two files with equal hashes are taken for equal: by chance two pages in 2^64 have the same, and who does it on purpose
//! spoils a copy of their own data. Zeros have the hash 0 and take no room here, so that a file of a terabyte with nothing in
//! it costs nothing. The last page counts as if zeros followed, which is what follows when the file grows.

use twox_hash::XxHash3_64;

/// Bytes of a page.
pub(crate) const PAGE: usize = 4096;
/// Pages that are read at once: few enough to be in the processor's cache when they are hashed.
pub(crate) const PART_PAGES: usize = 64;
/// Bytes that are read at once.
pub(crate) const PART: usize = PAGE * PART_PAGES;

static ZEROS: [u8; PAGE] = [0; PAGE];

/// Hashes by parts of 256 KiB. Parts of zeros are left out, and zeros at the end of a part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pages(Vec<(u64, Box<[u64]>)>);

/// What of a part differs: a run of pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Run {
    /// Bytes of the part from here to there.
    Data(usize, usize),
    Zeros(usize, usize),
}

impl Pages {
    pub(crate) fn part(&self, part: u64) -> &[u64] {
        match self.0.binary_search_by_key(&part, |(at, _)| *at) {
            Ok(at) => self.0.get(at).map_or(&[], |(_, hashes)| hashes),
            Err(_) => &[],
        }
    }

    /// The first part from `from` on that is not all zeros.
    pub(crate) fn next(&self, from: u64) -> Option<u64> {
        let at = self.0.partition_point(|(at, _)| *at < from);
        self.0.get(at).map(|(at, _)| *at)
    }

    /// Parts have to come in their order; one that does not is refused.
    pub(crate) fn push(&mut self, part: u64, hashes: &[u64]) -> bool {
        let len = hashes.iter().rposition(|hash| *hash != 0).map_or(0, |last| last + 1);
        if self.0.last().is_some_and(|(last, _)| *last >= part) || hashes.len() > PART_PAGES {
            return false;
        }
        if len > 0 {
            self.0.push((part, hashes[..len].into()));
        }
        true
    }
}

/// For at most a page. The first bytes usually decide it.
pub(crate) fn is_zeros(page: &[u8]) -> bool {
    *page == ZEROS[..page.len()]
}

/// The hash of a page, or of its beginning if it is the last.
fn hash(page: &[u8]) -> u64 {
    if is_zeros(page) {
        return 0;
    }
    let hash = match page.len() {
        PAGE => XxHash3_64::oneshot(page),
        len => {
            let mut whole = [0; PAGE];
            whole[..len].copy_from_slice(page);
            XxHash3_64::oneshot(&whole)
        }
    };
    hash.max(1)
}

/// Hashes of what was read of a part.
pub(crate) fn hashes(bytes: &[u8]) -> Vec<u64> {
    bytes.chunks(PAGE).map(hash).collect()
}

/// Runs of pages in which `new` differs from `old`, for a part of which `len` bytes belong to the file.
pub(crate) fn runs(old: &[u64], new: &[u64], len: usize) -> Vec<Run> {
    let mut runs = Vec::new();
    for page in 0..len.div_ceil(PAGE) {
        let (old, new) = [old, new].map(|all| all.get(page).copied().unwrap_or(0)).into();
        if old == new {
            continue;
        }
        let (from, to) = (page * PAGE, len.min((page + 1) * PAGE));
        match runs.last_mut() {
            Some(Run::Data(_, end)) if *end == from && new != 0 => *end = to,
            Some(Run::Zeros(_, end)) if *end == from && new == 0 => *end = to,
            _ if new == 0 => runs.push(Run::Zeros(from, to)),
            _ => runs.push(Run::Data(from, to)),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_as_long_as_they_can_be_and_end_with_the_file() {
        let bytes = [vec![1; PAGE], vec![0; PAGE], vec![2; 2 * PAGE], vec![0; PAGE], vec![3; 10]];
        let (bytes, new) = (bytes.concat().len(), hashes(&bytes.concat()));
        assert_eq!(new.iter().filter(|hash| **hash == 0).count(), 2);
        // Nothing before: zeros are there already.
        let all =
            [(0, 1), (2, 4), (5, 6)].map(|(from, to)| Run::Data(from * PAGE, bytes.min(to * PAGE)));
        assert_eq!(runs(&[], &new, bytes), all);
        assert_eq!(runs(&new, &new, bytes), []);
        assert_eq!(runs(&[new[0], 5, 6], &new, bytes)[..1], [Run::Zeros(PAGE, 2 * PAGE)]);
        // A page that ends early has the hash of one that goes on with zeros.
        assert_eq!(hashes(&[3; 10]), hashes(&[[3; 10].as_slice(), &[0; 50]].concat()));
    }

    #[test]
    fn zeros_take_no_room() {
        let mut pages = Pages::default();
        assert!(pages.push(3, &[0, 0]) && pages.push(1 << 40, &[0, 7, 0]));
        assert_eq!(
            (pages.part(3), pages.part(1 << 40), pages.part(9)),
            (&[][..], &[0, 7][..], &[][..])
        );
        assert_eq!((pages.next(0), pages.next((1 << 40) + 1)), (Some(1 << 40), None));
        assert!(!pages.push(1 << 40, &[1]) && !pages.push(1 << 41, &[1; PART_PAGES + 1]));
    }
}
