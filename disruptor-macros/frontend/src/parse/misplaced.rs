//! Removes and reports the attributes that mean nothing where they are.
//!
//! `conditional` has already decided every condition that is in a valid place.

use disruptor_syntax::Report;
use proc_macro2::TokenTree;

use super::attributes::Attribute;
use super::places::{self, Place};
use super::{Tokens, named};

impl Tokens {
    /// Skips the attributes of a setting, a stage or a chain, and reports those that mean nothing there. The
    /// outer attributes of `struct Name;` stay.
    pub(super) fn attributes(&mut self, report: &mut Report) {
        let (attributes, rest) = Attribute::leading(&self.all[self.at..]);
        let is_struct = named::begins(rest);
        for attribute in attributes {
            if is_struct && !attribute.is_inner() {
                return;
            }
            self.at += attribute.token_count();
            // A well-formed condition gets here only if nothing follows it.
            let is_known = attribute.is_named("doc") || attribute.is_valid_condition();
            if attribute.is_inner() {
                let help = "write `#[…]` before `struct Name;`, or before the statement that contains the \
                            declaration";
                report.error(attribute.location(), "a declaration can't have inner attributes", help);
            } else if !is_known {
                let text = "settings, stages and chains take only `///` and `#[cfg(…)]`";
                report.error(attribute.location(), text, OTHER_ATTRIBUTE);
            } else if rest.is_empty() {
                let help = "put it before a setting, a stage or a chain; a plain comment begins with `//`";
                report.error(attribute.location(), "nothing follows this attribute", help);
                self.at = self.all.len();
                return;
            }
        }
    }
}

const OTHER_ATTRIBUTE: &str =
    "put this attribute inside the handler, or on the function around the declaration";

/// Returns a clause or a chain without the attributes inside it, except those that belong to the user's
/// expressions. Reports the first attribute that is an error: the others usually are its alternatives.
pub(super) fn refuse(item: &[TokenTree], report: &mut Report) -> Vec<TokenTree> {
    let mut is_reported = false;
    places::rewrite(item, &mut |place, attributes| {
        let mut kept = vec![];
        for attribute in attributes {
            if place == Place::Parameter || place == Place::Value && !attribute.is_condition() {
                kept.push(attribute.clone());
                continue;
            }
            let is_comment = place == Place::Entry && attribute.is_named("doc");
            if !is_comment && !is_reported {
                report_misplaced(attribute, place, report);
                is_reported = true;
            }
        }
        Some(kept)
    })
}

fn report_misplaced(attribute: &Attribute, place: Place, report: &mut Report) {
    let location = attribute.location();
    if attribute.is_named("doc") {
        return report.error(location, "a doc comment can't be here", "a plain comment begins with `//`");
    }
    if !attribute.is_condition() {
        return report.error(location, "this attribute can't be here", OTHER_ATTRIBUTE);
    }
    match place {
        Place::Chain => {
            let help = "put it before the `<` of a chain for that case: \
                        `< a -> c > #[cfg(…)] < a -> b -> c >`";
            report.error(location, "`#[cfg]` can't apply to a part of a chain", help);
        }
        Place::Entry | Place::Parameter | Place::Value => {
            let help = "put it before the whole setting, stage, option or chain, and write another one for \
                        the other case";
            report.error(location, "`#[cfg]` can't remove a value", help);
        }
        Place::Elsewhere => {
            let help = "put it before the whole setting, stage, argument, option or `struct` line";
            report.error(location, "`#[cfg]` can't be here", help);
        }
    }
}
