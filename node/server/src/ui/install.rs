//! Extracts the Web UI's files from the `temporal` CLI, which embeds them and exposes them only
//! over HTTP.
//!
//! `everlog ui install` starts a temporary development server and crawls it: the index page, then
//! every file that is referenced. Another process may answer on that port, so nothing is written
//! unless it has the pinned hash.

use std::{
    collections::BTreeSet,
    fs, io,
    net::TcpListener,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use reqwest::{Client, redirect::Policy};
use tokio::process::Command;
use url::Url;

use super::{
    assets::{INDEX, UNKNOWN_TYPE, content_type},
    bundle::{self, CLI_VERSION, Files},
};

/// Files that the crawl would miss: browsers request them implicitly, or scripts build their names.
const KNOWN: [&str; 6] =
    [INDEX, "_app/version.json", "favicon.ico", "site.webmanifest", "logo192.png", "logo512.png"];
const TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Writes the bundle to `dir`, unless it is there and intact, and returns its path. `cli` is the
/// `temporal` program.
pub async fn install(cli: &Path, dir: &Path) -> Result<PathBuf> {
    let path = bundle::path(dir)?;
    if bundle::read(&path).is_ok() {
        return Ok(path);
    }

    let extracted =
        tokio::time::timeout(TIMEOUT, extract(cli)).await.unwrap_or_else(|late| Err(late.into()));
    let bytes = extracted.with_context(|| {
        format!(
            "cannot extract the Web UI from `{}` (--temporal must name the Temporal CLI {CLI_VERSION})",
            cli.display()
        )
    })?;

    fs::create_dir_all(path.parent().unwrap_or(dir))
        .and_then(|()| fs::write(&path, bytes))
        .with_context(|| format!("cannot write {}", path.display()))?;
    Ok(path)
}

/// Returns the verified bundle.
async fn extract(cli: &Path) -> Result<Vec<u8>> {
    if let Some(embedded) = bundle::EMBEDDED {
        return bundle::verify(embedded).map(|()| embedded.to_vec());
    }

    let [port, ui_port] = free_ports()?;
    let mut server = Command::new(cli)
        .args(["server", "start-dev", "--ip", "127.0.0.1", "--port", &port, "--ui-port", &ui_port])
        // The environment may hold secrets, and settings that change the files.
        .env_clear()
        .envs(std::env::vars_os().filter(|(name, _)| name == "PATH" || name == "HOME"))
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;

    crate::tls::prepare();
    let client =
        Client::builder().no_proxy().redirect(Policy::none()).tls_certs_only([]).build()?;
    let root: Url = format!("http://127.0.0.1:{ui_port}/").parse()?;
    while client.get(root.clone()).send().await.is_err() {
        if server.try_wait()?.is_some() {
            let output = server.wait_with_output().await?;
            let errors = String::from_utf8_lossy(&output.stderr);
            let why = errors.lines().last().map_or(output.status.to_string(), str::to_owned);
            bail!("its development server has exited: {why}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    let bytes = bundle::encode(&crawl(&client, &root).await?);
    bundle::verify(&bytes)?;
    Ok(bytes)
}

/// Two ports that are free now. Both are bound at once, so that they differ.
fn free_ports() -> io::Result<[String; 2]> {
    let first = TcpListener::bind("127.0.0.1:0")?;
    let second = TcpListener::bind("127.0.0.1:0")?;
    Ok([first.local_addr()?, second.local_addr()?].map(|address| address.port().to_string()))
}

async fn crawl(client: &Client, root: &Url) -> Result<Files> {
    let mut waiting = Vec::from_iter(KNOWN.iter().flat_map(|name| root.join(name)));
    let mut files = Files::new();
    let mut seen = BTreeSet::new();
    let mut total = 0;

    while let Some(url) = waiting.pop() {
        if url.origin() != root.origin() || !seen.insert(url.clone()) {
            continue;
        }

        let name = url.path().trim_start_matches('/');
        let mut response =
            client.get(if name == INDEX { root.clone() } else { url.clone() }).send().await?;
        // The server returns the index page for missing files.
        let is_page = response
            .headers()
            .get("content-type")
            .is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
        if !response.status().is_success() || is_page != (name == INDEX) {
            continue;
        }

        let mut content = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            total += chunk.len();
            ensure!(total <= bundle::BYTES_MAX, "the files are too large");
            content.extend_from_slice(&chunk);
        }

        for named in names(str::from_utf8(&content).unwrap_or_default()) {
            waiting.extend([url.join(named), root.join(named)].into_iter().flatten());
        }
        files.insert(name.to_owned(), content.into());
    }
    Ok(files)
}

/// Returns everything in a script, stylesheet or page that looks like a file path.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let is_path =
        |name: &&str| name.bytes().all(|it| it.is_ascii_alphanumeric() || b"_@./-".contains(&it));
    let pieces = text.split(['"', '\'', '`', '(', ')', '?', '#']).filter(is_path);
    pieces.filter(|name| {
        name.contains('.') && !name.ends_with(".map") && content_type(name) != UNKNOWN_TYPE
    })
}
