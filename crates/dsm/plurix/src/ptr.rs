//! Heap pointers. A pointer is an offset that is checked on every use, because it may have been
//! read from heap bytes that any station can write.

use std::fmt;
use std::marker::PhantomData;

use plurix_memory::{AccessError, HeapMemory};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout};

use crate::plain::{Layout, Plain};

/// What a [`Ptr`] can point to: a plain value, or a slice of them.
pub trait Pointee: sealed::Pointee {}

impl<T: sealed::Pointee + ?Sized> Pointee for T {}

/// A pointer to a value (`Ptr<T>`, 8 bytes) or a slice (`Ptr<[T]>`, 16 bytes) in the heap. Pointers
/// are plain data, so they can be stored in the heap to build linked structures.
#[derive(FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(transparent)]
pub struct Ptr<T: Pointee + ?Sized>(T::Repr, PhantomData<fn() -> T>);

impl<T: Pointee + ?Sized> Ptr<T> {
    /// Returns the null pointer, which equals [`Ptr::default`].
    #[must_use]
    pub fn null() -> Self {
        Self(T::Repr::new_zeroed(), PhantomData)
    }

    /// Whether the pointer is null.
    #[must_use]
    pub fn is_null(self) -> bool {
        self.offset() == 0
    }

    /// The target's offset from the start of the heap, in bytes.
    #[must_use]
    pub fn offset(self) -> u64 {
        T::offset(self.0)
    }

    pub(crate) fn repr(self) -> T::Repr {
        self.0
    }
}

impl<T: Plain> Ptr<T> {
    /// Creates a pointer to the value at `offset`.
    #[must_use]
    pub const fn at(offset: u64) -> Self {
        Self(offset, PhantomData)
    }
}

impl<T: Plain> Ptr<[T]> {
    /// Creates a pointer to `count` values starting at `offset`.
    #[must_use]
    pub const fn slice_at(offset: u64, count: u64) -> Self {
        Self([offset, count], PhantomData)
    }

    /// Number of elements in the slice.
    #[must_use]
    pub fn len(self) -> usize {
        self.0[1] as usize
    }

    /// Whether the slice has no elements.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0[1] == 0
    }

    /// Returns a pointer to element `index`, or `None` if it is out of bounds.
    #[must_use]
    pub fn get(self, index: usize) -> Option<Ptr<T>> {
        let at = (index < self.len()).then_some(index as u64 * size_of::<T>() as u64)?;
        Some(Ptr::at(self.0[0].checked_add(at)?))
    }

    /// Returns a pointer to a subslice, or `None` if `range` is out of bounds.
    #[must_use]
    pub fn range(self, range: std::ops::Range<usize>) -> Option<Self> {
        if range.start > range.end || range.end > self.len() {
            return None;
        }
        let start = (range.start as u64).checked_mul(size_of::<T>() as u64)?;
        let offset = self.0[0].checked_add(start)?;
        Some(Self::slice_at(offset, range.len() as u64))
    }
}

impl<T: Pointee + ?Sized> Clone for Ptr<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T: Pointee + ?Sized> Copy for Ptr<T> {}

impl<T: Pointee + ?Sized> Default for Ptr<T> {
    fn default() -> Self {
        Self::null()
    }
}

impl<T: Pointee + ?Sized> PartialEq for Ptr<T> {
    fn eq(&self, other: &Self) -> bool {
        self.0.as_bytes() == other.0.as_bytes()
    }
}

impl<T: Pointee + ?Sized> Eq for Ptr<T> {}

impl<T: Pointee + ?Sized> fmt::Debug for Ptr<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Ptr({:#x})", self.offset())
    }
}

// A pointer's fingerprint ignores its target type, so that recursive types such as lists work.
impl<T: Plain> Plain for Ptr<T> {
    const LAYOUT: Layout = Layout::of_primitive("Ptr", 8);
}

impl<T: Plain> Plain for Ptr<[T]> {
    const LAYOUT: Layout = Layout::of_primitive("Ptr[]", 16);
}

pub(crate) mod sealed {
    //! Uniform access to values and slices. The trait is sealed because the library relies on
    //! `read` and `read_mut` returning the same bytes.

    use super::{AccessError, HeapMemory, Layout, Plain};

    /// A value or a slice of values.
    pub trait Pointee: 'static {
        /// In-memory representation of the pointer.
        type Repr: Plain;
        /// Fingerprint of the pointee's layout. It also distinguishes a value from a slice.
        const FINGERPRINT: Layout;
        /// The pointee's alignment, in bytes.
        const ALIGN: usize;

        /// Heap offset of the pointee.
        fn offset(repr: Self::Repr) -> u64;
        /// Size of the pointee in bytes, or `None` on overflow.
        fn bytes(repr: Self::Repr) -> Option<u64>;
        /// Borrows the pointee for reading.
        fn read(memory: &HeapMemory, repr: Self::Repr) -> Result<&Self, AccessError>;
        /// Borrows the pointee for writing.
        fn read_mut(memory: &mut HeapMemory, repr: Self::Repr) -> Result<&mut Self, AccessError>;
    }

    impl<T: Plain> Pointee for T {
        type Repr = u64;
        const FINGERPRINT: Layout = <T as Plain>::LAYOUT;
        const ALIGN: usize = align_of::<T>();

        #[inline]
        fn offset(repr: u64) -> u64 {
            repr
        }

        #[inline]
        fn bytes(_: u64) -> Option<u64> {
            Some(size_of::<T>() as u64)
        }

        #[inline]
        fn read(memory: &HeapMemory, repr: u64) -> Result<&T, AccessError> {
            memory.read(repr)
        }

        #[inline]
        fn read_mut(memory: &mut HeapMemory, repr: u64) -> Result<&mut T, AccessError> {
            memory.open(repr)
        }
    }

    impl<T: Plain> Pointee for [T] {
        type Repr = [u64; 2];
        const FINGERPRINT: Layout = <T as Plain>::LAYOUT.hash_str("slice");
        const ALIGN: usize = align_of::<T>();

        #[inline]
        fn offset([offset, _]: [u64; 2]) -> u64 {
            offset
        }

        #[inline]
        fn bytes([_, count]: [u64; 2]) -> Option<u64> {
            count.checked_mul(size_of::<T>() as u64)
        }

        #[inline]
        fn read(memory: &HeapMemory, [offset, count]: [u64; 2]) -> Result<&[T], AccessError> {
            memory.read_slice(offset, count as usize)
        }

        #[inline]
        fn read_mut(
            memory: &mut HeapMemory,
            [offset, count]: [u64; 2],
        ) -> Result<&mut [T], AccessError> {
            memory.open_slice(offset, count as usize)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subslices_are_bounds_checked() {
        let slice = Ptr::<[u32]>::slice_at(4096, 10);
        assert_eq!(slice.get(9).map(Ptr::offset), Some(4096 + 36));
        assert_eq!(slice.get(10), None);
        assert_eq!(slice.range(4..10).map(Ptr::len), Some(6));
        assert_eq!(slice.range(4..11), None);
        assert_eq!(Ptr::<[u64]>::slice_at(u64::MAX - 8, 4).get(3), None);
    }

    #[test]
    fn null_is_all_zero() {
        assert!(Ptr::<u64>::null().is_null() && Ptr::<[u8]>::null().is_null());
        assert_eq!((size_of::<Ptr<u64>>(), size_of::<Ptr<[u8]>>()), (8, 16));
    }
}
