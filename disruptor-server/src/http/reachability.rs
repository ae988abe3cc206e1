//! Checks that this server can forward requests to the leaders of its pipelines.
//!
//! Replication uses other addresses than HTTP does. So a standby can follow its leader, and still fail every
//! write that it gets.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use axum::http::Uri;
use disruptor_api::{Alert, AlertKind, AlertLevel, build};
use futures_util::future::join_all;

use super::forward::{is_downgrade, reachable_url, root_cause};
use crate::app::App;
use crate::cluster::Cluster;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Calls each other leader at its URL, and returns an alert for each one that doesn't respond there.
pub(super) async fn unreachable_leaders(app: &App) -> Vec<Alert> {
    let Some(cluster) = &app.cluster else { return Vec::new() };
    // With redirects, the URLs may be meant only for clients.
    if cluster.settings.redirect == Some(true) {
        return Vec::new();
    }
    let mut urls = BTreeMap::new();
    for status in cluster.all_statuses().into_values() {
        if let Some(leader) = status.leader
            && leader != cluster.node()
            && let Some(url) = status.url
        {
            urls.entry(leader).or_insert_with_key(|leader| reachable_url(cluster, leader, &url));
        }
    }
    let checks = urls.into_iter().map(|(leader, url)| async move {
        let reason = call(app, cluster, &url).await.err()?;
        Some(alert(&leader, &url, &reason))
    });
    join_all(checks).await.into_iter().flatten().collect()
}

/// Sends a request in the way that a forwarded one takes. A response with any status is a success.
async fn call(app: &App, cluster: &Cluster, url: &str) -> Result<(), String> {
    if url == cluster.url.trim_end_matches('/') {
        return Err("this server has the same URL".to_owned());
    }
    let address = format!("{url}/health/live").parse::<Uri>().map_err(|error| error.to_string())?;
    if is_downgrade(app, &address) && !app.settings().tokens.is_empty() {
        return Err("it doesn't use HTTPS, so it can't be sent a client's token".to_owned());
    }
    let pool = app.connections.pool(cluster.settings.ca_file.as_deref())?;
    match tokio::time::timeout(RESPONSE_TIMEOUT, pool.get(address)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(error)) => Err(root_cause(&error)),
        Err(_) => Err(format!("no response within {} s", RESPONSE_TIMEOUT.as_secs())),
    }
}

fn alert(leader: &str, url: &str, reason: &str) -> Alert {
    build!(Alert {
        level: AlertLevel::Warning,
        kind: AlertKind::Cluster,
        text: format!("This server can't forward requests to the leader `{leader}` at {url}: {reason}"),
        help: format!(
            "Check the network, and `server.cluster.url` on `{leader}`. With HTTPS, also check \
             `server.cluster.ca_file` on this server."
        ),
        since: humantime::format_rfc3339_seconds(SystemTime::now()).to_string(),
    })
}
