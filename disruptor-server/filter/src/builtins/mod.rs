//! The builtin functions. They come from tables of Rust functions, or from `prelude.jq` if they are shorter
//! to write in jq.
//!
//! Error messages match jq's, because `catch` makes them part of a filter's result.

mod calendar;
mod collections;
mod formats;
mod math;
mod pattern;
mod regex;
mod strftime;
mod strings;
mod strptime;
mod time;

use std::sync::LazyLock;

use crate::tree::{Constant, Control, Native};

/// Names, numbers of arguments, and functions.
type Table = &'static [(&'static str, usize, Native)];

#[derive(Clone)]
pub(crate) enum Builtin {
    Constant(Constant),
    Empty,
    Native(Native),
    Control(Control),
    /// The text of a definition, after `def`.
    Defined(&'static str),
}

/// Builtins of jq that depend on more than the event, or have an effect.
pub(crate) const IMPURE: &[&str] = &[
    "debug",
    "env",
    "halt",
    "halt_error",
    "input",
    "input_filename",
    "input_line_number",
    "inputs",
    "localtime",
    "now",
    "stderr",
    "strflocaltime",
];

/// Builtins of jq that describe its installation.
pub(crate) const UNSUPPORTED: &[&str] =
    &["builtins", "get_jq_origin", "get_prog_origin", "get_search_list", "modulemeta"];

static ALL: LazyLock<Vec<(&str, usize, Builtin)>> = LazyLock::new(|| {
    let mut all = vec![
        ("null", 0, Builtin::Constant(Constant::Null)),
        ("true", 0, Builtin::Constant(Constant::Bool(true))),
        ("false", 0, Builtin::Constant(Constant::Bool(false))),
        ("nan", 0, Builtin::Constant(Constant::Double(f64::NAN))),
        ("infinite", 0, Builtin::Constant(Constant::Double(f64::INFINITY))),
        ("have_decnum", 0, Builtin::Constant(Constant::Bool(true))),
        ("have_literal_numbers", 0, Builtin::Constant(Constant::Bool(true))),
        ("empty", 0, Builtin::Empty),
        ("error", 0, Builtin::Control(Control::Error)),
        ("path", 1, Builtin::Control(Control::Path)),
        ("getpath", 1, Builtin::Control(Control::GetPath)),
        ("limit", 2, Builtin::Control(Control::Limit)),
        ("range", 2, Builtin::Control(Control::Range)),
        ("range", 3, Builtin::Control(Control::Range)),
        ("repeat", 1, Builtin::Control(Control::Repeat)),
        ("recurse", 1, Builtin::Control(Control::Recurse)),
        ("while", 2, Builtin::Control(Control::While)),
        ("until", 2, Builtin::Control(Control::Until)),
    ];
    let tables = [collections::TABLE, formats::TABLE, math::TABLE, regex::TABLE, strings::TABLE, time::TABLE];
    all.extend(
        tables.into_iter().flatten().map(|&(name, arity, native)| (name, arity, Builtin::Native(native))),
    );
    for source in include_str!("prelude.jq").split("\ndef ").skip(1) {
        let head = source.split(':').next().unwrap_or(source);
        let name = head.split('(').next().unwrap_or(head);
        all.push((name, head.matches(['(', ';']).count(), Builtin::Defined(source)));
    }
    all
});

pub(crate) fn find(name: &str, arity: usize) -> Option<Builtin> {
    ALL.iter().find(|it| (it.0, it.1) == (name, arity)).map(|it| it.2.clone())
}

/// Returns the name and the number of arguments of every builtin.
pub(crate) fn signatures<'n>() -> impl Iterator<Item = (&'n str, usize)> {
    ALL.iter().map(|it| (it.0, it.1))
}
