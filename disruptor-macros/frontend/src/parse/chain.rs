//! Reads chains: `< a -> (b, c -> d) -> e >`.
//!
//! `disruptor_topology` parses chains as text, so that a chain has the same meaning and errors in the macro
//! as in a string. This module converts the tokens to text, and maps positions in the text back to tokens.

use std::ops::Range;

use disruptor_syntax::{Location, Report, find_punct, is_punct, to_stream};
use disruptor_topology::{
    Code, Concern, Finding, Seq, Spanned, Step, Unit,
    parse::{is_reserved, recover},
};
use proc_macro2::{Delimiter, Group, Ident, Spacing, Span, TokenStream, TokenTree};

pub(super) type Chain = Seq<Ident, TokenStream>;

/// Reads a chain from its `<` up to its `>`, which may be missing. If errors make the chain ambiguous,
/// returns `Err` with the stages that the chain names.
pub(super) fn parse(
    open: Span,
    inside: &[TokenTree],
    close: Option<Span>,
    report: &mut Report,
) -> Result<Chain, Vec<Ident>> {
    let mut text = Text::default();
    text.piece("<", open.into(), &[]);
    text.tokens(inside);
    if let Some(close) = close {
        text.piece(">", close.into(), &[]);
    }
    let (chains, findings) = recover(&text.written);
    text.report(&findings, report);
    if let Some(chain) = chains.first()
        && findings.iter().all(|finding| text.means_an_arrow(finding))
    {
        let chain = text.tree(chain);
        if !fused_shard(&chain, report) {
            return Ok(chain);
        }
        return Err(chain.names().into_iter().cloned().collect());
    }
    let names = chains.iter().flat_map(|chain| chain.names());
    Err(names.filter_map(|written| name(text.piece_at(&written.range))).collect())
}

/// Reports arrows outside of a chain, and returns the stages that they connect.
pub(super) fn outside(tokens: &[TokenTree], report: &mut Report) -> Vec<Ident> {
    let mut text = Text::default();
    text.tokens(tokens);
    let (_, findings) = recover(&text.written);
    text.report(&findings, report);
    text.pieces.iter().filter_map(|piece| name(&piece.tokens)).collect()
}

/// Returns the stages that a chain names, whatever its errors.
pub(super) fn names(tokens: &[TokenTree]) -> Vec<Ident> {
    outside(tokens, &mut Report::default())
}

/// Returns true for a clause that is a chain without its `<` or `>`: `a -> b`, `(a, b) -> c >`.
pub(super) fn is_outside(clause: &[TokenTree]) -> bool {
    let arrow = |pair: &[TokenTree]| is_punct(&pair[0], '-') && is_punct(&pair[1], '>');
    // In `name(…) -> handler`, the user probably wrote an arrow instead of `=`. Treat that as a stage clause,
    // not as a chain.
    let listed = matches!(clause, [TokenTree::Ident(_), TokenTree::Group(_), ..]);
    !listed && clause.windows(2).position(arrow).is_some_and(|at| !clause[..at].iter().any(ends_first))
}

/// Returns true at `=`, `:` or `{`.
fn ends_first(token: &TokenTree) -> bool {
    match token {
        TokenTree::Punct(punct) => "=:".contains(punct.as_char()),
        TokenTree::Group(group) => match group.delimiter() {
            Delimiter::Brace => true,
            Delimiter::None => group.stream().into_iter().next().is_some_and(|first| ends_first(&first)),
            _ => false,
        },
        _ => false,
    }
}

/// A chain as text.
#[derive(Default)]
struct Text {
    written: String,
    pieces: Vec<Piece>,
}

/// A part of the text, and the tokens that it comes from.
struct Piece {
    range: Range<usize>,
    place: Location,
    /// The tokens. Empty for an opening or closing delimiter.
    tokens: Vec<TokenTree>,
}

impl Text {
    fn piece(&mut self, written: &str, place: Location, tokens: &[TokenTree]) {
        // Error messages may quote this text, so format it normally: no space before a closing bracket, `,`
        // or `;`.
        if [")", "]", ",", ";"].contains(&written) && self.written.ends_with(' ') {
            self.written.pop();
        }
        let start = self.written.len();
        self.written += written;
        self.pieces.push(Piece { range: start..self.written.len(), place, tokens: tokens.to_vec() });
        if !["(", "["].contains(&written) {
            self.written.push(' ');
        }
    }

