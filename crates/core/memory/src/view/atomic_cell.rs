//! Atomic numbers in a view. Workers on any station may access them concurrently if the consistency
//! model of their pages permits it. An access that faults is restarted once the page is accessible,
//! so it takes effect atomically.

#![allow(unsafe_code)]

use std::fmt;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::SeqCst};

use zerocopy::{FromBytes, Immutable, IntoBytes};

use crate::borrows::BorrowGuard;

/// A 4-byte or 8-byte numeric type that can be stored in a [`Cell`].
pub trait Number: FromBytes + IntoBytes + Immutable + Copy + sealed::Bits {}

mod sealed {
    /// Maps a number to the atomic type of the same size and alignment.
    pub trait Bits: Sized {
        type Atomic: Sync;
        fn load(atomic: &Self::Atomic) -> Self;
        fn swap(atomic: &Self::Atomic, value: Self) -> Self;
        fn compare_exchange(atomic: &Self::Atomic, current: Self, new: Self) -> Result<Self, Self>;
        fn fetch_add(atomic: &Self::Atomic, value: Self) -> Self;
    }
}

macro_rules! number {
    ($type:ty, $atomic:ty, $into:expr, $from:expr, $add:expr) => {
        const _: () = assert!(align_of::<$type>() == align_of::<$atomic>());

        impl Number for $type {}

        impl sealed::Bits for $type {
            type Atomic = $atomic;

            #[inline]
            fn load(atomic: &$atomic) -> Self {
                $from(atomic.load(SeqCst))
            }

            #[inline]
            fn swap(atomic: &$atomic, value: Self) -> Self {
                $from(atomic.swap($into(value), SeqCst))
            }

            #[inline]
            fn compare_exchange(atomic: &$atomic, current: Self, new: Self) -> Result<Self, Self> {
                let found = atomic.compare_exchange($into(current), $into(new), SeqCst, SeqCst);
                found.map($from).map_err($from)
            }

            #[inline]
            fn fetch_add(atomic: &$atomic, value: Self) -> Self {
                $add(atomic, value)
            }
        }
    };
}

macro_rules! integer {
    ($type:ty as $bits:ty, $atomic:ty) => {
        number!(
            $type,
            $atomic,
            |value: $type| value as $bits,
            |bits: $bits| bits as $type,
            |atomic: &$atomic, value: $type| atomic.fetch_add(value as $bits, SeqCst) as $type
        );
    };
}

macro_rules! float {
    ($type:ty as $bits:ty, $atomic:ty) => {
        number!(
            $type,
            $atomic,
            <$type>::to_bits,
            <$type>::from_bits,
            |atomic: &$atomic, value: $type| {
                let add = |bits| Some((<$type>::from_bits(bits) + value).to_bits());
                let before = atomic.try_update(SeqCst, SeqCst, add);
                <$type>::from_bits(before.unwrap_or_else(|bits| bits))
            }
        );
    };
}

integer!(u32 as u32, AtomicU32);
integer!(i32 as u32, AtomicU32);
integer!(u64 as u64, AtomicU64);
integer!(i64 as u64, AtomicU64);
float!(f32 as u32, AtomicU32);
float!(f64 as u64, AtomicU64);

/// A number in shared memory that other workers may access concurrently. It stays borrowed until
/// the cell is dropped. All workers observe operations on cells in the same total order.
pub struct Cell<'a, T: Number> {
    atomic: &'a T::Atomic,
    guard: BorrowGuard<'a>,
}

impl<'a, T: Number> Cell<'a, T> {
    /// Wraps `address`, which `guard` must have borrowed as a cell.
    pub(super) fn new(address: *const T, guard: BorrowGuard<'a>) -> Self {
        // SAFETY: the guard proves that the address is aligned and within the view, which outlives
        // the guard. On this station, only cells of the same size can reference these bytes.
        let atomic = unsafe { &*address.cast::<T::Atomic>() };
        Self { atomic, guard }
    }

    /// Returns the current value.
    #[inline]
    #[must_use]
    pub fn load(&self) -> T {
        T::load(self.atomic)
    }

    /// Stores `value`.
    #[inline]
    pub fn store(&self, value: T) {
        T::swap(self.atomic, value);
    }

    /// Stores `value` and returns the previous value.
    #[inline]
    pub fn swap(&self, value: T) -> T {
        T::swap(self.atomic, value)
    }

    /// Stores `new` if the current value is bitwise equal to `current`. Returns the previous value,
    /// as `Ok` on success and as `Err` on failure.
    #[inline]
    pub fn compare_exchange(&self, current: T, new: T) -> Result<T, T> {
        T::compare_exchange(self.atomic, current, new)
    }

    /// Adds `value` and returns the previous value. Integers wrap on overflow.
    #[inline]
    pub fn fetch_add(&self, value: T) -> T {
        T::fetch_add(self.atomic, value)
    }
}

impl<T: Number> fmt::Debug for Cell<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cell({})", self.guard.range)
    }
}
