//! Finds methods in chains, `< decode -> book.apply >`. A chain can only contain names.

use disruptor_syntax::{Body, Location, Report, StageClause, is_punct};
use proc_macro2::{Group, TokenStream, TokenTree};

/// Reports methods, and replaces them with stages of the same name.
pub(super) fn refuse(tokens: Vec<TokenTree>, body: &mut Body, report: &mut Report) -> Vec<TokenTree> {
    if !has_method(&tokens) {
        return tokens;
    }
    let (mut left, mut at) = (vec![], 0);
    while let Some(token) = tokens.get(at) {
        let end = at + path(&tokens[at..]);
        match (token, &tokens[end - 1]) {
            (TokenTree::Ident(_), TokenTree::Ident(method)) if end > at + 1 => {
                tell(method, &tokens[at..end], report);
                if body.clause(method).is_none() {
                    body.stages.push(StageClause { has_error: true, ..StageClause::new(method.clone()) });
                }
                left.push(TokenTree::Ident(method.clone()));
                // Skips the arguments of the method.
                at = end + usize::from(matches!(tokens.get(end), Some(TokenTree::Group(_))));
                continue;
            }
            (TokenTree::Group(group), _) => {
                let inside: TokenStream = refuse(inside(group), body, report).into_iter().collect();
                let mut named = Group::new(group.delimiter(), inside);
                named.set_span(group.span());
                left.push(named.into());
            }
            _ => left.push(token.clone()),
        }
        at = end;
    }
    left
}

fn tell(method: &proc_macro2::Ident, path: &[TokenTree], report: &mut Report) {
    let written: String = path.iter().map(ToString::to_string).collect();
    let help = format!(
        "declare a stage that calls it, and write `{method}` in the chain: \
         `{method} = |event, sequence, end| {written}(event, sequence, end);`"
    );
    let place = Location::of(path).unwrap_or_else(|| method.span().into());
    report.error(place, format!("a chain can't contain the method `{written}`"), help);
}

fn has_method(tokens: &[TokenTree]) -> bool {
    tokens.iter().enumerate().any(|(at, token)| match token {
        TokenTree::Ident(_) => path(&tokens[at..]) > 1,
        TokenTree::Group(group) => has_method(&inside(group)),
        _ => false,
    })
}

/// Returns the number of tokens in a path such as `book.orders.apply`.
fn path(tokens: &[TokenTree]) -> usize {
    let mut end = 1;
    while let [dot, TokenTree::Ident(_), ..] = &tokens[end..]
        && is_punct(dot, '.')
    {
        end += 2;
    }
    end
}

fn inside(group: &Group) -> Vec<TokenTree> {
    group.stream().into_iter().collect()
}
