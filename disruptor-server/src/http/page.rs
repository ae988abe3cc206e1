//! The dashboard: a page that calls the API like any other client.

use axum::Router;
use axum::http::header::{
    CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName, REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use axum::routing::get;

struct File {
    path: &'static str,
    media: &'static str,
    text: &'static str,
}

/// Lists the dashboard's files: the page, its style, and these scripts.
macro_rules! files {
    ($($script:literal),*) => {
        &[
            File { path: "/", media: "text/html; charset=utf-8", text: include_str!("../../page/index.html") },
            File {
                path: "/page/style.css",
                media: "text/css; charset=utf-8",
                text: include_str!("../../page/style.css"),
            },
            $(File {
                path: concat!("/page/", $script),
                media: "text/javascript; charset=utf-8",
                text: include_str!(concat!("../../page/", $script)),
            }),*
        ]
    };
}

const FILES: &[File] = files![
    "alerts.js",
    "api.js",
    "chart.js",
    "charts.js",
    "cluster.js",
    "definition.js",
    "dialog.js",
    "dom.js",
    "editor.js",
    "events.js",
    "examples.js",
    "figures.js",
    "graph.js",
    "groups.js",
    "letters.js",
    "main.js",
    "overview.js",
    "pipeline.js",
    "publish.js",
    "service.js"
];

/// The content security policy. The page may run only its own script, connect only to this server, and never
/// interpret strings as HTML.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
    img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'; trusted-types 'none'";

/// Whether a path is one of the page's files. They contain no data, so they need no token.
pub(super) fn is_static_file(path: &str) -> bool {
    FILES.iter().any(|file| file.path == path)
}

/// Returns the routes of the page.
pub(super) fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let mut router = Router::new();
    for &File { path, media, text } in FILES {
        let headers: [(HeaderName, &str); 5] = [
            (CONTENT_TYPE, media),
            (CONTENT_SECURITY_POLICY, POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (REFERRER_POLICY, "no-referrer"),
            // Browsers revalidate, so that they pick up an upgrade of the server.
            (CACHE_CONTROL, "no-cache"),
        ];
        router = router.route(path, get(async move || (headers, text)));
    }
    router
}
