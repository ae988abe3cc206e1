//! The derive macro for `Shareable`. See `disruptor-ipc` for its documentation.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote};
use syn::{
    Attribute, Data, DataEnum, DeriveInput, Error, Fields, Index, Member, Result, Type, parse_macro_input,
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
    let body = match &input.data {
        Data::Struct(data) => of_struct(name, &data.fields),
        Data::Enum(data) => of_enum(name, data, &repr)?,
        Data::Union(_) => return Err(Error::new_spanned(name, "a union can't be shared: write an enum")),
    };
    Ok(quote! {
        // SAFETY: all fields are shareable, and each field is validated at its offset.
        #[automatically_derived]
        unsafe impl ::disruptor_ipc::Shareable for #name { #body }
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
fn parts(fields: &Fields) -> Vec<(Member, &Type, String)> {
    let part = |(number, field): (usize, &'_ syn::Field)| match &field.ident {
        Some(name) => (Member::Named(name.clone()), name.to_string().trim_start_matches("r#").to_owned()),
        None => (Member::Unnamed(Index::from(number)), number.to_string()),
    };
    fields
        .iter()
        .enumerate()
        .map(|(number, field)| {
            let (member, shown) = part((number, field));
            (member, &field.ty, shown)
        })
        .collect()
}

fn of_struct(name: &Ident, fields: &Fields) -> TokenStream {
    let (mut describe, mut valid, mut any_bits, mut repairs) = (vec![], vec![], vec![], vec![]);
    for (member, kind, shown) in parts(fields) {
        describe.push(quote! {
            <#kind as ::disruptor_ipc::Shareable>::describe(
                __shape,
                &::disruptor_ipc::Shape::path(__name, #shown),
                __at + ::core::mem::offset_of!(Self, #member),
            );
        });
        valid.push(quote!(<#kind as ::disruptor_ipc::Shareable>::is_valid(&raw const (*__place).#member)));
        any_bits.push(quote! {
            (__field.is_some_and(|__field| __field != #shown)
                || <#kind as ::disruptor_ipc::Shareable>::takes_any_bits(::core::option::Option::None))
        });
        repairs.push(quote! {
            if __field.is_none_or(|__field| __field == #shown) {
                <#kind as ::disruptor_ipc::Shareable>::repair(
                    &raw mut (*__place).#member,
                    ::core::option::Option::None,
                    &raw const (*__fresh).#member,
                );
            }
        });
    }
    let shown = name.to_string();
    quote! {
        fn takes_any_bits(__field: ::core::option::Option<&str>) -> bool {
            true #(&& #any_bits)*
        }
        fn describe(__shape: &mut ::disruptor_ipc::Shape, __name: &str, __at: usize) {
            __shape.add::<Self>(__name, #shown, __at);
            #(#describe)*
        }
        unsafe fn is_valid(__place: *const Self) -> bool {
            // SAFETY: the caller upholds the same contract for the whole value.
            unsafe { true #(&& #valid)* }
        }
        unsafe fn repair(
            __place: *mut Self,
            __field: ::core::option::Option<&str>,
            __fresh: *const Self,
        ) {
            // SAFETY: the caller upholds the same contract for the whole value.
            unsafe { #(#repairs)* }
        }
    }
}

const INTEGERS: [&str; 10] = ["u8", "u16", "u32", "u64", "usize", "i8", "i16", "i32", "i64", "isize"];

fn of_enum(name: &Ident, data: &DataEnum, repr: &[Ident]) -> Result<TokenStream> {
    let [tag] = repr else { return Err(no_layout(name)) };
    if !INTEGERS.iter().any(|integer| tag == integer) {
        return Err(no_layout(name));
    }
    if data.variants.is_empty() {
        return Err(Error::new_spanned(name, "an enum without variants has no value to share"));
    }
    let (mut items, mut describe, mut arms) = (vec![], vec![], vec![]);
    let (mut before, mut listed) = (None::<Ident>, vec![]);
    for (number, variant) in data.variants.iter().enumerate() {
        let constant = format_ident!("__TAG_{number}", span = Span::call_site());
        let value = match (&variant.discriminant, &before) {
            (Some((_, value)), _) => quote!(#value),
            (None, Some(before)) => quote!(#before + 1),
            (None, None) => quote!(0),
        };
        items.push(quote!(const #constant: #tag = #value;));
        let parts = parts(&variant.fields);
        let kinds: Vec<_> = parts.iter().map(|(_, kind, _)| *kind).collect();
        // An enum with an integer `repr` is laid out like a union of these structs.
        let layout = format_ident!("__Variant{number}", span = Span::call_site());
        items.push(quote!(#[repr(C)] struct #layout(#tag #(, #kinds)*);));
        let mut valid = vec![];
        for (index, (_, kind, shown)) in parts.iter().enumerate() {
            let member = Index::from(index + 1);
            let shown = format!("{}.{shown}", variant.ident);
            describe.push(quote! {
                <#kind as ::disruptor_ipc::Shareable>::describe(
                    __shape,
                    &::disruptor_ipc::Shape::path(__name, #shown),
                    __at + ::core::mem::offset_of!(#layout, #member),
                );
            });
            valid.push(quote! {
                <#kind as ::disruptor_ipc::Shareable>::is_valid(
                    &raw const (*__place.cast::<#layout>()).#member,
                )
            });
        }
        arms.push(quote!(#constant => true #(&& #valid)*,));
        listed.push((variant.ident.to_string(), constant.clone()));
        before = Some(constant);
    }
    let (names, tags): (Vec<_>, Vec<_>) = listed.into_iter().unzip();
    let shown = name.to_string();
    Ok(quote! {
        fn takes_any_bits(_: ::core::option::Option<&str>) -> bool {
            false
        }
        fn describe(__shape: &mut ::disruptor_ipc::Shape, __name: &str, __at: usize) {
            #(#items)*
            let __variants = [#((#names, #tags as i128)),*];
            __shape.add_enum::<Self>(__name, #shown, &__variants, __at);
            #(#describe)*
        }
        unsafe fn is_valid(__place: *const Self) -> bool {
            #(#items)*
            // SAFETY: the tag comes first and has this type, and what follows is laid out like the struct of
            // its variant. The caller guarantees that the memory is readable.
            unsafe {
                match __place.cast::<#tag>().read() {
                    #(#arms)*
                    _ => false,
                }
            }
        }
    })
}

fn no_layout(name: &Ident) -> Error {
    Error::new_spanned(
        name,
        "a shared enum needs a layout that all processes know: write `#[repr(u8)]` above it",
    )
}
