//! Decides whether a shape reads every value of another one as the same value.

use std::collections::BTreeMap;

use crate::shape::{Format, Kind, Member, Shape};

/// The changes that keep a new type from reading old values: the reason, by the path of each part.
pub type Breaks = BTreeMap<String, String>;

impl Shape {
    /// Returns each change that keeps `new` from reading this shape's values. All paths begin with `path`.
    ///
    /// `is_next` says that no other type lies between the two, so that both may run side by side, and a field
    /// which replaces another one was probably renamed.
    #[must_use]
    pub fn breaks(&self, new: &Self, format: Format, is_next: bool, path: &str) -> Breaks {
        let mut comparison = Comparison { format, is_next, is_tried_first: false, breaks: Breaks::new() };
        comparison.compare(self, new, path);
        comparison.breaks
    }
}

struct Comparison {
    format: Format,
    is_next: bool,
    /// True inside an untagged enum's variant that comes before another stored one. It must take no further
    /// values, because those may belong to the later variant.
    is_tried_first: bool,
    breaks: Breaks,
}

impl Comparison {
    /// Keeps every reason, so that confirming one change doesn't confirm another at the same path.
    fn refuse(&mut self, path: &str, reason: &str) {
        let reasons = self.breaks.entry(path.to_owned()).or_default();
        *reasons += if reasons.is_empty() { "" } else { ", and " };
        *reasons += reason;
    }

    fn compare(&mut self, old: &Shape, new: &Shape, path: &str) {
        let may_widen = !self.is_tried_first;
        let is_json = self.format == Format::Json;
        match (old, new) {
            _ if old == new => {}
            // The old type may have read several texts as one value, and would fail on the new one's.
            (Shape::Checked(..), Shape::Scalar(_)) if self.is_next => {
                self.refuse(path, &format!("is stored as {old}, and is now any {new}"));
            }
            (Shape::Scalar(old) | Shape::Checked(old, _), Shape::Scalar(new))
                if may_widen && self.is_wider(*old, *new) => {}
            (Shape::Option(old), Shape::Option(new)) => self.compare(old, new, path),
            (_, Shape::Option(new)) if is_json && may_widen && !may_be_null(old) => {
                self.compare(old, new, path)
            }
            (Shape::Set(_), Shape::List(_)) if self.is_next => {
                self.refuse(path, "is stored as a set, and is now a list")
            }
            (Shape::List(old) | Shape::Set(old), Shape::List(new)) | (Shape::Set(old), Shape::Set(new)) => {
                self.compare(old, new, &format!("{path}[]"));
            }
            (Shape::Map(old_key, old), Shape::Map(new_key, new)) => {
                self.compare(old_key, new_key, &format!("{path}.key"));
                self.compare(old, new, &format!("{path}[]"));
            }
            (Shape::Tuple(old), Shape::Tuple(new)) if old.len() == new.len() => {
                for (index, (old, new)) in old.iter().zip(new).enumerate() {
                    self.compare(old, new, &format!("{path}.{index}"));
                }
            }
            (Shape::Struct { fields: old, .. }, Shape::Struct { fields: new, .. }) if !is_json => {
                self.compare_positions(old, new, path);
                for added in new.iter().skip(old.len()) {
                    let reason =
                        "isn't in stored data, and the binary codec has no defaults: add a variant instead";
                    self.refuse(&format!("{path}.{}", added.name()), reason);
                }
            }
            (
                Shape::Struct { fields: old_fields, is_partial: was_partial, denies_unknown: has_denied },
                Shape::Struct { fields, is_partial, denies_unknown },
            ) => {
                let takes_more = *has_denied && !denies_unknown;
                if is_partial != was_partial || takes_more && !may_widen {
                    self.refuse(path, "has changed its `flatten` or `deny_unknown_fields`");
                }
                self.compare_fields(old_fields, fields, *denies_unknown, path);
            }
            (Shape::Enum { variants: old, tags: old_tags }, Shape::Enum { variants: new, tags })
                if old_tags == tags && (may_widen || old.len() == new.len()) =>
            {
                if is_json {
                    self.compare_variants(old, new, path)
                } else {
                    self.compare_positions(old, new, path)
                }
            }
            (Shape::Untagged(old), Shape::Untagged(new))
                if old.len() == new.len() || (may_widen && old.len() < new.len()) =>
            {
                for (index, (old_variant, variant)) in old.iter().zip(new).enumerate() {
                    self.is_tried_first = !may_widen || index + 1 < old.len();
                    self.compare(old_variant, variant, &format!("{path}.{index}"));
                }
                self.is_tried_first = !may_widen;
            }
            _ => self.refuse(path, &format!("is stored as {old}, and is now {new}")),
        }
    }

