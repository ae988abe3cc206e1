//! Accepts the configuration keys of BadBatch, another server from which users may migrate. Its keys are
//! renamed in the parsed document, before the document is read as this server's configuration.
//!
//! Keys are given as JSON pointers: `/server/bind` is the key `bind` in the table `server`.

use disruptor_api::Problem;
use disruptor_engine::config::{ConfigError, Document};
use serde_json::{Value, json};

/// Returns a value in this server's notation, or `None` to leave it as it is.
type Convert = fn(&Value) -> Option<Value>;

const SAME: Convert = |_| None;
/// Converts the name of an option, for example `Busy-Spin` to `busy_spin`.
const CHOICE: Convert = |it| Some(it.as_str()?.to_lowercase().replace('-', "_").into());

const CLUSTER: &str = "/server/cluster";

/// The keys that turn clustering on.
const SWITCHES: [&str; 2] = ["/server/cluster_mode", "/cluster/enabled"];

/// A key of BadBatch, and the key that means the same here.
struct Alias {
    key: &'static str,
    equivalent: &'static str,
    convert: Convert,
}

impl Alias {
    const fn new(key: &'static str, equivalent: &'static str, convert: Convert) -> Self {
        Self { key, equivalent, convert }
    }
}

/// If two keys have the same equivalent, the first one counts.
const ALIASES: [Alias; 14] = [
    Alias::new("/server/bind_addr", "/server/bind", SAME),
    Alias::new("/server/host", "/server/bind", SAME),
    Alias::new("/server/cluster_bind_addr", "/server/cluster/bind", SAME),
    Alias::new("/server/seed_nodes", "/server/cluster/seeds", SAME),
    Alias::new("/cluster/node_id", "/server/cluster/node", SAME),
    Alias::new("/cluster/bind_addr", "/server/cluster/bind", SAME),
    Alias::new("/cluster/advertise_addr", "/server/cluster/advertise", SAME),
    Alias::new("/cluster/seed_nodes", "/server/cluster/seeds", SAME),
    Alias::new("/cluster/gossip_interval_ms", "/server/cluster/gossip_interval", |it| {
        Some(format!("{} ms", it.as_u64()?).into())
    }),
    Alias::new("/cluster/probe_interval_secs", "/server/cluster/probe_interval", |it| {
        Some(format!("{} s", it.as_u64()?).into())
    }),
    Alias::new("/cluster/encryption_key", "/server/cluster/secrets", |it| Some(json!([it.as_str()?]))),
    Alias::new("/defaults/buffer_size", "/defaults/size", SAME),
    Alias::new("/defaults/producer_type", "/defaults/producers", CHOICE),
    Alias::new("/defaults/wait_strategy", "/defaults/wait_strategy", CHOICE),
];

/// Each key that has no equivalent, with the reason.
const WITHOUT_EQUIVALENT: [(&str, &str); 7] = [
    ("/server/enable_cors", "`server.origins` lists the pages that may call the server"),
    ("/server/metadata", "servers have no metadata"),
    ("/cluster/metadata", "servers have no metadata"),
    ("/cluster/enable_compression", "gossip isn't compressed"),
    ("/cluster/enable_encryption", "gossip is encrypted whenever it has a secret"),
    ("/defaults/batch_size", "batches grow with the load"),
    ("/client", "commands take `--url` and `--output`, and `disruptor login` stores a server"),
];

/// Turns a JSON pointer such as `/server/bind` into the quoted name of its key, for messages.
fn name(pointer: &str) -> String {
    format!("`{}`", pointer[1..].replace('/', "."))
}

/// Whether the table `defaults` has a key that only BadBatch uses.
pub(super) fn has_defaults(document: &Document) -> bool {
    let written = document.get::<Value>().unwrap_or_default();
    ["buffer_size", "producer_type", "batch_size"].iter().any(|key| written["defaults"].get(key).is_some())
}

/// Replaces BadBatch's keys in a server's configuration. Returns a warning for each key that has no effect.
///
/// # Errors
/// Returns the keys that can't be translated.
pub fn translate_badbatch(document: &mut Document) -> Result<Vec<Problem>, ConfigError> {
    // The steps below move and remove keys. This copy is for finding the line and column of each problem.
    let original = document.clone();
    // Leave an unreadable document as it is. Reading it as a configuration reports the errors in more detail.
    let Ok(written) = original.get::<Value>() else { return Ok(Vec::new()) };
    let mut translation =
        Translation { document, written: &written, warnings: Vec::new(), errors: Vec::new() };
    translation.remove_keys_without_equivalent();
    // `rename_aliases` expects `server.host` to include the port, so join the two first.
    join_host_and_port(translation.document, &written)?;
    // This may create the table `server.cluster`. Without that table, `rename_aliases` drops cluster keys.
    translation.apply_switches()?;
    translation.rename_aliases()?;
    translation.remove_cluster_table()?;
    let Translation { warnings, errors, .. } = translation;
    if errors.is_empty() {
        return Ok(original.locate_all(warnings).problems);
    }
    Err(original.locate_all(errors))
}

/// A document while its keys are being replaced.
struct Translation<'a> {
    document: &'a mut Document,
    /// The document as the user wrote it.
    written: &'a Value,
    warnings: Vec<Problem>,
    errors: Vec<Problem>,
}

