//! A lazily allocated, zero-initialized slice. Only touched pages use memory, so a table can cover
//! a heap of terabytes of which a station caches only megabytes.

#![allow(unsafe_code)]

use std::marker::PhantomData;
use std::ops::Deref;
use std::{io, slice};

use plurix_wire::PAGE_BYTES;
use zerocopy::FromZeros;

use super::{Backend, Mapping};

/// A fixed-length, zero-initialized slice of `T` in its own mapping.
pub(crate) struct ZeroedSlice<T> {
    mapping: Mapping,
    length: usize,
    elements: PhantomData<T>,
}

// SAFETY: a shared reference only exposes `&T`, and `T` is `Sync`.
unsafe impl<T: Sync> Sync for ZeroedSlice<T> {}

impl<T: FromZeros> ZeroedSlice<T> {
    /// A slice of `length` zeroed elements.
    pub(crate) fn new(backend: Backend, length: usize) -> io::Result<Self> {
        const { assert!(align_of::<T>() <= PAGE_BYTES && !std::mem::needs_drop::<T>()) };
        let bytes = length.checked_mul(size_of::<T>());
        let bytes = bytes.ok_or(io::ErrorKind::OutOfMemory)?;
        let mapping = Mapping::table(backend, bytes.max(1))?;
        Ok(Self {
            mapping,
            length,
            elements: PhantomData,
        })
    }
}

impl<T: FromZeros> Deref for ZeroedSlice<T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        // SAFETY: the mapping is page-aligned, which suffices for `T`, holds `length` elements, and
        // is only accessed through this slice. Zero is a valid `T`, and later values were stored as
        // `T`. If `T` has interior mutability, the slice is only `Sync` if `T` is.
        unsafe { slice::from_raw_parts(self.mapping.pointer(0).cast(), self.length) }
    }
}
