//! The web pages at `/` and `/mesh`: static files embedded in the binary. They only read this node's JSON endpoints,
//! and load no external resources.

use axum::Router;
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::routing::get;

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";

/// The URL path, content type and content of each file.
const STATIC_FILES: [(&str, &str, &str); 20] = [
    ("/", HTML, include_str!("page/page.html")),
    ("/mesh", HTML, include_str!("page/mesh.html")),
    ("/page/mesh.css", CSS, include_str!("page/mesh.css")),
    ("/page/mesh.js", JAVASCRIPT, include_str!("page/mesh.js")),
    ("/page/captions.js", JAVASCRIPT, include_str!("page/captions.js")),
    ("/page/cards.js", JAVASCRIPT, include_str!("page/cards.js")),
    ("/page/drawing.js", JAVASCRIPT, include_str!("page/drawing.js")),
    ("/page/folding.js", JAVASCRIPT, include_str!("page/folding.js")),
    ("/page/graph.js", JAVASCRIPT, include_str!("page/graph.js")),
    ("/page/layout.js", JAVASCRIPT, include_str!("page/layout.js")),
    ("/page/asking.js", JAVASCRIPT, include_str!("page/asking.js")),
    ("/page/page.css", CSS, include_str!("page/page.css")),
    ("/page/page.js", JAVASCRIPT, include_str!("page/page.js")),
    ("/page/elements.js", JAVASCRIPT, include_str!("page/elements.js")),
    ("/page/history.js", JAVASCRIPT, include_str!("page/history.js")),
    ("/page/lists.js", JAVASCRIPT, include_str!("page/lists.js")),
    ("/page/picture.js", JAVASCRIPT, include_str!("page/picture.js")),
    ("/page/sites.js", JAVASCRIPT, include_str!("page/sites.js")),
    ("/page/names.js", JAVASCRIPT, include_str!("page/names.js")),
    ("/page/words.js", JAVASCRIPT, include_str!("page/words.js")),
];

/// Metric names are untrusted. This content security policy allows only our own files, and blocks HTML injection.
const SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";

/// The routes of all files.
pub(super) fn static_file_routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let mut router = Router::new();
    for (path, content_type, content) in STATIC_FILES {
        let headers = [
            (CONTENT_TYPE, content_type),
            (CONTENT_SECURITY_POLICY, SECURITY_POLICY),
            (X_CONTENT_TYPE_OPTIONS, "nosniff"),
            // The files may change with an upgrade.
            (CACHE_CONTROL, "no-cache"),
        ];
        router = router.route(path, get(async move || (headers, content)));
    }
    router
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_is_small() {
        let bytes: usize = STATIC_FILES.iter().map(|(.., text)| text.len()).sum();
        assert!(bytes < 110 * 1024, "{bytes}");
    }
}