impl Translation<'_> {
    /// Warns that a key has no effect.
    fn ignore(&mut self, key: &str, reason: &str) {
        self.warnings.push(Problem::new(format!("{} has no effect: {reason}", name(key))).at(key));
    }

    fn remove_keys_without_equivalent(&mut self) {
        for (key, reason) in WITHOUT_EQUIVALENT {
            if self.written.pointer(key).is_some() {
                self.ignore(key, reason);
                self.document.remove(key);
            }
        }
    }

    /// Translates and removes `SWITCHES`, BadBatch's boolean keys that turn clustering on or off. This server
    /// has no such key: clustering is on if the table `server.cluster` exists.
    fn apply_switches(&mut self) -> Result<(), ConfigError> {
        let has_cluster_table = self.written.pointer(CLUSTER).is_some();
        for key in SWITCHES {
            match self.written.pointer(key) {
                Some(Value::Bool(true)) => self.turn_into_cluster_table(key)?,
                // The user has written both `false` and the table. The table wins, with a warning.
                Some(Value::Bool(false)) if has_cluster_table => self.ignore(key, "`server.cluster` is set"),
                Some(Value::Bool(false)) | None => {}
                Some(_) => {
                    self.errors.push(Problem::new(format!("{} must be true or false", name(key))).at(key))
                }
            }
            self.document.remove(key);
        }
        Ok(())
    }

    /// Turns clustering on, by replacing `key` with an empty table `server.cluster`. If that table exists
    /// already, it stays as it is.
    fn turn_into_cluster_table(&mut self, key: &str) -> Result<(), ConfigError> {
        self.document.replace(key, "{}")?;
        // If `server.cluster` exists, `rename` only removes `key`.
        self.document.rename(key, CLUSTER);
        Ok(())
    }

    /// Renames each BadBatch key in [`ALIASES`] to this server's equivalent, and converts its value.
    fn rename_aliases(&mut self) -> Result<(), ConfigError> {
        let mut current: Value = self.document.get()?;
        let is_clustered = current.pointer(CLUSTER).is_some_and(Value::is_object);
        for alias in &ALIASES {
            let Some(value) = current.pointer(alias.key) else { continue };
            // BadBatch writes unset keys as `null` or as an empty list.
            if value.is_null() || *value == json!([]) {
                self.document.remove(alias.key);
            } else if alias.equivalent.starts_with(CLUSTER) && !is_clustered {
                // Clustering is off, so drop this cluster setting with a warning.
                self.ignore(alias.key, "`server.cluster_mode` isn't true");
                self.document.remove(alias.key);
            } else {
                self.rename_alias(alias, value, current.pointer(alias.equivalent))?;
                // Read the document again, so that a later alias with the same equivalent sees this value.
                current = self.document.get()?;
            }
        }
        Ok(())
    }

    /// Converts the value of one BadBatch key, and renames the key to its equivalent.
    ///
    /// `existing` is the value that `alias.equivalent` already has, if any. That value wins: the BadBatch key
    /// is then only removed, with a warning if the two values differ.
    fn rename_alias(
        &mut self,
        alias: &Alias,
        value: &Value,
        existing: Option<&Value>,
    ) -> Result<(), ConfigError> {
        let converted = (alias.convert)(value);
        if let Some(converted) = &converted {
            self.document.replace(alias.key, &converted.to_string())?;
        }
        // If `alias.equivalent` exists, `rename` only removes `alias.key`, and returns false.
        let is_renamed = self.document.rename(alias.key, alias.equivalent);
        let alias_value = converted.as_ref().unwrap_or(value);
        let is_value_lost = !is_renamed && existing != Some(alias_value);
        if is_value_lost {
            self.ignore(alias.key, &format!("{} is set by another key", name(alias.equivalent)));
        }
        Ok(())
    }

    /// Removes BadBatch's table `cluster`. The earlier steps have taken out the keys that they know, so this
    /// reports each remaining key as an error.
    fn remove_cluster_table(&mut self) -> Result<(), ConfigError> {
        if let Some(Value::Object(rest)) = self.document.get::<Value>()?.get("cluster") {
            for key in rest.keys() {
                let problem = Problem::new(format!("there is no key `cluster.{}`", key.escape_debug()));
                let help = "the settings of a cluster are in `server.cluster`";
                self.errors.push(problem.at(format!("/cluster/{key}")).help(help));
            }
        }
        // Remove `cluster` only if it is a table or null. Any other value stays, so that reading the
        // configuration reports it as an error.
        let is_table_or_null = self.written.get("cluster").is_some_and(|it| it.is_object() || it.is_null());
        if is_table_or_null {
            self.document.remove("/cluster");
        }
        Ok(())
    }
}

/// Merges BadBatch's `server.host` and `server.port` into one key, `server.host`, with the value `HOST:PORT`.
/// Changes nothing if the file has neither key, or if one has the wrong type. `written` is the file's
/// original content.
fn join_host_and_port(document: &mut Document, written: &Value) -> Result<(), ConfigError> {
    let server = &written["server"];
    let Some(address) = join_address(&server["host"], &server["port"]) else { return Ok(()) };
    // `replace` below changes only a key that exists, and the file may have just `port`. So rename `port` to
    // `host`. If `host` exists already, `rename` only removes `port`.
    document.rename("/server/port", "/server/host");
    document.replace("/server/host", &json!(address).to_string())
}

/// Returns `HOST:PORT`, with a default for each value that is null, or `None` if one has the wrong type.
fn join_address(host: &Value, port: &Value) -> Option<String> {
    let host = if host.is_null() { "127.0.0.1" } else { host.as_str()? };
    let port = if port.is_null() { 8080 } else { port.as_u64()? };
    let is_ipv6 = host.parse::<std::net::Ipv6Addr>().is_ok();
    Some(if is_ipv6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") })
}