    fn is_wider(&self, old: Kind, new: Kind) -> bool {
        let has_same_bytes = self.format == Format::Json || old.shares_varint_with(new);
        let ranges = old.range().zip(new.range());
        old == new
            || has_same_bytes
                && ranges.is_some_and(|(old, new)| new.contains(old.start()) && new.contains(old.end()))
    }

    /// Compares the fields or variants of postcard. A renamed one is compared with whatever has its position,
    /// so that confirming the new name hides no other change.
    fn compare_positions(&mut self, old: &[Member], new: &[Member], path: &str) {
        for (position, old) in old.iter().enumerate() {
            let path = format!("{path}.{}", old.name());
            match (new.get(position), new.iter().position(|new| continues(old, new))) {
                (Some(new), Some(found)) if found == position => self.compare(&old.shape, &new.shape, &path),
                (_, Some(_)) => self.refuse(&path, "has moved, and the binary codec stores only positions"),
                (Some(new), None) => {
                    self.refuse(&path, &format!("is in stored data, and would be read as `{}`", new.name()));
                    self.compare(&old.shape, &new.shape, &format!("{path}>{}", new.name()));
                }
                (None, None) => self.refuse(&path, "is in stored data, and is gone"),
            }
        }
    }

    fn compare_variants(&mut self, old: &[Member], new: &[Member], path: &str) {
        for old in old {
            let path = format!("{path}.{}", old.name());
            match new.iter().find(|new| continues(old, new)) {
                // JSON has only the name of a variant without content.
                Some(new) if old.shape == Shape::Scalar(Kind::Unit) && old.shape != new.shape => {
                    self.refuse(&path, "is stored without content");
                }
                Some(new) => self.compare(&old.shape, &new.shape, &path),
                None => self.refuse(&path, "is a stored variant that is gone or renamed"),
            }
        }
    }

    fn compare_fields(&mut self, old: &[Member], new: &[Member], denies_unknown: bool, path: &str) {
        let added: Vec<_> = new.iter().filter(|new| !old.iter().any(|old| continues(old, new))).collect();
        for required in added.iter().filter(|field| field.is_required) {
            self.refuse(&format!("{path}.{}", required.name()), REQUIRED);
        }
        for old in old {
            let path = format!("{path}.{}", old.name());
            if let Some(new) = new.iter().find(|new| continues(old, new)) {
                self.compare_field(old, new, &path);
            } else if new.iter().any(|new| old.names.iter().any(|name| new.is_named(name))) {
                self.refuse(&path, "has lost a name that stored data may use");
            } else if denies_unknown || self.is_tried_first {
                self.refuse(&path, "is in stored data, and is gone");
            } else if let Some(added) = added.first().filter(|_| self.is_next) {
                let name = added.name();
                self.refuse(
                    &path,
                    &format!("is gone and `{name}` is new; if it was renamed, its value would be lost"),
                );
            }
        }
    }

    fn compare_field(&mut self, old: &Member, new: &Member, path: &str) {
        if new.is_required && !old.is_required {
            self.refuse(path, REQUIRED);
        } else if self.is_tried_first && old.is_required && !new.is_required {
            self.refuse(path, "has become optional, so its variant could take the values of a later one");
        } else if let (Some(old), Some(new)) = (&old.default, &new.default)
            && old != new
        {
            self.refuse(path, &format!("had the default {old}, and now has {new}"));
        }
        self.compare(&old.shape, &new.shape, path);
    }
}

const REQUIRED: &str = "is required, but stored data can lack it: add `#[serde(default)]`";

/// Whether `new` reads whichever name the old member has written.
fn continues(old: &Member, new: &Member) -> bool {
    old.names.iter().all(|name| new.is_named(name))
}

/// Whether JSON may have `null` for a value, which an option around it would read as `None`.
fn may_be_null(shape: &Shape) -> bool {
    match shape {
        Shape::Untagged(variants) => variants.iter().any(may_be_null),
        _ => matches!(shape, Shape::Hidden | Shape::Any | Shape::Option(_) | Shape::Scalar(Kind::Unit)),
    }
}
