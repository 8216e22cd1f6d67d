//! Serves the UI's static files from one directory, and never a file outside it.

use std::path::{Path, PathBuf};

use axum::body::Body;
use http::{HeaderValue, Response, StatusCode, header};

use crate::http::unescape;

/// Served for every path that is not a file, because the UI does its own routing.
pub(super) const INDEX: &str = "index.html";
/// Files under this prefix have content-hashed names and never change.
const IMMUTABLE: &str = "_app/immutable/";
/// Under this prefix, a missing file is a 404 instead of a UI route.
const FILES_ONLY: &str = "_app/";
pub(super) const UNKNOWN_TYPE: &str = "application/octet-stream";
const FOREVER: &str = "public, max-age=31536000, immutable";

/// A directory of static files.
#[derive(Clone)]
pub(super) struct Assets {
    dir: PathBuf,
}

impl Assets {
    pub(super) fn new(dir: &Path) -> Assets {
        Assets { dir: dir.to_owned() }
    }

    pub(super) async fn respond(&self, path: &str) -> Response<Body> {
        let name = unescape(path.trim_start_matches('/')).filter(|name| is_plain(name));
        let bytes = match &name {
            Some(name) => self.read(name).await,
            None => None,
        };
        if let (Some(name), Some(bytes)) = (&name, bytes) {
            return file(name, bytes);
        }
        if name.is_none_or(|name| name.starts_with(FILES_ONLY)) {
            return text(StatusCode::NOT_FOUND, "404 page not found\n");
        }
        match self.read(INDEX).await {
            Some(bytes) => file(INDEX, bytes),
            None => text(
                StatusCode::NOT_FOUND,
                "The Web UI's files are not available yet. The node gets them from the `temporal` CLI or from `ui.assets`; \
                 see its log for details. The cluster status page is at /everlog.\n",
            ),
        }
    }

    /// Reads a file, following symbolic links only if they stay within the directory.
    async fn read(&self, name: &str) -> Option<Vec<u8>> {
        let dir = tokio::fs::canonicalize(&self.dir).await.ok()?;
        let path = tokio::fs::canonicalize(dir.join(name)).await.ok()?;
        let is_inside = path.starts_with(&dir) && tokio::fs::metadata(&path).await.ok()?.is_file();
        if is_inside { tokio::fs::read(path).await.ok() } else { None }
    }
}

/// Returns whether `name` is a relative path without hidden, parent or special components.
fn is_plain(name: &str) -> bool {
    let is_plain =
        |part: &str| !part.is_empty() && !part.starts_with('.') && !part.contains(['\\', ':', '\0']);
    name.is_empty() || name.trim_end_matches('/').split('/').all(is_plain)
}

fn file(name: &str, bytes: Vec<u8>) -> Response<Body> {
    let mut response = Response::new(Body::from(bytes));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type(name)));
    let cached = if name.starts_with(IMMUTABLE) { FOREVER } else { "no-cache" };
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static(cached));
    response
}

fn text(status: StatusCode, text: &'static str) -> Response<Body> {
    let mut response = Response::new(Body::from(text));
    *response.status_mut() = status;
    let plain = HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(header::CONTENT_TYPE, plain);
    response
}

/// Returns the content type for a file extension. Unknown files are served as bytes, which browsers do not render.
pub(super) fn content_type(name: &str) -> &'static str {
    match name.rsplit('.').next().unwrap_or_default() {
        "html" => "text/html; charset=utf-8",
        "js" | "mjs" => "text/javascript; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "json" | "map" => "application/json",
        "webmanifest" => "application/manifest+json",
        "svg" => "image/svg+xml",
        "png" => "image/png",
        "gif" => "image/gif",
        "ico" => "image/x-icon",
        "woff" => "font/woff",
        "woff2" => "font/woff2",
        "ttf" => "font/ttf",
        "txt" => "text/plain; charset=utf-8",
        "webp" => "image/webp",
        _ => UNKNOWN_TYPE,
    }
}
