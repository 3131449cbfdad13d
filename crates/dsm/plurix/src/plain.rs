//! Plain old data: types for which every bit pattern is valid. Heap bytes can be borrowed as
//! references to such types, regardless of what any station wrote there.

use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

/// A type that can be stored in the heap. Implemented for integers, floats, arrays and
/// [`Ptr`](crate::Ptr). Use [`plurix::plain`](macro@crate::plain) to implement it for a struct.
pub trait Plain:
    FromBytes + IntoBytes + Immutable + KnownLayout + Copy + Send + Sync + 'static
{
    /// Fingerprint of this type's layout.
    const LAYOUT: Layout;
}

/// A fingerprint of a type's layout, computed from the names, offsets and layouts of its fields.
/// Roots and tasks store it, so that a program rebuilt with different types gets an error instead
/// of misreading the heap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Layout(pub u64);

impl Layout {
    /// The layout of a type without fields.
    #[must_use]
    pub const fn of_primitive(name: &str, size: usize) -> Self {
        Self(FNV_OFFSET).hash_str(name).hash_u64(size as u64)
    }

    /// The layout of a struct; add its fields with [`field`](Self::field).
    #[must_use]
    pub const fn of_struct(name: &str, size: usize, align: usize) -> Self {
        Self::of_primitive(name, size).hash_u64(align as u64)
    }

    /// Returns this layout extended by one field.
    #[must_use]
    pub const fn field(self, name: &str, offset: usize, layout: Self) -> Self {
        self.hash_str(name)
            .hash_u64(offset as u64)
            .hash_u64(layout.0)
    }

    pub(crate) const fn of_array(element: Self, count: usize) -> Self {
        element.hash_str("array").hash_u64(count as u64)
    }

    pub(crate) const fn hash_str(self, text: &str) -> Self {
        Self(fnv(self.0, text.as_bytes())).hash_u64(text.len() as u64)
    }

    pub(crate) const fn hash_u64(self, number: u64) -> Self {
        Self(fnv(self.0, &number.to_le_bytes()))
    }
}

/// FNV offset basis, which is the hash of the empty input.
pub(crate) const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
pub(crate) const FNV_PRIME: u64 = 0x0000_0100_0000_01b3;

/// Extends `hash` with `bytes` using FNV-1a (Fowler, Noll, Vo). The result is the same in every
/// program that opens the heap.
pub(crate) const fn fnv(mut hash: u64, bytes: &[u8]) -> u64 {
    let mut at = 0;
    while at < bytes.len() {
        hash = (hash ^ bytes[at] as u64).wrapping_mul(FNV_PRIME);
        at += 1;
    }
    hash
}

macro_rules! primitive {
    ($($type:ty),*) => {
        $(impl Plain for $type {
            const LAYOUT: Layout = Layout::of_primitive(stringify!($type), size_of::<$type>());
        })*
    };
}

primitive!(u8, u16, u32, u64, u128, usize);
primitive!(i8, i16, i32, i64, i128, isize);
primitive!(f32, f64, ());

impl<T: Plain, const N: usize> Plain for [T; N] {
    const LAYOUT: Layout = Layout::of_array(<T as Plain>::LAYOUT, N);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Ptr, plain};

    #[plain]
    struct Node {
        key: u32,
        r#type: u16,
        flags: [u8; 2],
        next: Ptr<Self>,
    }

    #[plain]
    #[derive(Debug, PartialEq, Default)]
    struct Pair(u64, f64);

    #[plain]
    #[repr(align(64))]
    struct Line([u8; 64]);

    /// Shorthand for `<T as Plain>::LAYOUT`. `T::LAYOUT` is ambiguous, because zerocopy's
    /// `KnownLayout` has a hidden constant of the same name.
    fn layout<T: Plain>() -> Layout {
        <T as Plain>::LAYOUT
    }

    #[test]
    fn fingerprint_covers_field_names_offsets_and_layouts() {
        let node = Layout::of_struct("Node", 16, 8)
            .field("key", 0, layout::<u32>())
            .field("type", 4, layout::<u16>())
            .field("flags", 6, layout::<[u8; 2]>())
            .field("next", 8, layout::<Ptr<Node>>());
        assert_eq!(layout::<Node>(), node);
        let pair = Layout::of_struct("Pair", 16, 8).field("0", 0, layout::<u64>());
        assert_eq!(layout::<Pair>(), pair.field("1", 8, layout::<f64>()));
    }

    #[test]
    fn explicit_repr_is_preserved() {
        assert_eq!((size_of::<Line>(), align_of::<Line>()), (64, 64));
    }

    #[test]
    fn arbitrary_bytes_round_trip() {
        let bytes: Vec<u8> = (0..16).collect();
        let node = Node::read_from_bytes(&bytes).unwrap();
        assert_eq!(node.as_bytes(), bytes);
        assert_eq!(node.key, u32::from_ne_bytes([0, 1, 2, 3]));
        assert_eq!(node.r#type, u16::from_ne_bytes([4, 5]));
        assert_eq!(node.flags, [6, 7]);
        assert_eq!(Pair::default(), Pair(0, 0.0), "other derives are preserved");
    }
}
