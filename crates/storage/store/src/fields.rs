//! Fixed-width little-endian encoding of the numbers and ids in a store's files. [`layout!`]
//! derives both the encoder and the decoder of a struct from one field list.

use plurix_wire::wal_record::Stamp;
use plurix_wire::{CheckpointId, ClusterId, CommitNumber, Generation, PageNumber, Term};

/// A value with a fixed-width on-disk encoding.
pub(crate) trait Field: Sized {
    fn put(&self, out: &mut Vec<u8>);
    /// Decodes a value from the front of `input`. Returns `None` if `input` is too short or
    /// invalid.
    fn take(input: &mut &[u8]) -> Option<Self>;
}

impl<const N: usize> Field for [u8; N] {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    #[inline]
    fn take(input: &mut &[u8]) -> Option<Self> {
        let (taken, rest) = input.split_first_chunk()?;
        *input = rest;
        Some(*taken)
    }
}

impl Field for bool {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn take(input: &mut &[u8]) -> Option<Self> {
        let byte = u8::take(input)?;
        (byte <= 1).then_some(byte == 1)
    }
}

macro_rules! numbers {
    ($($number:ident)*) => {$(
        impl Field for $number {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                self.to_le_bytes().put(out);
            }

            #[inline]
            fn take(input: &mut &[u8]) -> Option<Self> {
                Field::take(input).map(Self::from_le_bytes)
            }
        }
    )*};
}

macro_rules! ids {
    ($($id:ident)*) => {$(
        impl Field for $id {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                self.0.put(out);
            }

            #[inline]
            fn take(input: &mut &[u8]) -> Option<Self> {
                Field::take(input).map(Self)
            }
        }
    )*};
}

/// Implements [`Field`] for a struct, given its fields in on-disk order. `field [N]` adds `N` bytes
/// of zero padding after the field.
macro_rules! layout {
    ($type:ident { $($field:ident $([$zeros:literal])?),* $(,)? }) => {
        impl $crate::fields::Field for $type {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                $(
                    $crate::fields::Field::put(&self.$field, out);
                    $($crate::fields::Field::put(&[0_u8; $zeros], out);)?
                )*
            }

            #[inline]
            fn take(input: &mut &[u8]) -> Option<Self> {
                $(
                    let $field = $crate::fields::Field::take(input)?;
                    $($crate::fields::zeros::<$zeros>(input)?;)?
                )*
                Some(Self { $($field),* })
            }
        }
    };
}
pub(crate) use {ids, layout};

numbers!(u8 u16 u32 u64);
ids!(CheckpointId ClusterId CommitNumber Generation PageNumber Term);
layout!(Stamp { generation [4], term, number });

/// Consumes `N` bytes of padding. Returns `None` unless all of them are zero.
#[inline]
pub(crate) fn zeros<const N: usize>(input: &mut &[u8]) -> Option<()> {
    (<[u8; N]>::take(input)? == [0; N]).then_some(())
}

/// Returns the `N` bytes at `offset`. Panics if they are out of bounds.
pub(crate) fn array<const N: usize>(bytes: &[u8], offset: usize) -> [u8; N] {
    *bytes[offset..].first_chunk().expect("N bytes follow")
}
