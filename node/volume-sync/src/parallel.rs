//! Spreads work on a tree's entries over several threads.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use crate::tree::{Tree, TreeEntry};
use crate::{Error, reading};

/// Collects the results of `work` for all entries, in any order. Starts at most one thread for `per_thread` entries.
pub(crate) fn in_parallel<'a, T: Send>(
    tree: &Tree,
    entries: &[&'a TreeEntry],
    per_thread: usize,
    work: impl Fn(&Tree, &'a TreeEntry) -> Result<Option<T>, Error> + Sync,
) -> Result<Vec<T>, Error> {
    let (root, next) = (tree.handle(), AtomicUsize::new(0));
    let share = || {
        let tree = root.tree()?;
        let mut results = Vec::new();
        while let Some(found) = entries.get(next.fetch_add(1, Ordering::Relaxed)) {
            results.extend(work(&tree, found)?);
        }
        Ok::<_, Error>(results)
    };
    thread::scope(|scope| {
        let threads = (*reading::THREADS).min(entries.len() / per_thread);
        let others: Vec<_> = (1..threads).map(|_| scope.spawn(share)).collect();
        let mut results = share()?;
        for other in others {
            results.extend(other.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(results)
    })
}
