//! A value that notes when somebody may have changed it, so that what is worked out from it can be kept until
//! then. A node is asked some fifty times a second when it has something to do next, and nearly always what it
//! holds has not changed since.

use std::ops::{Deref, DerefMut};

#[derive(Clone, Debug)]
pub(crate) struct Touched<T> {
    value: T,
    touched: bool,
}

impl<T: Default> Default for Touched<T> {
    fn default() -> Self {
        Self { value: T::default(), touched: true }
    }
}

impl<T> Touched<T> {
    /// Whether it may have changed since [`Self::note`].
    pub(crate) fn is_touched(&self) -> bool {
        self.touched
    }

    pub(crate) fn note(&mut self) {
        self.touched = false;
    }

    pub(crate) fn touch(&mut self) {
        self.touched = true;
    }
}

impl<T> Deref for Touched<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T> DerefMut for Touched<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.touched = true;
        &mut self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_may_change_it_is_noted_and_readers_are_not() {
        let mut value: Touched<Vec<u32>> = Touched::default();
        assert!(value.is_touched(), "nothing has been worked out from it yet");
        value.note();
        assert!(value.is_empty() && !value.is_touched());
        value.push(1);
        assert!(value.is_touched());
    }
}
