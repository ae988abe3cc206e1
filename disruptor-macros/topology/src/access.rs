//! The parts of an event that a stage accesses.

use std::fmt;

/// Whether an access reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Through a shared reference, `&`.
    Read,
    /// Through an exclusive reference, `&mut`.
    Write,
}

/// What an access covers: one field, one event or all events of a batch.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Target {
    /// One field, by name: `&field`.
    Field(String),
    /// The whole event: `&*`.
    Event,
    /// All events of a batch, as a slice: `&[*]`.
    Batch,
}

impl Target {
    /// Whether the target covers every field, of one event or of a whole batch.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        !matches!(self, Self::Field(_))
    }

    /// Whether the two targets share memory: they name the same field, or one of them covers every field.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        self.is_whole() || other.is_whole() || self == other
    }
}

/// One entry of a stage's argument list: what the stage accesses, and whether it reads or writes it.
///
/// `Display` writes an entry as the user does: `&raw`, `&mut order`, `&*`, `&mut *`, `&[*]`, `&mut [*]`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Access {
    /// The part of the event.
    pub target: Target,
    /// Whether the stage reads or writes it.
    pub mode: Mode,
}

impl Access {
    /// Creates an access that reads.
    #[must_use]
    pub fn read(target: Target) -> Self {
        Self { target, mode: Mode::Read }
    }

    /// Creates an access that writes. It may read as well.
    #[must_use]
    pub fn write(target: Target) -> Self {
        Self { target, mode: Mode::Write }
    }

    /// Whether the access writes.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.mode == Mode::Write
    }

    /// Whether the two accesses conflict: they overlap, and at least one of them writes.
    #[must_use]
    pub fn clashes(&self, other: &Self) -> bool {
        (self.writes() || other.writes()) && self.target.overlaps(&other.target)
    }
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.writes() { "&mut " } else { "&" })?;
        match &self.target {
            Target::Field(name) => f.write_str(name),
            Target::Event => f.write_str("*"),
            Target::Batch => f.write_str("[*]"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(name: &str) -> Target {
        Target::Field(name.into())
    }

    #[test]
    fn an_access_is_displayed_as_it_is_written() {
        let written = [
            Access::read(field("raw")),
            Access::write(field("order")),
            Access::read(Target::Event),
            Access::write(Target::Event),
            Access::read(Target::Batch),
            Access::write(Target::Batch),
        ];
        let written = written.map(|access| access.to_string());
        assert_eq!(written, ["&raw", "&mut order", "&*", "&mut *", "&[*]", "&mut [*]"]);
    }

    #[test]
    fn the_same_field_and_the_whole_event_overlap() {
        assert!(field("a").overlaps(&field("a")));
        assert!(!field("a").overlaps(&field("b")));
        assert!(field("a").overlaps(&Target::Event));
        assert!(Target::Batch.overlaps(&field("a")));
        assert!(Target::Batch.overlaps(&Target::Event));
    }

    #[test]
    fn readers_never_clash() {
        assert!(!Access::read(Target::Event).clashes(&Access::read(field("a"))));
        assert!(Access::read(Target::Event).clashes(&Access::write(field("a"))));
        assert!(Access::write(field("a")).clashes(&Access::read(field("a"))));
        assert!(!Access::write(field("a")).clashes(&Access::write(field("b"))));
    }
}
