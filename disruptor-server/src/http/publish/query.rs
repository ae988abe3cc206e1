//! The parameters and the headers of a publish request.

use disruptor_decode::{CsvOptions, Format, Options, Syntax};
use serde::Deserialize;
use utoipa::IntoParams;

/// The maximum length of a key and of the other fields of an event.
pub(super) const MAX_FIELD_CHARS: usize = 1000;

/// The parameters that apply to all events of a request.
#[derive(Clone, Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields, default)]
#[into_params(parameter_in = Query)]
pub(in crate::http) struct PublishQuery {
    /// What the events are about, such as an account.
    #[param(max_length = 1000)]
    pub(super) key: Option<String>,
    /// Publish only if the last event with this `key` has this sequence. Otherwise the status is 412. `none`
    /// expects that the key has never had an event, and `none-retained` that it has no retained event.
    /// Append `@` and the event's time, so that no other event with the same sequence matches.
    #[param(pattern = "^(none|none-retained|-1|[0-9]{1,18}(@[0-9T:.-]+Z)?(~[0-9a-z]+)?)$")]
    pub(super) expect: Option<String>,
    /// The kind of the events, such as `order`.
    #[param(max_length = 1000)]
    pub(super) kind: Option<String>,
    /// The correlation id of the events, such as the id of a request.
    #[param(max_length = 1000)]
    pub(super) correlation: Option<String>,
    /// The event that caused these events.
    #[param(max_length = 1000)]
    pub(super) causation: Option<String>,
    /// Respond only after this stage has handled the event, and include the outcome. The request must have
    /// exactly one event.
    pub(super) until: Option<String>,
    /// How long to wait for the stage, in seconds. The default is 30.
    #[param(minimum = 0, maximum = 300)]
    pub(super) timeout: Option<f64>,
    /// `csv` publishes each CSV row as an event, regardless of the request's content type.
    #[param(pattern = "^csv$")]
    pub(super) format: Option<String>,
    /// The CSV separator, such as `;` or `tab`. By default it is inferred from the header row.
    pub(super) separator: Option<String>,
    /// The decimal mark in the CSV, `point` or `comma`. A number such as `1.200` or `1,200` needs it.
    pub(super) decimal: Option<String>,
    /// The types of the CSV columns, such as `zip:string,price:number`. By default, plain numbers are
    /// numbers, and a column may not mix them with strings.
    pub(super) types: Option<String>,
}

impl PublishQuery {
    /// Returns the decoder's options for a CSV table, or `None` if the query lacks `format=csv`. An error is
    /// the message for the client.
    pub(super) fn csv_options(&self) -> Result<Option<Options>, String> {
        let Some(format) = self.format.as_deref() else {
            let has_csv_options = self.separator.is_some() || self.decimal.is_some() || self.types.is_some();
            if has_csv_options {
                return Err("`separator`, `decimal` and `types` need `format=csv`".to_owned());
            }
            return Ok(None);
        };
        if format != "csv" {
            return Err(format!("`format` can only be `csv`, not `{}`", format.escape_debug()));
        }
        let mut options = Options::new(Format::Csv);
        // With `Syntax::Query`, hints in errors show an option as a query parameter, such as
        // `&decimal=comma`.
        options.csv = CsvOptions::new(Syntax::Query);
        if let Some(separator) = &self.separator {
            options.csv.set_separator(separator)?;
        }
        if let Some(mark) = &self.decimal {
            options.csv.set_decimal(mark.parse()?);
        }
        if let Some(list) = &self.types {
            options.csv.set_types(list)?;
        }
        Ok(Some(options))
    }
}

/// The headers for retrying a request safely.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "this is only the schema of a header")]
pub(super) struct PublishHeaders {
    /// Makes a request safe to retry: its events are published only once. A request with the same key and
    /// different events gets 422.
    #[param(
        rename = "Idempotency-Key",
        required = false,
        value_type = String,
        min_length = 1,
        max_length = 1000,
        pattern = "^[!-~]+$"
    )]
    idempotency_key: Option<String>,
    /// For several requests under one key: whether `more` follow, this is the `last`, or that is `unknown`.
    /// Their keys are `KEY-0`, `KEY-1` and so on.
    #[param(
        rename = "Idempotency-Part",
        required = false,
        value_type = String,
        pattern = "^(more|last|unknown)$"
    )]
    idempotency_part: Option<String>,
}

/// The header for a condition on the whole pipeline.
#[derive(IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "this is only the schema of a header")]
pub(super) struct ConditionHeaders {
    /// Publish only if the pipeline's last event has this sequence, such as `"41"`, or `"-1"` for an empty
    /// pipeline. Otherwise the status is 412. Reads and publish requests return an `ETag` for this header.
    #[param(rename = "If-Match", required = false, value_type = String)]
    if_match: Option<String>,
}
