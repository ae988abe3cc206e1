//! The dashboard: a page that calls the API like any other client.

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::routing::get;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The dashboard's files, each as path, content type and content.
const FILES: [(&str, &str, &str); 22] = [
    ("/", "text/html; charset=utf-8", include_str!("../../page/index.html")),
    ("/page/style.css", "text/css; charset=utf-8", include_str!("../../page/style.css")),
    ("/page/alerts.js", SCRIPT, include_str!("../../page/alerts.js")),
    ("/page/api.js", SCRIPT, include_str!("../../page/api.js")),
    ("/page/chart.js", SCRIPT, include_str!("../../page/chart.js")),
    ("/page/charts.js", SCRIPT, include_str!("../../page/charts.js")),
    ("/page/cluster.js", SCRIPT, include_str!("../../page/cluster.js")),
    ("/page/definition.js", SCRIPT, include_str!("../../page/definition.js")),
    ("/page/dialog.js", SCRIPT, include_str!("../../page/dialog.js")),
    ("/page/dom.js", SCRIPT, include_str!("../../page/dom.js")),
    ("/page/editor.js", SCRIPT, include_str!("../../page/editor.js")),
    ("/page/events.js", SCRIPT, include_str!("../../page/events.js")),
    ("/page/examples.js", SCRIPT, include_str!("../../page/examples.js")),
    ("/page/figures.js", SCRIPT, include_str!("../../page/figures.js")),
    ("/page/graph.js", SCRIPT, include_str!("../../page/graph.js")),
    ("/page/groups.js", SCRIPT, include_str!("../../page/groups.js")),
    ("/page/letters.js", SCRIPT, include_str!("../../page/letters.js")),
    ("/page/main.js", SCRIPT, include_str!("../../page/main.js")),
    ("/page/overview.js", SCRIPT, include_str!("../../page/overview.js")),
    ("/page/pipeline.js", SCRIPT, include_str!("../../page/pipeline.js")),
    ("/page/publish.js", SCRIPT, include_str!("../../page/publish.js")),
    ("/page/service.js", SCRIPT, include_str!("../../page/service.js")),
];

/// The content security policy. The page may run only its own script, connect only to this server, and never
/// interpret strings as HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// Whether a path is one of the page's files. They contain no data, so they need no token.
pub(super) fn has(path: &str) -> bool {
    FILES.iter().any(|(address, ..)| *address == path)
}

/// Returns the routes of the page.
pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    FILES.into_iter().fold(Router::new(), |router, (address, kind, text)| {
        let headers: [(HeaderName, &str); 5] = [
            (CONTENT_TYPE, kind),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (REFERRER_POLICY, "no-referrer"),
            // Browsers revalidate, so that they pick up an upgrade of the server.
            (CACHE_CONTROL, "no-cache"),
        ];
        router.route(address, get(async move || (headers, text)))
    })
}
