//! The [`macro@plain`] attribute macro, which lets a struct be stored in the heap. Applications use
//! it as `plurix::plain`.

mod expand;

use proc_macro::TokenStream;

/// Lets a struct be stored in the heap.
///
/// The macro checks that every bit pattern is a valid value and that the struct has no padding. It
/// also computes a layout fingerprint, so that a rebuilt program detects old data that it would
/// misread.
///
/// ```ignore (the example needs the plurix crate, which depends on this one)
/// #[plurix::plain]
/// struct Node {
///     key: u64,
///     next: Ptr<Node>,
/// }
/// ```
///
/// The macro adds `#[repr(C)]`, which may be combined with `align(N)`. It derives `Clone`, `Copy`,
/// and zerocopy's `FromBytes`, `IntoBytes`, `Immutable` and `KnownLayout`, and implements
/// `plurix::Plain`.
///
/// The fingerprint covers the struct's name, size and alignment, and the name, offset and layout of
/// each field. Renaming a field therefore counts as a change of layout.
///
/// # Errors
/// Reports a compile error for enums, unions, generic parameters, lifetimes, zero-sized structs,
/// other representations than those above, padding, fields with `#[cfg]`, and fields whose type is
/// not `Plain`.
#[proc_macro_attribute]
pub fn plain(arguments: TokenStream, item: TokenStream) -> TokenStream {
    match expand::expand(arguments.into(), item.clone().into()) {
        Ok(expansion) => expansion.into(),
        Err(error) => {
            // Emit the item anyway, so that its uses do not cause "unknown type" errors.
            let mut output = TokenStream::from(error.into_compile_error());
            output.extend(item);
            output
        }
    }
}
