//! Serves the node's web page. Its files are static and load all data from the API, so no user's text enters markup.

use hyper::header::{
    ACCEPT, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, LOCATION, VARY,
    X_CONTENT_TYPE_OPTIONS,
};
use hyper::{Method, Request, Response, StatusCode};

use crate::caches::RESERVED;
use crate::http::body::Body;
use crate::http::request::parse_name;
use crate::http::state::HttpServer;

/// Serves the page or one of its files. Returns `None` for other requests, including the `RESERVED` monitoring routes.
pub(super) fn try_serve<B>(server: &HttpServer, request: &Request<B>) -> Option<Response<Body>> {
    if !matches!(*request.method(), Method::GET | Method::HEAD) {
        return None;
    }
    let path = request.uri().path().strip_prefix('/')?;
    if let Some(name) = path.strip_prefix("_node/page/") {
        let (_, text) = FILES.iter().find(|(known, _)| *known == name)?;
        let kind = match name.rsplit('.').next()? {
            "css" => "text/css",
            "svg" => "image/svg+xml",
            _ => "text/javascript",
        };
        return file(StatusCode::OK, kind, text);
    }
    let accepted = request.headers().get(ACCEPT)?.to_str().ok()?;
    if !accepted.contains("text/html") || RESERVED.contains(&path) {
        return None;
    }
    if let Some(cache) = path.strip_suffix('/') {
        // The page finds its files by relative URLs, which also work below a proxy's prefix.
        let redirect = Response::builder()
            .status(StatusCode::FOUND)
            .header(LOCATION, format!("../{}", parse_name(cache).ok()?));
        return redirect.body(Body::empty()).ok();
    }
    // A private cache looks like one that does not exist.
    let status =
        if path.is_empty() || server.is_open(parse_name(path).ok()?.as_str(), request.headers()) {
            StatusCode::OK
        } else {
            StatusCode::NOT_FOUND
        };
    file(status, "text/html", include_str!("page/index.html"))
}

fn file(status: StatusCode, kind: &str, text: &'static str) -> Option<Response<Body>> {
    Response::builder()
        .status(status)
        .header(CONTENT_TYPE, format!("{kind}; charset=utf-8"))
        .header(CONTENT_SECURITY_POLICY, POLICY)
        .header(X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(CACHE_CONTROL, "no-cache")
        .header(VARY, "Accept")
        .body(Body::full(text))
        .ok()
}

/// With this policy, the browser refuses other hosts, inline scripts, and any text that is assigned as markup.
const POLICY: &str = "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; \
    require-trusted-types-for 'script'";

const FILES: [(&str, &str); 16] = [
    ("api.js", include_str!("page/api.js")),
    ("app.js", include_str!("page/app.js")),
    ("dom.js", include_str!("page/dom.js")),
    ("headline.js", include_str!("page/headline.js")),
    ("icon.svg", include_str!("page/icon.svg")),
    ("machines.js", include_str!("page/machines.js")),
    ("mesh.js", include_str!("page/mesh.js")),
    ("overview.js", include_str!("page/overview.js")),
    ("paths.js", include_str!("page/paths.js")),
    ("pins.js", include_str!("page/pins.js")),
    ("plot.js", include_str!("page/plot.js")),
    ("setup.js", include_str!("page/setup.js")),
    ("style.css", include_str!("page/style.css")),
    ("tokens.js", include_str!("page/tokens.js")),
    ("wires.js", include_str!("page/wires.js")),
    ("words.js", include_str!("page/words.js")),
];
