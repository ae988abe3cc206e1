//! The derive macro for `Shareable`. See `disruptor-ipc` for its documentation.

use proc_macro_crate::{FoundCrate, crate_name};
use proc_macro2::{Delimiter, Group, Ident, Literal, Span, TokenStream, TokenTree};
use quote::{ToTokens, quote};
use syn::{
    Attribute, Data, DataEnum, DeriveInput, Error, Fields, Index, Member, Result, TypePath, parse_macro_input,
};

/// Checks that an event can be stored in shared memory, and describes its layout.
#[proc_macro_derive(Shareable)]
pub fn shareable(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    expand(&parse_macro_input!(input as DeriveInput)).unwrap_or_else(|error| error.to_compile_error()).into()
}

fn expand(input: &DeriveInput) -> Result<TokenStream> {
    let name = &input.ident;
    if !input.generics.params.is_empty() {
        let message = "a shared type can't be generic: write one for each type that you need";
        return Err(Error::new_spanned(&input.generics, message));
    }
    let repr = representation(&input.attrs)?;
    if repr.iter().any(|word| word == "packed") {
        return Err(Error::new_spanned(name, "a shared type can't be `packed`: remove that from its `repr`"));
    }
    let ipc = crate_path();
    let body = match &input.data {
        Data::Struct(data) => of_struct(name, &data.fields, &ipc),
        Data::Enum(data) => of_enum(name, data, &repr, &ipc)?,
        Data::Union(_) => return Err(Error::new_spanned(name, "a union can't be shared: write an enum")),
    };
    Ok(quote! {
        // SAFETY: all fields are shareable, and each field is validated at its offset.
        #[automatically_derived]
        unsafe impl #ipc::Shareable for #name { #body }
    })
}

/// Returns the arguments of the type's `repr`.
fn representation(attributes: &[Attribute]) -> Result<Vec<Ident>> {
    let mut words = Vec::new();
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("repr")) {
        attribute.parse_nested_meta(|meta| {
            words.extend(meta.path.get_ident().cloned());
            if meta.input.peek(syn::token::Paren) {
                let content;
                syn::parenthesized!(content in meta.input);
                content.parse::<TokenStream>()?;
            }
            Ok(())
        })?;
    }
    Ok(words)
}

/// Returns the name or number, the type and the displayed name of each field.
fn parts(fields: &Fields) -> Vec<(Member, TokenStream, String)> {
    let part = |(number, field): (usize, &'_ syn::Field)| match &field.ident {
        Some(name) => (Member::Named(name.clone()), name.to_string().trim_start_matches("r#").to_owned()),
        None => (Member::Unnamed(Index::from(number)), number.to_string()),
    };
    fields
        .iter()
        .enumerate()
        .map(|(number, field)| {
            let (member, shown) = part((number, field));
            (member, grouped(field.ty.to_token_stream()), shown)
        })
        .collect()
}

