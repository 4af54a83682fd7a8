//! A wrapper that sets a dirty flag on mutable access, so that derived values can be cached. A node is asked for its
//! next deadline about fifty times per second, and its slots have nearly always not changed.

use std::ops::{Deref, DerefMut};

#[derive(Clone, Debug)]
pub(crate) struct DirtyTracked<T> {
    value: T,
    dirty: bool,
}

impl<T: Default> Default for DirtyTracked<T> {
    fn default() -> Self {
        Self { value: T::default(), dirty: true }
    }
}

impl<T> DirtyTracked<T> {
    /// Whether the value may have changed since [`Self::mark_clean`].
    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty
    }

    pub(crate) fn mark_clean(&mut self) {
        self.dirty = false;
    }

    pub(crate) fn mark_dirty(&mut self) {
        self.dirty = true;
    }
}

impl<T> Deref for DirtyTracked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for DirtyTracked<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.dirty = true;
        &mut self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutable_access_marks_dirty_and_reads_do_not() {
        let mut value: DirtyTracked<Vec<u32>> = DirtyTracked::default();
        assert!(value.is_dirty(), "a new value starts dirty");
        value.mark_clean();
        assert!(value.is_empty() && !value.is_dirty());
        value.push(1);
        assert!(value.is_dirty());
    }
}
