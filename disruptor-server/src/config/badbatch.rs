//! Accepts the configuration keys of BadBatch, by renaming them before the file is read.

use disruptor_api::Problem;
use disruptor_engine::config::{ConfigError, Document};
use serde_json::{Value, json};

/// Returns a value in this server's notation, or `None` to leave it as it is.
type Convert = fn(&Value) -> Option<Value>;

const SAME: Convert = |_| None;
const CHOICE: Convert = |it| Some(it.as_str()?.to_lowercase().replace('-', "_").into());

const CLUSTER: &str = "/server/cluster";

/// The keys that turn clustering on.
const SWITCHES: [&str; 2] = ["/server/cluster_mode", "/cluster/enabled"];

/// Each key with its equivalent. If two keys have the same equivalent, the first one counts.
const ALIASES: [(&str, &str, Convert); 14] = [
    ("/server/bind_addr", "/server/bind", SAME),
    ("/server/host", "/server/bind", SAME),
    ("/server/cluster_bind_addr", "/server/cluster/bind", SAME),
    ("/server/seed_nodes", "/server/cluster/seeds", SAME),
    ("/cluster/node_id", "/server/cluster/node", SAME),
    ("/cluster/bind_addr", "/server/cluster/bind", SAME),
    ("/cluster/advertise_addr", "/server/cluster/advertise", SAME),
    ("/cluster/seed_nodes", "/server/cluster/seeds", SAME),
    ("/cluster/gossip_interval_ms", "/server/cluster/gossip_interval", |it| {
        Some(format!("{} ms", it.as_u64()?).into())
    }),
    ("/cluster/probe_interval_secs", "/server/cluster/probe_interval", |it| {
        Some(format!("{} s", it.as_u64()?).into())
    }),
    ("/cluster/encryption_key", "/server/cluster/secrets", |it| Some(json!([it.as_str()?]))),
    ("/defaults/buffer_size", "/defaults/size", SAME),
    ("/defaults/producer_type", "/defaults/producers", CHOICE),
    ("/defaults/wait_strategy", "/defaults/wait_strategy", CHOICE),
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

fn name(pointer: &str) -> String {
    format!("`{}`", pointer[1..].replace('/', "."))
}

/// Whether `defaults` has one of BadBatch's keys. There, it applies to all new pipelines, and not only to those
/// in the file.
pub(super) fn has_defaults(document: &Document) -> bool {
    let written = document.get::<Value>().unwrap_or_default();
    ["buffer_size", "producer_type", "batch_size"].iter().any(|key| written["defaults"].get(key).is_some())
}

/// Replaces BadBatch's keys in a server's configuration. Returns a warning for each key that has no effect.
///
/// # Errors
/// Returns the keys that can't be translated.
pub fn translate_badbatch(document: &mut Document) -> Result<Vec<Problem>, ConfigError> {
    let original = document.clone();
    // Reading the configuration reports any errors with more detail.
    let Ok(written) = original.get::<Value>() else { return Ok(Vec::new()) };
    let (mut warnings, mut errors) = (Vec::new(), Vec::new());
    let mut ignore = |key: &str, reason: &str| {
        warnings.push(Problem::new(format!("{} has no effect: {reason}", name(key))).at(key));
    };
    for (key, reason) in WITHOUT_EQUIVALENT.into_iter().filter(|it| written.pointer(it.0).is_some()) {
        ignore(key, reason);
        document.remove(key);
    }
    join_host_and_port(document, &written)?;
    for key in SWITCHES {
        match written.pointer(key) {
            Some(Value::Bool(true)) => {
                document.replace(key, "{}")?;
                document.rename(key, CLUSTER);
            }
            Some(Value::Bool(false)) if written.pointer(CLUSTER).is_some() => {
                ignore(key, "`server.cluster` is set");
            }
            None | Some(Value::Bool(false)) => {}
            Some(_) => errors.push(Problem::new(format!("{} must be true or false", name(key))).at(key)),
        }
        document.remove(key);
    }
    let mut current: Value = document.get()?;
    let is_clustered = current.pointer(CLUSTER).is_some_and(Value::is_object);
    for (key, equivalent, convert) in ALIASES {
        let Some(value) = current.pointer(key).cloned() else { continue };
        // BadBatch writes unset keys as `null` or as an empty list.
        if value.is_null() || value == json!([]) {
            document.remove(key);
            continue;
        }
        if equivalent.starts_with(CLUSTER) && !is_clustered {
            ignore(key, "`server.cluster_mode` isn't true");
            document.remove(key);
            continue;
        }
        let converted = convert(&value);
        if let Some(converted) = &converted {
            document.replace(key, &converted.to_string())?;
        }
        if !document.rename(key, equivalent)
            && current.pointer(equivalent) != converted.or(Some(value)).as_ref()
        {
            ignore(key, &format!("{} is set by another key", name(equivalent)));
        }
        current = document.get()?;
    }
    if let Some(Value::Object(rest)) = document.get::<Value>()?.get("cluster") {
        errors.extend(rest.keys().map(|key| {
            Problem::new(format!("there is no key `cluster.{}`", key.escape_debug()))
                .at(format!("/cluster/{key}"))
                .help("the settings of a cluster are in `server.cluster`")
        }));
    }
    if written.get("cluster").is_some_and(|it| it.is_object() || it.is_null()) {
        document.remove("/cluster");
    }
    if errors.is_empty() {
        return Ok(original.place_all(warnings));
    }
    Err(original.locate_all(errors.into_iter().map(Into::into).collect()))
}

/// Turns `server.host` into a whole address. `server.port` alone stands for a port on the loopback address.
fn join_host_and_port(document: &mut Document, written: &Value) -> Result<(), ConfigError> {
    let (host, port) = (&written["server"]["host"], &written["server"]["port"]);
    let has_right_types = (host.is_null() || host.is_string()) && (port.is_null() || port.is_u64());
    if !has_right_types {
        return Ok(());
    }
    document.rename("/server/port", "/server/host");
    let (host, port) = (host.as_str().unwrap_or("127.0.0.1"), port.as_u64().unwrap_or(8080));
    let is_ipv6 = host.parse::<std::net::Ipv6Addr>().is_ok();
    let address = if is_ipv6 { format!("[{host}]:{port}") } else { format!("{host}:{port}") };
    document.replace("/server/host", &json!(address).to_string())
}
