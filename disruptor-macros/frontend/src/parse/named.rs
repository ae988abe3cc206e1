//! Reads the first line of a named pipeline: `pub struct Orders;`.

use disruptor_syntax::{Body, NamedPipeline, Report, is_punct};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::attributes::Attribute;

/// Returns true for a clause that names the pipeline.
pub(super) fn begins(tokens: &[TokenTree]) -> bool {
    match tokens {
        [hash, TokenTree::Group(_), ..] if is_punct(hash, '#') => true,
        // A macro forwards `$vis` as an invisible group.
        [TokenTree::Group(_), TokenTree::Ident(word), ..] => *word == "struct",
        [TokenTree::Ident(first), ..] if *first == "pub" => true,
        [TokenTree::Ident(first), next, ..] => *first == "struct" && matches!(next, TokenTree::Ident(_)),
        _ => false,
    }
}

/// Reads the name of the pipeline into the body.
pub(super) fn parse(tokens: &[TokenTree], body: &mut Body, report: &mut Report) {
    let (mut attributes, rest) = Attribute::leading(tokens);
    // A valid condition gets here only if the declaration has an error. It must not remove the struct, which
    // the rest of the expansion needs.
    attributes.retain(|attribute| !attribute.is_valid_condition());
    let (visibility, rest) = visibility(rest);
    match rest {
        [TokenTree::Ident(word), TokenTree::Ident(name), rest @ ..] if *word == "struct" => {
            if let Some(more) = rest.first() {
                let text = format!("expected `;` after `struct {name}`");
                let help = format!("write `struct {name};`: the macro adds its type parameters and fields");
                report.error(more.span(), text, help);
            }
            if let Some(NamedPipeline { name: first, .. }) = &body.named {
                let help = "declare each pipeline in its own `disruptor!`";
                report.error(name.span(), format!("this pipeline is already named `{first}`"), help);
                return;
            }
            if !body.is_empty() {
                let help = "put this line first, before settings, stages and chains";
                report.error(word.span(), "the pipeline's name must come first", help);
            }
            body.named = Some(NamedPipeline {
                attributes: Attribute::tokens(&attributes).into_iter().collect(),
                visibility,
                name: name.clone(),
                handler_fields: vec![],
                ring: None,
            });
        }
        _ => {
            let place =
                rest.first().or(tokens.last()).map_or_else(proc_macro2::Span::call_site, TokenTree::span);
            let help = "name the pipeline with `pub struct Orders;`; settings, stages and chains can't have \
                        `pub`";
            report.error(place, "expected `struct` and the pipeline's name", help);
        }
    }
}

fn visibility(tokens: &[TokenTree]) -> (TokenStream, &[TokenTree]) {
    let length = match tokens {
        [TokenTree::Ident(word), TokenTree::Group(within), ..]
            if *word == "pub" && within.delimiter() == Delimiter::Parenthesis =>
        {
            2
        }
        [TokenTree::Ident(word), ..] if *word == "pub" => 1,
        // A macro forwards `$vis` as an invisible group.
        [TokenTree::Group(passed), ..] if passed.delimiter() == Delimiter::None => 1,
        _ => 0,
    };
    (tokens[..length].iter().cloned().collect(), &tokens[length..])
}
