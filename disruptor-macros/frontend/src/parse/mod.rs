//! Turns tokens into the declaration's tree.
//!
//! The parser first splits the body into clauses and chains. A clause ends with `;`, and a chain is enclosed
//! in `<` and `>`. An expression never has a `;` outside of brackets, so an error affects only one clause.
//! Types and expressions are kept as tokens, because rustc checks them better.
//!
//! The files can be read in this order, because each uses only those in the rows above it.
//!
//! | files | purpose |
//! |---|---|
//! | `punctuation`, `depth`, `expression`, `attributes` | recognise Rust's syntax |
//! | `chain`, `methods` | read chains |
//! | `values`, `event`, `args` | read parts of a clause |
//! | `options`, `named` | read a stage's options, and the `struct` line |
//! | `next` | finds the end of a clause that lacks its `;` |
//! | `clause` | reads settings and stages |
//! | `places` | finds the attributes inside a clause or a chain |
//! | `conditional`, `misplaced` | decide conditions, and report attributes that are errors |
//!
//! The last two also use [`Tokens`], which is in this file and splits the body.

mod args;
mod attributes;
mod chain;
mod clause;
mod conditional;
mod depth;
mod event;
mod expression;
mod methods;
mod misplaced;
mod named;
mod next;
mod options;
mod places;
mod punctuation;
mod values;

use disruptor_syntax::service::Service;
use disruptor_syntax::{
    Body, Report, StageClause, find, find_punct, is_joint, is_punct, normalize_spacing, position,
};
use proc_macro2::{Ident, Span, TokenStream, TokenTree};

pub(crate) use chain::not_fused;
pub(crate) use clause::setting;
pub use conditional::{Conditional, conditional};

/// Parses a whole declaration. Reports and omits anything that it can't parse.
pub fn parse(input: TokenStream, report: &mut Report) -> Body {
    parse_any(input, &mut Service::default(), report)
}

/// Like [`parse`], but also records the service-specific keywords.
pub(crate) fn parse_any(input: TokenStream, service: &mut Service, report: &mut Report) -> Body {
    let mut body = Body::default();
    if let Some(deep) = depth::too_deep(&input) {
        let text = format!("brackets are nested more than {} deep here", depth::MAX_NESTING);
        report.error(
            deep,
            text,
            "move the inner part out of the declaration, into a function, a constant or a type alias",
        );
        return body;
    }
    let all = normalize_spacing(input);
    let written_names = values::written_names(&all);
    let mut tokens = Tokens { all, at: 0 };
    let mut conditional_stages = vec![];
    while let Some(token) = tokens.item(report) {
        if is_punct(token, '<') {
            let from = tokens.at;
            let Cut { open, inside, close } = tokens.chain();
            let errors = report.errors().count();
            let bare = misplaced::refuse(&tokens.all[from..tokens.at], report);
            if report.errors().count() > errors {
                // The chain may be valid only without some of its stages, so any other error could be false.
                conditional_stages.extend(chain::names(&bare));
                continue;
            }
            let inside = methods::refuse(inside, &mut body, report);
            match chain::parse(open, &inside, close, report) {
                Ok(chain) => body.chains.push(chain),
                Err(names) => body.unordered_stages.extend(names),
            }
        } else {
            let clause = tokens.clause(report);
            let clause = misplaced::refuse(&clause, report);
            // Ignore a single word without a `;`. The user is probably still typing, so it isn't treated as a
            // stage.
            if clause.len() > 1 || is_punct(&tokens.all[tokens.at - 1], ';') {
                clause::parse(&clause, &written_names, &mut body, service, report);
            }
        }
    }
    add_conditional_stages(conditional_stages, &mut body);
    if body.chains.is_empty() && body.unordered_stages.is_empty() && report.is_empty() {
        let help = match &body.stages[..] {
            [] => "add one: `< first -> (left, right) -> last >`".to_owned(),
            stages => {
                let names: Vec<_> = stages.iter().map(|stage| stage.name.to_string()).collect();
                format!("add one with the order of the stages: `< {} >`", names.join(" -> "))
            }
        };
        let end = tokens.all.last().map_or_else(Span::call_site, TokenTree::span);
        report.error(end, "this pipeline has no chain of stages", help);
    }
    body
}

