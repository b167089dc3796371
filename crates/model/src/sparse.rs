//! Compact storage for fields that most objects leave empty. With a million tasks, every byte counts.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// A type with an empty value, which [`Sparse`] does not allocate.
pub trait SparseValue: PartialEq + Clone + 'static {
    const ABSENT: &Self;
}

/// A value that is usually absent, and then takes only the space of a pointer. An absent value dereferences to
/// [`SparseValue::ABSENT`]. Clones share the allocation.
#[derive(Clone)]
pub struct Sparse<T>(Option<Arc<T>>);

impl<T: SparseValue> Sparse<T> {
    pub fn new(value: T) -> Self {
        Self((value != *T::ABSENT).then(|| Arc::new(value)))
    }

    /// Modifies the value, and frees its allocation if the result is empty.
    pub fn edit(&mut self, change: impl FnOnce(&mut T)) {
        match &mut self.0 {
            Some(value) => {
                change(Arc::make_mut(value));
                self.0.take_if(|value| **value == *T::ABSENT);
            }
            // In the common case the value is absent and stays absent.
            None => {
                let mut value = T::ABSENT.clone();
                change(&mut value);
                *self = Self::new(value);
            }
        }
    }

    /// Whether the value equals [`SparseValue::ABSENT`].
    pub fn is_absent(&self) -> bool {
        self.0.is_none()
    }
}

impl<T> Default for Sparse<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: SparseValue> Deref for Sparse<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::ABSENT)
    }
}

// An absent value is always stored as `None`, so comparing the options is enough.
impl<T: PartialEq> PartialEq for Sparse<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T: Eq> Eq for Sparse<T> {}

impl<T: SparseValue + fmt::Debug> fmt::Debug for Sparse<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl SparseValue for u8 {
        const ABSENT: &Self = &0;
    }

    #[test]
    fn edit_does_not_affect_clones() {
        let mut sparse = Sparse::new(7u8);
        let copy = sparse.clone();
        sparse.edit(|value| *value = 8);
        assert_eq!((*sparse, *copy), (8, 7));
    }

    #[test]
    fn empty_value_is_stored_as_absent() {
        let mut sparse = Sparse::new(0u8);
        assert!(sparse.is_absent() && sparse == Sparse::default());
        sparse.edit(|value| *value = 7);
        assert_eq!((*sparse, sparse == Sparse::new(7)), (7, true));
        sparse.edit(|value| *value = 0);
        assert!(sparse.is_absent() && *sparse == 0);
    }
}
