//! Collections in the heap: what programs keep their data in, rather than in blocks and pointers of
//! their own.
//!
//! ```text
//!  handle (8 bytes, Copy, Plain)          in the heap
//!   HeapMap<K, V> ──► header: fingerprint of K and V, where the rest is ──► nodes, leaves, …
//! ```
//!
//! A handle is a checked offset, like a [`Ptr`]: it can be stored in any other structure, nested in
//! another collection, or be a root (see [`Transaction::named`]). Every operation takes the
//! transaction and is part of it: any number of them, on any collections, happen as a whole or not at
//! all. All are built on [`Transaction::get`], [`get_mut`](Transaction::get_mut),
//! [`set`](Transaction::set), [`alloc`](Transaction::alloc) and [`free`](Transaction::free) alone.
//!
//! A collection is not freed with its last handle: [`destroy`](HeapCell::destroy) it. Values that are
//! handles or pointers themselves are the program's to free, unless they are those of an [`OwningMap`].
//!
//! Anybody can write anything anywhere, so nothing read here is trusted: links, lengths and
//! fingerprints are checked, and a contradiction is [`ErrorKind::Corrupt`].

mod blocks;
mod btree;
mod bytes;
mod cell;
mod counter;
mod hash;
mod inline_string;
mod key;
mod map;
mod queue;
mod str;
mod striped_sum;
mod vec;

pub use btree::{BTreeHeader, BTreeRange, HeapBTreeMap};
pub use bytes::{BytesHeader, HeapBytes, HeapString, StringHeader};
pub use cell::HeapCell;
pub use counter::{Counter, CounterHeader};
pub use inline_string::InlineString;
pub use key::{Key, OrderedKey, PlainKey};
pub use map::{HeapMap, Iter, Keys, MapHeader, Owned, OwningMap, Values};
pub use queue::{HeapQueue, QueueHeader, QueueIter};
pub use str::HeapStr;
pub use vec::{HeapVec, Iter as VecIter, VecHeader};

use crate::error::{Error, ErrorKind, Result};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// A handle of a collection, and the block in the heap by which it is known.
pub trait Collection: Plain {
    /// What the handle leads to.
    type Header: Plain;