/// Adds the stages of chains that were refused because of a condition inside them.
fn add_conditional_stages(names: Vec<Ident>, body: &mut Body) {
    for name in names {
        // The same condition may have removed the stage's clause or function. Mark the stage, so that rustc
        // doesn't look for a function. In a named pipeline, the stage is a field instead.
        if body.named.is_none() && body.clause(&name).is_none() {
            body.stages.push(StageClause { has_error: true, ..StageClause::new(name.clone()) });
        }
        body.unordered_stages.push(name);
    }
}

/// Returns true if the declaration names the pipeline: `pub struct Orders;`.
#[must_use]
pub fn is_named(input: &TokenStream) -> bool {
    let is_struct = |token| matches!(token, TokenTree::Ident(word) if word == "struct");
    // Look for the word `struct` first, so that most declarations aren't parsed twice.
    input.clone().into_iter().any(is_struct) && parse(input.clone(), &mut Report::default()).named.is_some()
}

/// Returns the clauses, each without its `;`, and the chains of a declaration, in source order.
pub fn clauses(input: TokenStream) -> Vec<Vec<TokenTree>> {
    let (mut clauses, mut ignored) = (vec![], Report::default());
    if depth::too_deep(&input).is_some() {
        return clauses;
    }
    let mut tokens = Tokens { all: normalize_spacing(input), at: 0 };
    while let Some(token) = tokens.item(&mut ignored) {
        if is_punct(token, '<') {
            let from = tokens.at;
            tokens.chain();
            clauses.push(misplaced::refuse(&tokens.all[from..tokens.at], &mut ignored));
            continue;
        }
        let clause = tokens.clause(&mut ignored);
        let clause = misplaced::refuse(&clause, &mut ignored);
        let mut rest = &clause[..];
        while let Some((end, next)) = next::clause(rest, &mut ignored) {
            // Keep a single word even though it isn't a valid clause. The user may be typing it, and the
            // editor needs it for completions.
            clauses.push(rest[..if end == 0 { next } else { end }].to_vec());
            rest = &rest[next..];
        }
        clauses.push(rest.to_vec());
    }
    clauses
}

/// The tokens of a body, and the position of the next one.
struct Tokens {
    all: Vec<TokenTree>,
    at: usize,
}

/// A chain that is cut out of the body.
struct Cut {
    open: Span,
    inside: Vec<TokenTree>,
    close: Option<Span>,
}

impl Tokens {
    fn peek(&self) -> Option<&TokenTree> {
        self.all.get(self.at)
    }

    /// Returns the first token of the next clause or chain, after its attributes.
    fn item(&mut self, report: &mut Report) -> Option<&TokenTree> {
        self.attributes(report);
        self.peek()
    }

    /// Takes a chain from the tokens.
    fn chain(&mut self) -> Cut {
        let open = self.all[self.at].span();
        self.at += 1;
        let from = self.at;
        while let Some(token) = self.peek() {
            if is_punct(token, '>') && !self.is_half_an_arrow(from) {
                let (inside, close) = (self.all[from..self.at].to_vec(), Some(token.span()));
                self.at += 1;
                return Cut { open, inside, close };
            }
            let next_chain = is_punct(token, '<') && !self.is_wrong_arrow(from);
            let next = next_chain || self.at > from && self.is_clause();
            if next || is_punct(token, ';') && !self.chain_continues() {
                break;
            }
            self.at += 1;
        }
        let inside = self.all[from..self.at].to_vec();
        // A chain without its `>` ends before the next chain or clause, or after a `;`.
        self.at += usize::from(self.peek().is_some_and(|token| is_punct(token, ';')));
        Cut { open, inside, close: None }
    }

