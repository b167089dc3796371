//! Parts of objects that most of them do not have: of a million tasks each byte counts.

use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// What reads the same as a part that is not there.
pub trait Absent: PartialEq + Clone + 'static {
    const ABSENT: &Self;
}

/// A part that is mostly absent, and takes a pointer then. It reads as [`Absent::ABSENT`]. Copies share it.
#[derive(Clone)]
pub struct Sparse<T>(Option<Arc<T>>);

impl<T: Absent> Sparse<T> {
    pub fn new(value: T) -> Self {
        Self((value != *T::ABSENT).then(|| Arc::new(value)))
    }

    /// Changes it; what says nothing afterwards takes no room.
    pub fn edit(&mut self, change: impl FnOnce(&mut T)) {
        match &mut self.0 {
            Some(value) => {
                change(Arc::make_mut(value));
                self.0.take_if(|value| **value == *T::ABSENT);
            }
            // Mostly nothing is there and nothing comes.
            None => {
                let mut value = T::ABSENT.clone();
                change(&mut value);
                *self = Self::new(value);
            }
        }
    }

    /// Nothing of it is there.
    pub fn is_absent(&self) -> bool {
        self.0.is_none()
    }
}

impl<T> Default for Sparse<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Absent> Deref for Sparse<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_deref().unwrap_or(T::ABSENT)
    }
}

// Absent has one form, so parts are equal when what is there is.
impl<T: PartialEq> PartialEq for Sparse<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl<T: Eq> Eq for Sparse<T> {}

impl<T: Absent + fmt::Debug> fmt::Debug for Sparse<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        (**self).fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Absent for u8 {
        const ABSENT: &Self = &0;
    }

    #[test]
    fn a_copy_stays_as_it_was() {
        let mut part = Sparse::new(7u8);
        let copy = part.clone();
        part.edit(|value| *value = 8);
        assert_eq!((*part, *copy), (8, 7));
    }

    #[test]
    fn what_is_absent_has_one_form() {
        let mut part = Sparse::new(0u8);
        assert!(part.is_absent() && part == Sparse::default());
        part.edit(|value| *value = 7);
        assert_eq!((*part, part == Sparse::new(7)), (7, true));
        part.edit(|value| *value = 0);
        assert!(part.is_absent() && *part == 0);
    }
}
