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

impl File {
    const fn script(path: &'static str, text: &'static str) -> Self {
        Self { path, media: "text/javascript; charset=utf-8", text }
    }
}

/// The dashboard's files.
const FILES: [File; 22] = [
    File { path: "/", media: "text/html; charset=utf-8", text: include_str!("../../page/index.html") },
    File {
        path: "/page/style.css",
        media: "text/css; charset=utf-8",
        text: include_str!("../../page/style.css"),
    },
    File::script("/page/alerts.js", include_str!("../../page/alerts.js")),
    File::script("/page/api.js", include_str!("../../page/api.js")),
    File::script("/page/chart.js", include_str!("../../page/chart.js")),
    File::script("/page/charts.js", include_str!("../../page/charts.js")),
    File::script("/page/cluster.js", include_str!("../../page/cluster.js")),
    File::script("/page/definition.js", include_str!("../../page/definition.js")),
    File::script("/page/dialog.js", include_str!("../../page/dialog.js")),
    File::script("/page/dom.js", include_str!("../../page/dom.js")),
    File::script("/page/editor.js", include_str!("../../page/editor.js")),
    File::script("/page/events.js", include_str!("../../page/events.js")),
    File::script("/page/examples.js", include_str!("../../page/examples.js")),
    File::script("/page/figures.js", include_str!("../../page/figures.js")),
    File::script("/page/graph.js", include_str!("../../page/graph.js")),
    File::script("/page/groups.js", include_str!("../../page/groups.js")),
    File::script("/page/letters.js", include_str!("../../page/letters.js")),
    File::script("/page/main.js", include_str!("../../page/main.js")),
    File::script("/page/overview.js", include_str!("../../page/overview.js")),
    File::script("/page/pipeline.js", include_str!("../../page/pipeline.js")),
    File::script("/page/publish.js", include_str!("../../page/publish.js")),
    File::script("/page/service.js", include_str!("../../page/service.js")),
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
    for File { path, media, text } in FILES {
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