    /// Makes an empty one.
    fn create(tx: &mut Transaction<'_>) -> Result<Self>;

    /// Frees it, with all that is its own.
    fn destroy(self, tx: &mut Transaction<'_>) -> Result<()>;

    /// The handle of the collection whose header is at `ptr`.
    fn from_ptr(ptr: Ptr<Self::Header>) -> Self;

    /// Where its header is; what a [root](Transaction::set_root) can stand for.
    fn as_ptr(self) -> Ptr<Self::Header>;
}

impl Transaction<'_> {
    /// The collection that `name` stands for; an empty one is made if there is none.
    ///
    /// ```
    /// # use plurix::collections::HeapCell;
    /// # let mut cluster = plurix::Cluster::local(1)?;
    /// # let station = &mut cluster.stations()[0];
    /// station.transaction(|tx| tx.named::<HeapCell<u64>>("answer")?.set(tx, 42))?;
    /// let answer = station.transaction(|tx| tx.named::<HeapCell<u64>>("answer")?.get(tx))?;
    /// assert_eq!(answer, 42);
    /// # Ok::<_, plurix::Error>(())
    /// ```
    pub fn named<C: Collection>(&mut self, name: &str) -> Result<C> {
        if let Some(found) = self.find_root(name)? {
            return Ok(C::from_ptr(found));
        }
        let created = C::create(self)?;
        self.set_root(name, created.as_ptr())?;
        Ok(created)
    }
}

/// Defines a handle, which leads to `$header`. Its layout does not depend on its parameters, as that of a
/// pointer does not, so that a value can hold a collection of its own kind.
macro_rules! handle {
    (
        $(#[$attribute:meta])*
        $name:ident [$($parameter:ident: $bound:path),*] leads to $header:ty
    ) => {
        $(#[$attribute])*
        #[derive(
            Clone, Copy, zerocopy::FromBytes, zerocopy::IntoBytes, zerocopy::Immutable,
            zerocopy::KnownLayout,
        )]
        #[repr(transparent)]
        pub struct $name<$($parameter: $bound),*>(
            u64,
            std::marker::PhantomData<fn() -> ($($parameter,)*)>,
        );

        impl<$($parameter: $bound),*> $name<$($parameter),*> {
            /// The handle that leads nowhere; the same as `default`.
            #[must_use]
            pub const fn null() -> Self {
                Self(0, std::marker::PhantomData)
            }

            /// Whether it leads nowhere.
            #[must_use]
            pub const fn is_null(self) -> bool {
                self.0 == 0
            }

            /// The handle of what is at `ptr`.
            #[must_use]
            pub fn from_ptr(ptr: $crate::Ptr<$header>) -> Self {
                Self(ptr.offset(), std::marker::PhantomData)
            }

            /// Where it leads; what a root can stand for.
            #[must_use]
            pub fn as_ptr(self) -> $crate::Ptr<$header> {
                $crate::Ptr::at(self.0)
            }
        }

        impl<$($parameter: $bound),*> Default for $name<$($parameter),*> {
            fn default() -> Self {
                Self::null()
            }
        }

        impl<$($parameter: $bound),*> PartialEq for $name<$($parameter),*> {
            fn eq(&self, other: &Self) -> bool {
                self.0 == other.0
            }
        }

        impl<$($parameter: $bound),*> Eq for $name<$($parameter),*> {}

        impl<$($parameter: $bound),*> std::fmt::Debug for $name<$($parameter),*> {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                write!(f, "{}({:#x})", stringify!($name), self.0)
            }
        }

        impl<$($parameter: $bound),*> $crate::Plain for $name<$($parameter),*> {
            const LAYOUT: $crate::Layout = $crate::Layout::of_primitive(stringify!($name), 8);
        }

        impl<$($parameter: $bound),*> $crate::collections::Collection
            for $name<$($parameter),*>
        {
            type Header = $header;

            fn create(tx: &mut $crate::Transaction<'_>) -> $crate::Result<Self> {
                Self::create(tx)
            }

            fn destroy(self, tx: &mut $crate::Transaction<'_>) -> $crate::Result<()> {
                self.destroy(tx)
            }

            fn from_ptr(ptr: $crate::Ptr<Self::Header>) -> Self {
                Self::from_ptr(ptr)
            }

            fn as_ptr(self) -> $crate::Ptr<Self::Header> {
                self.as_ptr()
            }
        }
    };
    // With a header of its own: a plain struct `$inner` behind a type that carries the fingerprints of
    // the parameters.
    (
        $(#[$attribute:meta])*
        $name:ident [$($parameter:ident: $bound:path),*],
        $(#[$header_attribute:meta])*
        $header:ident holds $inner:ty
    ) => {
        handle! {
            $(#[$attribute])*
            $name [$($parameter: $bound),*] leads to $header<$($parameter),*>
        }

        $(#[$header_attribute])*
        #[derive(
            Clone, Copy, zerocopy::FromBytes, zerocopy::IntoBytes, zerocopy::Immutable,
            zerocopy::KnownLayout,
        )]
        #[repr(transparent)]
        pub struct $header<$($parameter: $bound),*>(
            $inner,
            std::marker::PhantomData<fn() -> ($($parameter,)*)>,
        );

        impl<$($parameter: $bound),*> $name<$($parameter),*> {
            /// The header, without the types.
            fn inner(self) -> $crate::Ptr<$inner> {
                $crate::Ptr::at(self.0)
            }

            /// Puts the header of a new one into the heap.
            fn make(tx: &mut $crate::Transaction<'_>, inner: $inner) -> $crate::Result<Self> {
                tx.alloc($header(inner, std::marker::PhantomData)).map(Self::from_ptr)
            }

            /// What the header begins with, to tell collections of other types.
            const FINGERPRINT: u64 =
                <$header<$($parameter),*> as $crate::Plain>::LAYOUT.0;
        }

        impl<$($parameter: $bound),*> std::fmt::Debug for $header<$($parameter),*> {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str(stringify!($header))
            }
        }

        impl<$($parameter: $bound),*> $crate::Plain for $header<$($parameter),*> {
            const LAYOUT: $crate::Layout = $crate::Layout::of_struct(
                stringify!($name),
                size_of::<Self>(),
                align_of::<Self>(),
            )
            $(.field(stringify!($parameter), 0, <$parameter as $crate::Plain>::LAYOUT))*;
        }
    };
}
pub(crate) use handle;

/// Refuses a header that does not begin with the fingerprint of `what` as this program knows it: it
/// was destroyed, is no header, or was made by a program with other types.
#[inline]
fn check_fingerprint(found: u64, expected: u64, what: &'static str) -> Result<()> {
    if found == expected {
        Ok(())
    } else {
        Err(layout_mismatch(what))
    }
}

#[cold]
#[inline(never)]
fn layout_mismatch(what: &'static str) -> Error {
    let name = what.to_owned();
    ErrorKind::LayoutMismatch { name }.into()
}