    fn tokens(&mut self, tokens: &[TokenTree]) {
        for token in tokens {
            let one = std::slice::from_ref(token);
            match token {
                TokenTree::Group(group) => self.group(group),
                TokenTree::Punct(punct) => {
                    self.piece(&punct.as_char().to_string(), punct.span().into(), one);
                    if punct.spacing() == Spacing::Joint && self.written.ends_with(' ') {
                        self.written.pop();
                    }
                }
                // A string literal is invalid in a chain. Add only a `"`, which is enough for the parser to
                // report it.
                TokenTree::Literal(literal) if !literal.to_string().starts_with(char::is_numeric) => {
                    self.piece("\"", literal.span().into(), one);
                }
                other => self.piece(&other.to_string(), other.span().into(), one),
            }
        }
    }

    fn group(&mut self, group: &Group) {
        let inside = Vec::from_iter(group.stream());
        let (open, close) = match group.delimiter() {
            Delimiter::Parenthesis => ("(", ")"),
            Delimiter::Bracket => ("[", "]"),
            Delimiter::Brace => return self.piece("{", group.span().into(), &[]),
            Delimiter::None => return self.tokens(&inside),
        };
        self.piece(open, group.span_open().into(), &[]);
        match &inside[..] {
            [worker @ TokenTree::Ident(_), semicolon, count @ ..]
                if group.delimiter() == Delimiter::Bracket && is_punct(semicolon, ';') =>
            {
                self.tokens(&[worker.clone(), semicolon.clone()]);
                self.count(count);
            }
            _ => self.tokens(&inside),
        }
        self.piece(close, group.span_close().into(), &[]);
    }

    /// Adds a shard's worker count to the text. The macro allows any expression as the count, but the text
    /// parser accepts only a number, so the text gets the placeholder `1`. Any tokens after a second `;` are
    /// added unchanged, and the text parser reports them.
    fn count(&mut self, tokens: &[TokenTree]) {
        let end = find_punct(tokens, ';').unwrap_or(tokens.len());
        let (count, behind) = tokens.split_at(end);
        if let Some(place) = Location::of(count) {
            let zero = matches!(count, [TokenTree::Literal(number)] if number.to_string() == "0");
            self.piece(if zero { "0" } else { "1" }, place, count);
        }
        self.tokens(behind);
    }

    fn report(&self, findings: &[Finding], report: &mut Report) {
        for finding in findings {
            if let Some(Concern::Text(range)) = finding.concerns.first()
                && let Some(place) = self.place(range)
            {
                report.error(place, &finding.text, &finding.help);
            }
        }
    }

    /// Returns true for a mistyped arrow that points forward, such as `=>`. It is read as `->`.
    fn means_an_arrow(&self, finding: &Finding) -> bool {
        let Some(Concern::Text(range)) = finding.concerns.first() else { return false };
        let sign = self.written[range.clone()].trim();
        finding.code == Code::WrongArrow && sign.ends_with('>') && !sign.starts_with('<')
    }

    fn place(&self, range: &Range<usize>) -> Option<Location> {
        let overlaps = |piece: &&Piece| piece.range.start < range.end && range.start < piece.range.end;
        self.pieces.iter().filter(overlaps).map(|piece| piece.place).reduce(Location::to)
    }

    fn piece_at(&self, range: &Range<usize>) -> &[TokenTree] {
        self.pieces.iter().find(|piece| piece.range.start == range.start).map_or(&[], |piece| &piece.tokens)
    }

    /// Turns the text of a chain without errors back into tokens.
    fn tree(&self, chain: &Seq<Spanned<String>, Spanned<usize>>) -> Chain {
        // Each name in the text comes from a token, so this fallback is never used.
        let unnamed = || Ident::new("_unnamed", Span::call_site());
        chain.map(&mut |written| name(self.piece_at(&written.range)).unwrap_or_else(unnamed), &mut |count| {
            to_stream(self.piece_at(&count.range))
        })
    }
}

/// Returns the name of a stage, unless the token can't be one.
fn name(tokens: &[TokenTree]) -> Option<Ident> {
    match tokens {
        [TokenTree::Ident(name)] => (!is_reserved(&name.to_string())).then(|| name.clone()),
        _ => None,
    }
}

/// Reports shards that are fused with other stages. Returns true if there are any.
fn fused_shard(chain: &Chain, report: &mut Report) -> bool {
    let mut found = false;
    chain.visit(&mut |step| {
        let Step::Fused(units) = step else { return };
        let shard = units.iter().find(|unit| matches!(unit, Unit::Shard { .. }));
        if let (Some(unit), 2..) = (shard, units.len()) {
            let name = unit.name();
            let (text, help) = not_fused(name);
            report.error(name.span(), text, help);
            found = true;
        }
    });
    found
}

/// Returns the message and help of the error about a fused shard.
pub(crate) fn not_fused(shard: &Ident) -> (String, String) {
    (
        format!("`{shard}` runs on several threads and can't be fused with another stage"),
        format!("write `->` instead of `+`, or give `{shard}` one worker: write `{shard}` without brackets"),
    )
}
