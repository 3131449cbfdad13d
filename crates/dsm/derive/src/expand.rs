//! Expansion of `#[plain]`. It works on `proc_macro2` token streams, so that it can be unit-tested
//! outside the compiler.

use proc_macro2::{Span, TokenStream};
use quote::{quote, quote_spanned};
use syn::ext::IdentExt;
use syn::parse::Parser;
use syn::spanned::Spanned;
use syn::{
    Attribute, Data, DeriveInput, Error, Field, Fields, Ident, LitInt, LitStr, Member, Path,
    Result, parse_quote,
};

/// Returns the struct `item` with its `repr` and derives, followed by its `Plain` implementation.
pub(crate) fn expand(arguments: TokenStream, item: TokenStream) -> Result<TokenStream> {
    let plurix = library_path(arguments)?;
    let mut input: DeriveInput = syn::parse2(item)?;
    let fields = validated_fields(&input)?;
    let representation = Representation::from_attributes(&input.attrs)?;

    let repr = (representation == Representation::Unspecified).then(|| quote!(#[repr(C)]));
    let missing = missing_traits(&input.attrs, &plurix)?;
    let implementation = plain_impl(&input, fields, &plurix);
    let size_check = size_check(&input, fields, representation);
    // A helper attribute must come after every derive that declares it, including the user's.
    let zerocopy = quote!(#plurix::zerocopy).to_string();
    let helper = parse_quote!(#[zerocopy(crate = #zerocopy)]);
    input.attrs.push(helper);
    Ok(quote! {
        #repr
        #[derive(#(#missing),*)]
        #input
        #implementation
        #size_check
    })
}

/// Returns the path of the library: the `crate = "…"` argument, or `::plurix` by default.
fn library_path(arguments: TokenStream) -> Result<Path> {
    let mut library: Path = parse_quote!(::plurix);
    let parser = syn::meta::parser(|meta| {
        if !meta.path.is_ident("crate") {
            let message = "unknown argument; `plain` takes only `crate = \"path::to::plurix\"`";
            return Err(meta.error(message));
        }
        let value: LitStr = meta.value()?.parse()?;
        library = value.parse_with(Path::parse_mod_style)?;
        Ok(())
    });
    parser.parse2(arguments)?;

    // Zerocopy treats a path as absolute unless it starts with one of these keywords. Our expansion
    // must resolve the path in the same way.
    let first = &library.segments[0].ident;
    if !["crate", "self", "super"].iter().any(|word| first == word) {
        library.leading_colon.get_or_insert_default();
    }
    Ok(library)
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

/// The representation that the struct's own `#[repr]` attributes declare.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Representation {
    Unspecified,
    C,
    Transparent,
}

impl Representation {
    fn from_attributes(attributes: &[Attribute]) -> Result<Self> {
        let mut declared = Self::Unspecified;
        for attribute in attributes_named(attributes, "repr") {
            attribute.parse_nested_meta(|meta| {
                if meta.path.is_ident("C") {
                    declared = Self::C;
                } else if meta.path.is_ident("transparent") {
                    declared = Self::Transparent;
                } else if meta.path.is_ident("align") {
                    let bytes;
                    syn::parenthesized!(bytes in meta.input);
                    bytes.parse::<LitInt>()?;
                } else {
                    return Err(meta.error(
                        "a `plain` struct must be `repr(C)` or `repr(transparent)`, optionally \
                         with `align(N)`",
                    ));
                }
                Ok(())
            })?;
        }
        Ok(declared)
    }
}

/// Returns the required traits that the struct does not already derive.
fn missing_traits(attributes: &[Attribute], plurix: &Path) -> Result<Vec<Path>> {
    let mut needed: Vec<Path> = vec![
        parse_quote!(::core::clone::Clone),
        parse_quote!(::core::marker::Copy),
        parse_quote!(#plurix::zerocopy::FromBytes),
        parse_quote!(#plurix::zerocopy::IntoBytes),
        parse_quote!(#plurix::zerocopy::Immutable),
        parse_quote!(#plurix::zerocopy::KnownLayout),
    ];
    for attribute in attributes_named(attributes, "derive") {
        attribute.parse_nested_meta(|derived| {
            needed.retain(|path| last_segment(path) != last_segment(&derived.path));
            Ok(())
        })?;
    }
    Ok(needed)
}

fn last_segment(path: &Path) -> Option<&Ident> {
    path.segments.last().map(|segment| &segment.ident)
}

fn attributes_named<'a>(
    attributes: &'a [Attribute],
    name: &str,
) -> impl Iterator<Item = &'a Attribute> {
    attributes.iter().filter(move |it| it.path().is_ident(name))
}

fn plain_impl(input: &DeriveInput, fields: &Fields, plurix: &Path) -> TokenStream {
    let name = &input.ident;
    let name_text = name.unraw().to_string();
    let where_clause = &input.generics.where_clause;
    let layouts = fields.members().zip(fields).map(|(member, field)| {
        let text = member_text(&member);
        let ty = &field.ty;
        // The span points at the field's type, for the error if it is not `Plain`, but is marked as
        // macro-generated, so that lints ignore the path.
        let span = Span::mixed_site().located_at(ty.span());
        let layout = quote_spanned!(span=> <#ty as #plurix::Plain>::LAYOUT);
        quote!(.field(#text, ::core::mem::offset_of!(Self, #member), #layout))
    });
    quote! {
        #[automatically_derived]
        impl #plurix::Plain for #name #where_clause {
            const LAYOUT: #plurix::Layout = #plurix::Layout::of_struct(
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
fn size_check(input: &DeriveInput, fields: &Fields, representation: Representation) -> TokenStream {
    let name = &input.ident;
    let where_clause = &input.generics.where_clause;
    // A transparent struct has the layout of its only non-zero-sized field, and the offsets of its
    // other fields are unspecified.
    let padding =
        (representation != Representation::Transparent).then(|| padding_assertions(name, fields));
    // The local trait resolves `Self` in field types without adding an associated item to the
    // struct. Unlike `Plain`, it can be evaluated even if the derives have failed.
    quote! {
        const _: () = {
            trait __PlainChecked {
                const CHECKED: ();
            }
            impl __PlainChecked for #name #where_clause {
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
            "#[repr(transparent)] struct A(u32);",
        ] {
            assert!(expands("", item), "{item}");
        }
        for item in [
            "#[repr(packed)] struct A { a: u32 }",
            "#[repr(C, packed(2))] struct A { a: u32 }",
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
    }

    #[test]
    fn accepts_only_the_crate_argument() {
        for accepted in ["", "crate = \"crate\"", "crate = \"::some::path\","] {
            assert!(expands(accepted, "struct A(u32);"), "{accepted}");
        }
        let invalid_paths = ["crate", "crate = 1", "crate = \"\"", "crate = \"a b\""];
        for rejected in invalid_paths.into_iter().chain(["packed"]) {
            assert!(!expands(rejected, "struct A(u32);"), "{rejected}");
        }
    }

    #[test]
    fn path_is_absolute_unless_it_starts_with_crate_self_or_super() {
        for (argument, absolute) in [
            ("\"crate\"", false),
            ("\"self::a\"", false),
            ("\"super::a\"", false),
            ("\"a::b\"", true),
            ("\"::a\"", true),
        ] {
            let path = library_path(format!("crate = {argument}").parse().unwrap()).unwrap();
            assert_eq!(path.leading_colon.is_some(), absolute, "{argument}");
        }
    }

    #[test]
    fn does_not_derive_traits_twice() {
        let qualified =
            "#[derive(::core::clone::Clone)] #[derive(zerocopy::FromBytes,)] struct A(u32);";
        for (item, missing) in [
            ("struct A(u32);", 6),
            ("#[derive(Debug)] struct A(u32);", 6),
            ("#[derive(Clone)] struct A(u32);", 5),
            ("#[derive(Copy, Clone)] struct A(u32);", 4),
            (qualified, 4),
        ] {
            let input: DeriveInput = syn::parse_str(item).unwrap();
            let found = missing_traits(&input.attrs, &parse_quote!(::plurix)).unwrap();
            assert_eq!(found.len(), missing, "{item}");
        }
    }
}
