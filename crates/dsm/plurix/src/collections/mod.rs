//! Transactional collections that live in the heap.
//!
//! ```text
//!  handle (8 bytes, Copy, Plain)          in the heap
//!   HeapMap<K, V> ──► header: fingerprint of K and V, links ──► nodes, leaves, …
//! ```
//!
//! A handle is a checked offset, like a [`Ptr`]. It can be stored in any heap structure, nested in
//! another collection, or used as a root (see [`Transaction::named`]). Every operation runs inside
//! the transaction that is passed to it, so any number of operations on any collections commit
//! atomically. The collections use only [`Transaction::get`], [`get_mut`](Transaction::get_mut),
//! [`set`](Transaction::set), [`alloc`](Transaction::alloc) and [`free`](Transaction::free).
//!
//! Dropping a handle does not free the collection: call [`destroy`](HeapCell::destroy). The program
//! must also free any elements that are handles or pointers.
//!
//! Any station can write anywhere in the heap, so links, lengths and fingerprints are validated
//! when they are read. An inconsistency is reported as [`ErrorKind::Corrupt`].

mod blocks;
mod btree;
mod cell;
mod counter;
mod hash;
mod key;
mod map;
mod queue;
mod str;
mod striped_sum;
mod vec;

pub use btree::{BTreeHeader, BTreeRange, HeapBTreeMap};
pub use cell::HeapCell;
pub use counter::{Counter, CounterHeader};
pub use key::{Key, OrderedKey, PlainKey};
pub use map::{HeapMap, Iter, Keys, MapHeader, Values};
pub use queue::{HeapQueue, QueueHeader, QueueIter};
pub use str::HeapStr;
pub use vec::{HeapVec, Iter as VecIter, VecHeader};

use crate::error::{Error, ErrorKind, Result};
use crate::plain::Plain;
use crate::ptr::Ptr;
use crate::transaction::Transaction;

/// A handle to a collection, which is identified by its header in the heap.
pub trait Collection: Plain {
    /// The header that the handle points to.
    type Header: Plain;

    /// Creates an empty collection.
    fn create(tx: &mut Transaction<'_>) -> Result<Self>;

    /// Frees the collection and all memory that it owns.
    fn destroy(self, tx: &mut Transaction<'_>) -> Result<()>;

    /// Returns the handle of the collection whose header is at `ptr`.
    fn from_ptr(ptr: Ptr<Self::Header>) -> Self;

    /// Returns a pointer to the header, for example to use as a [root](Transaction::set_root).
    fn as_ptr(self) -> Ptr<Self::Header>;
}

impl Transaction<'_> {
    /// Returns the collection stored under the root `name`, creating an empty one if there is none.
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

/// Defines a handle type that points to `$header`. As with a pointer, the handle's fingerprint
/// ignores its type parameters, so that a type can contain a collection of itself.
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
            /// Returns the null handle, which is also the default value.
            #[must_use]
            pub const fn null() -> Self {
                Self(0, std::marker::PhantomData)
            }

            /// Whether the handle is null.
            #[must_use]
            pub const fn is_null(self) -> bool {
                self.0 == 0
            }

            /// Returns the handle of the collection at `ptr`.
            #[must_use]
            pub fn from_ptr(ptr: $crate::Ptr<$header>) -> Self {
                Self(ptr.offset(), std::marker::PhantomData)
            }

            /// Returns the handle as a pointer, for example to use as a root.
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
    // This form also defines the header type: a wrapper around the plain struct `$inner` whose
    // fingerprint includes the type parameters.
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
            /// Pointer to the untyped header.
            fn inner(self) -> $crate::Ptr<$inner> {
                $crate::Ptr::at(self.0)
            }

            /// Allocates the header of a new collection.
            fn make(tx: &mut $crate::Transaction<'_>, inner: $inner) -> $crate::Result<Self> {
                tx.alloc($header(inner, std::marker::PhantomData)).map(Self::from_ptr)
            }

            /// First word of the header, which identifies the collection's type.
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

/// Checks the fingerprint at the start of a header. A mismatch means that the collection was
/// destroyed, that the memory is not a header, or that a program with different types created it.
#[inline]
fn check_fingerprint(found: u64, expected: u64, what: &'static str) -> Result<()> {
    if found != expected {
        return Err(layout_mismatch(what));
    }
    Ok(())
}

#[cold]
#[inline(never)]
fn layout_mismatch(what: &'static str) -> Error {
    let name = what.to_owned();
    ErrorKind::LayoutMismatch { name }.into()
}
