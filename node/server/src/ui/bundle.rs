//! The files of the Web UI as one file, whose hash is pinned here. So neither their source nor
//! their directory has to be trusted.
//!
//! For each file, in the order of the names, a bundle has the line `LENGTH NAME` and then the
//! content.

use std::{
    collections::BTreeMap,
    fs::File,
    io::Read as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use ring::digest::{SHA256, digest};

/// The release of the UI. The UI displays it, and its calls carry it as `client-version`.
pub(super) const UI_VERSION: &str = "2.54.1";
/// A release of the `temporal` CLI that embeds it.
pub(super) const CLI_VERSION: &str = "1.9.1";
/// For another release, take the hash from the error of `everlog ui install`.
const PINNED_SHA256: &str = "ec40487f68b13ad8078c1c78201ee7c97913654ed194cf1e6fc076769ff630ef";
/// The most that is read from a source before it is verified.
pub(super) const BYTES_MAX: usize = 32 << 20;

/// The bundle that is part of this binary; see `build.rs`.
#[cfg(web_ui)]
pub(super) static EMBEDDED: Option<&[u8]> = Some(include_bytes!(env!("EVERLOG_WEB_UI")));
#[cfg(not(web_ui))]
pub(super) static EMBEDDED: Option<&[u8]> = None;

/// Contents by relative path.
pub(super) type Files = BTreeMap<String, Bytes>;

/// Returns the path of the bundle in `dir`, or in the user's data directory if `dir` is empty.
pub(super) fn path(dir: &Path) -> Result<PathBuf> {
    let name = format!("web-ui-{UI_VERSION}.bundle");
    if !dir.as_os_str().is_empty() {
        return Ok(dir.join(name));
    }
    let data =
        std::env::var_os("XDG_DATA_HOME").map(PathBuf::from).filter(|data| data.is_absolute());
    let data = data.or_else(|| Some(std::env::home_dir()?.join(".local/share")));
    Ok(data.context("the user has no home directory")?.join("everlog").join(name))
}

/// Returns the embedded files, or else those that are installed in `dir`.
pub(super) fn load(dir: &Path) -> Result<Files> {
    match EMBEDDED {
        Some(bundle) => {
            unpack(Bytes::from_static(bundle)).context("cannot use the embedded bundle")
        }
        None => read(&path(dir)?),
    }
}

/// Whether a node with this `ui.assets` has a Web UI to serve. Does not verify it.
pub fn is_available(dir: &Path) -> bool {
    EMBEDDED.is_some() || path(dir).is_ok_and(|path| path.exists())
}

pub(super) fn read(path: &Path) -> Result<Files> {
    let mut bundle = Vec::new();
    File::open(path)
        .and_then(|file| file.take(BYTES_MAX as u64).read_to_end(&mut bundle))
        .with_context(|| format!("cannot read {}", path.display()))?;
    unpack(bundle.into()).with_context(|| format!("cannot use {}", path.display()))
}

fn unpack(bundle: Bytes) -> Result<Files> {
    verify(&bundle)?;
    decode(bundle).context("the pinned bundle is malformed")
}

pub(super) fn verify(bundle: &[u8]) -> Result<()> {
    let hash = hex::encode(digest(&SHA256, bundle));
    ensure!(
        hash == PINNED_SHA256,
        "the files are not those of Web UI {UI_VERSION}: their SHA-256 is {hash}"
    );
    Ok(())
}

pub(super) fn encode(files: &Files) -> Vec<u8> {
    let mut bundle = Vec::new();
    for (name, content) in files {
        bundle.extend_from_slice(format!("{} {name}\n", content.len()).as_bytes());
        bundle.extend_from_slice(content);
    }
    bundle
}

fn decode(mut bundle: Bytes) -> Option<Files> {
    let mut files = Files::new();
    while let Some(end) = bundle.iter().position(|byte| *byte == b'\n') {
        let line = bundle.split_to(end + 1);
        let (length, name) = str::from_utf8(&line[..end]).ok()?.split_once(' ')?;
        let length = length.parse::<usize>().ok().filter(|length| *length <= bundle.len())?;
        files.insert(name.to_owned(), bundle.split_to(length));
    }
    Some(files)
}
