//! Parses each format with its own library.

use jsonc_parser::{CollectOptions, ParseOptions};
use serde_json::Value;
use toml::de::{DeTable, DeValue};

use super::places::{Place, SyntaxError};

/// Deeper nesting could overflow the stack.
const MAX_YAML_DEPTH: usize = 32;

/// The format of a configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// TOML 1.1.
    Toml,
    /// YAML 1.2, which includes plain JSON.
    Yaml,
    /// JSON. Comments and trailing commas are allowed.
    Json,
}

impl Format {
    /// Returns the format that a file's extension or a media type names, and otherwise YAML.
    #[must_use]
    pub fn of_name(name: &str) -> Self {
        match name.to_ascii_lowercase().rsplit(['.', '/', '+']).next() {
            Some("toml") => Self::Toml,
            Some("json" | "jsonc" | "json5") => Self::Json,
            _ => Self::Yaml,
        }
    }

    pub(super) fn parse(self, text: &str) -> Result<(Value, Place), SyntaxError> {
        Ok(match self {
            Self::Toml => {
                let invalid =
                    |it: toml::de::Error| (it.span().unwrap_or_default().start, it.message().into());
                let table = DeTable::parse(text).map_err(invalid)?;
                let table = toml::Spanned::new(0..0, DeValue::Table(table.into_inner()));
                let mut value = toml::from_str(text).map_err(invalid)?;
                let place = Place::of_toml(text, 0, &table, &mut value);
                (value, place)
            }
            Self::Yaml => {
                let budget = serde_saphyr::budget! { max_depth: MAX_YAML_DEPTH };
                let options = serde_saphyr::options! { budget: budget, with_snippet: false };
                let value = serde_saphyr::from_str_with_options(text, options).map_err(|error| {
                    let at = error.location().and_then(|it| it.span().byte_offset()).unwrap_or_default();
                    // The problem has the location already.
                    let text = error.render_with_formatter(&serde_saphyr::UserMessageFormatter);
                    (at as usize, text.split(" at line ").next().unwrap_or_default().into())
                })?;
                (value, Place::of_yaml(text))
            }
            Self::Json => {
                let options = ParseOptions {
                    allow_loose_object_property_names: false,
                    allow_missing_commas: false,
                    ..ParseOptions::default()
                };
                let parsed = jsonc_parser::parse_to_ast(text, &CollectOptions::default(), &options)
                    .map_err(|error| (error.range().start, error.kind().to_string()))?;
                let place = parsed.value.as_ref().map(|it| Place::of_json(0, it)).transpose()?;
                (parsed.value.into(), place.unwrap_or_default())
            }
        })
    }
}
