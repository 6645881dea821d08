//! Serves the console's files, which are part of the program. They have no secrets, so they need no
//! key: the page itself calls the management API with one (hazard H-V12).

use axum::Router;
use axum::http::header;
use axum::response::Redirect;
use wire::routing::get;

/// Only these files run, they reach only this origin, and no text can become markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; \
                      frame-ancestors 'none'; require-trusted-types-for 'script'";

macro_rules! files {
    ($($name:literal),*) => { [$(($name, include_str!(concat!("../console/", $name)))),*] };
}

const FILES: [(&str, &str); 19] = files![
    "index.html",
    "icon.svg",
    "console.css",
    "api.js",
    "branch.js",
    "cluster.js",
    "commits.js",
    "dialogs.js",
    "elements.js",
    "layers.js",
    "main.js",
    "sql.js",
    "activity.js",
    "keys.js",
    "manage.js",
    "snapshots.js",
    "tables.js",
    "tree.js",
    "words.js"
];

/// The routes below `/console/`.
pub fn routes<S: Clone + Send + Sync + 'static>() -> Router<S> {
    let redirect = get(async || Redirect::temporary("/console/"));
    let mut router = Router::new().route("/", redirect.clone()).route("/console", redirect);
    for (name, content) in FILES {
        let kind = match name.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("svg") => "image/svg+xml",
            _ => "text/javascript; charset=utf-8",
        };
        let headers = [
            (header::CONTENT_TYPE, kind),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
            (header::CACHE_CONTROL, "no-cache"),
        ];
        let path = format!("/console/{}", name.trim_end_matches("index.html"));
        router = router.route(&path, get(async move || (headers, content)));
    }
    router
}
