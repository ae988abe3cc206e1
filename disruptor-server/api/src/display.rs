//! Enums that are displayed by their names in JSON.

use std::fmt;

use serde::Serialize;

macro_rules! display_as_serialized {
    ($($name:ident),*) => {$(
        /// Writes the name that the value has in JSON.
        impl fmt::Display for crate::$name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.serialize(f)
            }
        }
    )*};
}

display_as_serialized!(AlertKind, AlertLevel, InputState, ServicePhase, SourceKind);