    /// Returns true if the next token is the name of a clause. That terminates a chain whose `>` is missing.
    fn is_clause(&self) -> bool {
        let names = |token: &TokenTree| matches!(token, TokenTree::Ident(_) | TokenTree::Group(_));
        if !matches!(self.all[self.at], TokenTree::Ident(_)) || !names(&self.all[self.at - 1]) {
            return false;
        }
        let rest = &self.all[self.at + 1..];
        let behind = position(rest, &|token| !matches!(token, TokenTree::Group(_))).unwrap_or(rest.len());
        let lone =
            |sign| rest.get(behind).is_some_and(|token| is_punct(token, sign) && !is_joint(token, "=:"));
        lone('=') || lone(':') && behind == 0 || lone(';') && behind > 0
    }

    /// Returns true at the `>` of an arrow, even a malformed one.
    fn is_half_an_arrow(&self, from: usize) -> bool {
        let (before, after) = (&self.all[self.at - 1], &self.all[self.at + 1..]);
        let doubled =
            is_joint(&self.all[self.at], ">") && after.first().is_some_and(|after| is_punct(after, '>'));
        // `- >`, with a space, counts as an arrow if a later `>` can close the chain.
        let apart = || {
            let angle = position(after, &|token| is_punct(token, '<') || is_punct(token, '>'));
            is_punct(before, '-') && angle.is_some_and(|angle| is_punct(&after[angle], '>'))
        };
        doubled || self.at > from && (is_joint(before, "-=|~>") || apart())
    }

    /// Returns true if the next token is a `;` that is followed by the rest of the chain.
    fn chain_continues(&self) -> bool {
        let rest = &self.all[self.at + 1..];
        let end = find(0..rest.len(), &|at| {
            let arrow = is_punct(&rest[at], '>') && at > 0 && is_joint(&rest[at - 1], "-");
            !arrow && matches!(&rest[at], TokenTree::Punct(punct) if !"-,+".contains(punct.as_char()))
        });
        end.is_some_and(|end| is_punct(&rest[end], '>'))
    }

    /// Returns true at the `<` of `a <- b`.
    fn is_wrong_arrow(&self, from: usize) -> bool {
        let after = self.all.get(self.at + 1);
        self.at > from
            && !matches!(self.all[self.at - 1], TokenTree::Punct(_))
            && is_joint(&self.all[self.at], "<")
            && matches!(after, Some(TokenTree::Punct(stem)) if "-=~".contains(stem.as_char()))
    }

    /// Consumes a clause, and returns it without its `;`. If no `;` is left in the declaration, the clause
    /// ends where the final chains begin.
    fn clause(&mut self, report: &mut Report) -> Vec<TokenTree> {
        let rest = &self.all[self.at..];
        if let Some(end) = find_punct(rest, ';') {
            let clause = rest[..end].to_vec();
            self.at += end + 1;
            return clause;
        }
        let is_chain = |at: usize| is_punct(&rest[at], '<') && only_chains(&rest[at..]);
        let mut chain = find(1..rest.len(), &is_chain);
        // In `event: Vec<u8> < a >`, the first `<` belongs to the type.
        if let (Some(first), [TokenTree::Ident(name), ..]) = (chain, rest)
            && *name == "event"
        {
            chain = find(first + 1..rest.len(), &is_chain).or(chain);
        }
        let clause = rest[..chain.unwrap_or(rest.len())].to_vec();
        // An unfinished value is reported separately.
        let is_finished = clause.last().is_none_or(|last| !punctuation::is_operator(last));
        if !chain::is_outside(&clause) && is_finished {
            let name = &clause[0];
            let help = match chain {
                Some(_) => "put `;` before the chain",
                None => "add `;` at the end",
            };
            report.error(clause[clause.len() - 1].span(), format!("`{name}` must end with `;`"), help);
        }
        self.at += clause.len();
        clause
    }
}

/// Returns true if the tokens are chains and nothing else.
fn only_chains(rest: &[TokenTree]) -> bool {
    let mut tokens = Tokens { all: rest.to_vec(), at: 0 };
    let mut ignored = Report::default();
    while tokens.peek().is_some_and(|token| is_punct(token, '<')) {
        let Cut { open, inside, close } = tokens.chain();
        if chain::parse(open, &inside, close, &mut ignored).is_err() {
            return false;
        }
    }
    tokens.peek().is_none()
}
