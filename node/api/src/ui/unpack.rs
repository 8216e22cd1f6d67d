//! Extracts the Web UI's files from the `temporal` CLI, which embeds them and exposes them only over HTTP.
//!
//! It starts a temporary development server and crawls it: the index page, then every file that is referenced.

use std::{collections::BTreeSet, path::Path, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use reqwest::Client;
use tokio::process::Command;
use url::Url;

use super::assets::{INDEX, UNKNOWN_TYPE, content_type};

/// Files that the crawl would miss: browsers request them implicitly, or scripts build their names.
const KNOWN: [&str; 6] =
    [INDEX, "_app/version.json", "favicon.ico", "site.webmanifest", "logo192.png", "logo512.png"];
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fills `dir` unless it exists. A failure is logged.
pub async fn unpack(dir: std::path::PathBuf) {
    if !dir.exists() {
        match tokio::time::timeout(TIMEOUT, fill(&dir)).await.unwrap_or_else(|late| Err(late.into())) {
            Ok(()) => tracing::info!(dir = %dir.display(), "the Web UI is unpacked"),
            Err(error) => {
                tracing::warn!(
                    "cannot unpack the Web UI; serving only the cluster status page at /everlog: {error:#}"
                )
            }
        }
    }
}

async fn fill(dir: &Path) -> Result<()> {
    let free = || std::net::TcpListener::bind("127.0.0.1:0")?.local_addr().map(|it| it.port().to_string());
    let (port, ui_port) = (free()?, free()?);
    let found = Command::new("temporal").arg("--version").output().await;
    found.context("install the `temporal` program and start the node again, or set `ui.assets`")?;
    // The server is killed when its stdin closes, however this process exits.
    let script = format!(
        "temporal server start-dev --ip 127.0.0.1 --port {port} --ui-port {ui_port} & read _; kill -9 $!"
    );
    let _server = Command::new("sh")
        .args(["-c", &script])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()?;
    everlog_common::tls::prepare();
    let client = Client::builder().no_proxy().tls_certs_only([]).build()?;
    let root: Url = format!("http://127.0.0.1:{ui_port}/").parse()?;
    while client.get(root.clone()).send().await.is_err() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let fresh = dir.with_extension("partial");
    let (mut waiting, mut seen) =
        (Vec::from_iter(KNOWN.iter().flat_map(|name| root.join(name))), BTreeSet::new());
    while let Some(url) = waiting.pop() {
        if url.origin() != root.origin() || !seen.insert(url.clone()) {
            continue;
        }
        let (name, response) = (url.path().trim_start_matches('/'), client.get(url.clone()).send().await?);
        // The server returns the index page for missing files.
        let is_page =
            response.headers().get("content-type").is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
        if response.status().is_success() && is_page == (name == INDEX) {
            let (bytes, path) = (response.bytes().await?, fresh.join(name));
            tokio::fs::create_dir_all(path.parent().unwrap_or(&path)).await?;
            tokio::fs::write(path, &bytes).await?;
            for named in names(str::from_utf8(&bytes).unwrap_or_default()) {
                waiting.extend([url.join(named), root.join(named)].into_iter().flatten());
            }
        }
    }
    ensure!(fresh.join(INDEX).exists(), "the `temporal` program has no Web UI");
    Ok(tokio::fs::rename(fresh, dir).await?)
}

/// Returns everything in a script, stylesheet or page that looks like a file path.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let is_path = |name: &&str| name.bytes().all(|it| it.is_ascii_alphanumeric() || b"_@./-".contains(&it));
    let pieces = text.split(['"', '\'', '`', '(', ')', '?', '#']).filter(is_path);
    pieces.filter(|name| name.contains('.') && !name.ends_with(".map") && content_type(name) != UNKNOWN_TYPE)
}