fn of_struct(name: &Ident, fields: &Fields, ipc: &TokenStream) -> TokenStream {
    let (mut describe, mut valid, mut any_bits, mut repairs) = (vec![], vec![], vec![], vec![]);
    for (member, kind, shown) in parts(fields) {
        describe.push(quote! {
            <#kind as #ipc::Shareable>::describe(
                __ipc_shape,
                &#ipc::Shape::path(__ipc_name, #shown),
                __ipc_at + ::core::mem::offset_of!(Self, #member),
            );
        });
        valid.push(quote!(<#kind as #ipc::Shareable>::is_valid(&raw const (*__ipc_place).#member)));
        any_bits.push(quote! {
            (__ipc_field.is_some_and(|__ipc_field| __ipc_field != #shown)
                || <#kind as #ipc::Shareable>::takes_any_bits(::core::option::Option::None))
        });
        repairs.push(quote! {
            if __ipc_field.is_none_or(|__ipc_field| __ipc_field == #shown) {
                <#kind as #ipc::Shareable>::repair(
                    &raw mut (*__ipc_place).#member,
                    ::core::option::Option::None,
                    &raw const (*__ipc_fresh).#member,
                );
            }
        });
    }
    let shown = name.to_string();
    quote! {
        fn takes_any_bits(__ipc_field: ::core::option::Option<&str>) -> bool {
            true #(&& #any_bits)*
        }
        fn describe(__ipc_shape: &mut #ipc::Shape, __ipc_name: &str, __ipc_at: usize) {
            __ipc_shape.add::<Self>(__ipc_name, #shown, __ipc_at);
            #(#describe)*
        }
        unsafe fn is_valid(__ipc_place: *const Self) -> bool {
            // SAFETY: the caller upholds the same contract for the whole value.
            unsafe { true #(&& #valid)* }
        }
        unsafe fn repair(
            __ipc_place: *mut Self,
            __ipc_field: ::core::option::Option<&str>,
            __ipc_fresh: *const Self,
        ) {
            // SAFETY: the caller upholds the same contract for the whole value.
            unsafe { #(#repairs)* }
        }
    }
}

const INTEGERS: [&str; 10] = ["u8", "u16", "u32", "u64", "usize", "i8", "i16", "i32", "i64", "isize"];

fn of_enum(name: &Ident, data: &DataEnum, repr: &[Ident], ipc: &TokenStream) -> Result<TokenStream> {
    let tag = repr.iter().find(|word| INTEGERS.iter().any(|integer| word == integer));
    let tag = tag.map(|tag| quote!(::core::primitive::#tag)).ok_or_else(|| no_layout(name))?;
    if data.variants.is_empty() {
        return Err(Error::new_spanned(name, "an enum without variants has no value to share"));
    }
    // With an integer `repr` alone, each variant is laid out like a C struct of the tag and its fields. With
    // `C` as well, the fields of all variants begin at one offset, which suits each of them.
    let mut after_tag = quote!(::core::mem::size_of::<#tag>());
    if repr.iter().any(|word| word == "C") {
        for (_, kind, _) in data.variants.iter().flat_map(|variant| parts(&variant.fields)) {
            after_tag.extend(quote!(.next_multiple_of(::core::mem::align_of::<#kind>())));
        }
    }
    // The code declares no items. In those, `Self` would be unknown, and their names could hide the user's.
    let (mut names, mut tags, mut describe, mut valid) = (vec![], vec![], vec![], vec![]);
    let (mut base, mut steps) = (quote!(0), 0);
    for variant in &data.variants {
        if let Some((_, value)) = &variant.discriminant {
            (base, steps) = (grouped(value.to_token_stream()), 0);
        }
        // An `i8` has more variants than positive values, so the sum needs a wider type.
        let step = Literal::i128_suffixed(steps);
        let number =
            quote!((const { ::core::convert::identity::<#tag>(#base) } as ::core::primitive::i128 + #step));
        steps += 1;
        let (mut end, mut fields) = (after_tag.clone(), vec![]);
        for (_, kind, shown) in parts(&variant.fields) {
            let offset = quote!((#end).next_multiple_of(::core::mem::align_of::<#kind>()));
            let shown = format!("{}.{shown}", variant.ident);
            describe.push(quote! {
                <#kind as #ipc::Shareable>::describe(
                    __ipc_shape,
                    &#ipc::Shape::path(__ipc_name, #shown),
                    __ipc_at + #offset,
                );
            });
            fields.push(quote!(<#kind as #ipc::Shareable>::is_valid(__ipc_place.byte_add(#offset).cast())));
            end = quote!(#offset + ::core::mem::size_of::<#kind>());
        }
        valid.push(quote!(__ipc_tag == #number #(&& #fields)*));
        names.push(variant.ident.to_string());
        tags.push(number);
    }
    let shown = name.to_string();
    Ok(quote! {
        fn takes_any_bits(_: ::core::option::Option<&str>) -> bool {
            false
        }
        fn describe(__ipc_shape: &mut #ipc::Shape, __ipc_name: &str, __ipc_at: usize) {
            __ipc_shape.add_enum::<Self>(__ipc_name, #shown, &[#((#names, #tags)),*], __ipc_at);
            #(#describe)*
        }
        unsafe fn is_valid(__ipc_place: *const Self) -> bool {
            // SAFETY: the tag comes first and has this type, and the fields of its variant are at these
            // offsets. The caller guarantees that the memory is readable.
            unsafe {
                let __ipc_tag = __ipc_place.cast::<#tag>().read() as ::core::primitive::i128;
                #(if #valid { return true; })*
                false
            }
        }
    })
}

/// Puts the fragments of `macro_rules!` macros into parentheses. rustc ignores their invisible groups once
/// they have passed through a procedural macro, so `$rate * 2` would become `1 + 2 * 2`.
fn grouped(tokens: TokenStream) -> TokenStream {
    let regroup = |tree| {
        let TokenTree::Group(group) = tree else { return tree };
        let inside = grouped(group.stream());
        // A path needs no parentheses, and can't have them in `$kind::LENGTH`.
        let is_whole =
            || inside.clone().into_iter().count() < 2 || syn::parse2::<TypePath>(inside.clone()).is_ok();
        if group.delimiter() == Delimiter::None && !is_whole() {
            // With the macro's span, rustc doesn't warn of parentheses that turn out to be needless.
            return Group::new(Delimiter::Parenthesis, inside).into();
        }
        let mut same = Group::new(group.delimiter(), inside);
        same.set_span(group.span());
        same.into()
    };
    tokens.into_iter().map(regroup).collect()
}

/// Returns the path of `disruptor-ipc` in the user's crate, whose manifest may have renamed it.
fn crate_path() -> TokenStream {
    let name = match crate_name("disruptor-ipc") {
        Ok(FoundCrate::Name(name)) => name,
        Ok(FoundCrate::Itself) | Err(_) => "disruptor_ipc".to_owned(),
    };
    let name = Ident::new(&name, Span::call_site());
    quote!(::#name)
}

fn no_layout(name: &Ident) -> Error {
    Error::new_spanned(
        name,
        "a shared enum needs a layout that all processes know: write `#[repr(u8)]` above it",
    )
}
