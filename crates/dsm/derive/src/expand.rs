//! Expansion of `#[plain]`. It works on `proc_macro2` token streams, so that it can be unit-tested
//! outside the compiler.

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::ext::IdentExt;
use syn::spanned::Spanned;
use syn::{Attribute, Data, DeriveInput, Error, Field, Fields, Ident, LitInt, Member, Result};

/// Returns the struct `item` with its `repr` and derives, followed by its `Plain` implementation.
pub(crate) fn expand(arguments: TokenStream, item: TokenStream) -> Result<TokenStream> {
    if !arguments.is_empty() {
        return Err(Error::new(arguments.span(), "`plain` takes no arguments"));
    }
    let mut input: DeriveInput = syn::parse2(item)?;
    let fields = validated_fields(&input)?;
    let repr = (!has_repr_c(&input.attrs)?).then(|| quote!(#[repr(C)]));
    let implementation = plain_impl(&input.ident, fields);
    let size_check = size_check(&input.ident, fields);
    // A helper attribute must come after every derive that declares it, including the user's.
    let helper = syn::parse_quote!(#[zerocopy(crate = "::plurix::zerocopy")]);
    input.attrs.push(helper);
    Ok(quote! {
        #repr
        #[derive(::core::clone::Clone, ::core::marker::Copy)]
        #[derive(::plurix::zerocopy::FromBytes, ::plurix::zerocopy::IntoBytes)]
        #[derive(::plurix::zerocopy::Immutable, ::plurix::zerocopy::KnownLayout)]
        #input
        #implementation
        #size_check
    })
}

/// Checks that `input` is a struct that can be stored in the heap, and returns its fields.
fn validated_fields(input: &DeriveInput) -> Result<&Fields> {
    let Data::Struct(data) = &input.data else {
        let message = "only structs can be `plain`: every bit pattern must be a valid value, \
                       which enums and unions do not guarantee; store an integer and convert it";
        return Err(Error::new(input.ident.span(), message));
    };
    if !input.generics.params.is_empty() {
        let message = "a `plain` struct cannot be generic: it needs a fixed layout without \
                       padding or references; define a separate struct for each stored type";
        return Err(Error::new(input.generics.span(), message));
    }
    if data.fields.is_empty() {
        let message = "a `plain` struct needs a field: zero-sized values cannot be stored in the \
                       heap";
        return Err(Error::new(input.ident.span(), message));
    }
    for attribute in data.fields.iter().flat_map(|field| &field.attrs) {
        if attribute.path().is_ident("cfg") {
            let message = "a field of a `plain` struct cannot be conditional: all programs on one \
                           heap must agree on its layout";
            return Err(Error::new(attribute.span(), message));
        }
    }
    Ok(&data.fields)
}

/// Checks the struct's own `#[repr]` attributes, and returns whether they include `C`.
fn has_repr_c(attributes: &[Attribute]) -> Result<bool> {
    let mut is_c = false;
    for attribute in attributes.iter().filter(|it| it.path().is_ident("repr")) {
        attribute.parse_nested_meta(|meta| {
            if meta.path.is_ident("C") {
                is_c = true;
            } else if meta.path.is_ident("align") {
                let bytes;
                syn::parenthesized!(bytes in meta.input);
                bytes.parse::<LitInt>()?;
            } else {
                return Err(meta.error("a `plain` struct allows only `repr(C)` and `align(N)`"));
            }
            Ok(())
        })?;
    }
    Ok(is_c)
}

fn plain_impl(name: &Ident, fields: &Fields) -> TokenStream {
    let name_text = name.unraw().to_string();
    let layouts = fields.members().zip(fields).map(|(member, field)| {
        let text = member_text(&member);
        let ty = &field.ty;
        // The span points at the field's type, for the error if it is not `Plain`, but is marked as
        // macro-generated, so that lints ignore the path.
        let span = Span::mixed_site().located_at(ty.span());
        let layout = quote_spanned!(span=> <#ty as ::plurix::Plain>::LAYOUT);
        quote!(.field(#text, ::core::mem::offset_of!(Self, #member), #layout))
    });
    quote! {
        #[automatically_derived]
        impl ::plurix::Plain for #name {
            const LAYOUT: ::plurix::Layout = ::plurix::Layout::of_struct(
                #name_text,
                ::core::mem::size_of::<Self>(),
                ::core::mem::align_of::<Self>(),
            )
            #(#layouts)*;
        }
    }
}

/// Generates a compile-time check that the struct is not zero-sized and has no padding. Zerocopy
/// also rejects padding, but this check reports its position and the fix.
fn size_check(name: &Ident, fields: &Fields) -> TokenStream {
    let padding = padding_assertions(name, fields);
    // The local trait resolves `Self` in field types without adding an associated item to the
    // struct. Unlike `Plain`, it can be evaluated even if the derives have failed.
    quote! {
        const _: () = {
            trait __PlainChecked {
                const CHECKED: ();
            }
            impl __PlainChecked for #name {
                const CHECKED: () = {
                    ::core::assert!(
                        ::core::mem::size_of::<Self>() > 0,
                        "a `plain` struct cannot be zero-sized",
                    );
                    #padding
                };
            }
            <#name as __PlainChecked>::CHECKED
        };
    }
}

/// Generates assertions that there is no padding between the fields or after the last one.
fn padding_assertions(name: &Ident, fields: &Fields) -> TokenStream {
    let type_name = name.unraw();
    let mut assertions = TokenStream::new();
    let mut end = quote!(0);
    for (member, field) in fields.members().zip(fields) {
        let message = format!(
            "`{type_name}` has padding before field `{}`: add a field that fills it, or order the \
             fields by decreasing alignment",
            member_text(&member)
        );
        let start = quote!(::core::mem::offset_of!(Self, #member));
        assertions.extend(quote_spanned! {field_span(field)=>
            ::core::assert!(#start == #end, #message);
        });
        let ty = &field.ty;
        end = quote!(#start + ::core::mem::size_of::<#ty>());
    }
    let message = format!("`{type_name}` has padding at its end: add a field that fills it");
    assertions.extend(quote_spanned! {name.span()=>
        ::core::assert!(::core::mem::size_of::<Self>() == #end, #message);
    });
    assertions
}

fn field_span(field: &Field) -> Span {
    field.ident.as_ref().map_or(field.ty.span(), Ident::span)
}

/// The field's name without `r#`, or its index.
fn member_text(member: &Member) -> String {
    match member {
        Member::Named(name) => name.unraw().to_string(),
        Member::Unnamed(index) => index.index.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expands(arguments: &str, item: &str) -> bool {
        expand(arguments.parse().unwrap(), item.parse().unwrap()).is_ok()
    }

    #[test]
    fn accepts_only_structs_with_a_fixed_layout() {
        for item in [
            "struct A { a: u32 }",
            "pub struct A(u32, pub u32);",
            "#[repr(C)] struct A { a: u32 }",
            "#[repr(C, align(64))] struct A { a: [u8; 64] }",
            "#[repr(align(64))] #[repr(C)] struct A { a: [u8; 64] }",
        ] {
            assert!(expands("", item), "{item}");
        }
        for item in [
            "#[repr(packed)] struct A { a: u32 }",
            "#[repr(C, packed(2))] struct A { a: u32 }",
            "#[repr(transparent)] struct A(u32);",
            "#[repr(Rust)] struct A { a: u32 }",
            "#[repr(u8)] enum A { B }",
            "union A { a: u32, b: f32 }",
            "struct A;",
            "struct A {}",
            "struct A();",
            "struct A<T> { a: T }",
            "struct A<'a> { a: &'a u32 }",
            "struct A<const N: usize> { a: [u8; N] }",
            "struct A { #[cfg(unix)] a: u32 }",
            "fn a() {}",
        ] {
            assert!(!expands("", item), "{item}");
        }
        assert!(!expands("packed", "struct A(u32);"));
    }
}
