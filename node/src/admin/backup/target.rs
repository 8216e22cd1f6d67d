//! Where backups are kept: a directory on this machine, or one in an object store.
//!
//! A backup gets its name only when it is whole and has been read back. All functions block, and need a runtime whose
//! threads are others.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::{Buf as _, Bytes};
use object_store::{ObjectStore, ObjectStoreExt as _, buffered::BufWriter, path::Path as Key};
use tokio::{io::AsyncWriteExt as _, runtime::Handle};

use super::{
    file::{self, Header, PREFIX, Reader, SUFFIX, Summary},
    sealed,
};
use everlog_common::encryption::Encryption;

const PARTIAL: &str = ".partial";
/// A partial file that has not grown for so long was left by a process that died.
const ABANDONED_AFTER: Duration = Duration::from_secs(6 * 3_600);
/// The variables of the environment that configure object stores begin so.
const VARIABLES: [&str; 3] = ["AWS_", "GOOGLE_", "AZURE_"];
/// An object is written in parts of at least this size, and read in pieces of it behind the first.
const PIECE_BYTES: u64 = 8 << 20;
const FIRST_PIECE_BYTES: u64 = 32 << 10;
/// S3 takes 10,000.
const PARTS_MAX: u64 = 9_000;

pub struct Target {
    medium: Medium,
    pub(super) encryption: Encryption,
    /// By name. A backup never changes.
    headers: BTreeMap<String, Header>,
}

enum Medium {
    DataDir(PathBuf),
    Bucket(Arc<dyn ObjectStore>, Key),
}

impl Target {
    /// `location` is a path, or a URL such as `s3://bucket/dir`.
    pub fn new(location: &str, encryption: &Encryption) -> Result<Target> {
        let medium = if location.contains("://") {
            everlog_common::tls::prepare();
            let variables =
                std::env::vars().filter(|(name, _)| VARIABLES.iter().any(|it| name.starts_with(it)));
            let url: reqwest::Url = location.parse().with_context(|| format!("{location} is no URL"))?;
            ensure!(
                ["s3", "gs", "az"].contains(&url.scheme()),
                "{location} is no URL with s3://, gs:// or az://"
            );
            let (store, dir) = object_store::parse_url_opts(&url, variables)?;
            Medium::Bucket(store.into(), dir)
        } else {
            Medium::DataDir(location.into())
        };
        Ok(Target { medium, encryption: encryption.clone(), headers: BTreeMap::new() })
    }

    /// The same for a location that may be that of one backup, whose name is then returned.
    pub fn of_source(location: &str, encryption: &Encryption) -> Result<(Target, Option<String>)> {
        if !location.ends_with(SUFFIX) && !Path::new(location).is_file() {
            return Ok((Target::new(location, encryption)?, None));
        }
        let (dir, name) = location.rsplit_once('/').unwrap_or((".", location));
        Ok((Target::new(&format!("{dir}/"), encryption)?, Some(name.to_owned())))
    }

    /// Keeps a backup, which `write` provides. Only the owner may read its file.
    pub fn save(&self, write: impl FnOnce(&mut File) -> Result<()>) -> Result<Summary> {
        let fill = |file: &mut File| {
            write(file)?;
            io::Seek::rewind(file)?;
            let is_as_wanted = sealed::is_under(&mut *file, &self.encryption.keys()?)?;
            ensure!(
                is_as_wanted,
                "the node has other master keys than --key-file or --key-command give, or none"
            );
            io::Seek::rewind(file)?;
            file::verify(sealed::reader(file, &self.encryption).context("the backup cannot be checked")?)
        };
        match &self.medium {
            Medium::DataDir(dir) => {
                fs::create_dir_all(dir)
                    .with_context(|| format!("the directory {} cannot be made", dir.display()))?;
                for (name, about) in files(dir, PARTIAL)? {
                    if about.modified()?.elapsed().is_ok_and(|age| age > ABANDONED_AFTER) {
                        self.remove(&name)?;
                    }
                }
                let mut partial = tempfile::Builder::new().prefix(PREFIX).suffix(PARTIAL).tempfile_in(dir)?;
                let summary = fill(partial.as_file_mut())?;
                partial.as_file().sync_all()?;
                partial.persist(dir.join(summary.header.name()))?;
                File::open(dir)?.sync_all()?;
                Ok(summary)
            }
            Medium::Bucket(store, dir) => {
                let mut spool = tempfile::tempfile()?;
                let summary = fill(&mut spool)?;
                Handle::current().block_on(upload(store, dir.clone().join(summary.header.name()), spool))?;
                Ok(summary)
            }
        }
    }

    /// The names of all backups, with their bytes.
    pub fn names(&self) -> Result<BTreeMap<String, u64>> {
        Ok(match &self.medium {
            Medium::DataDir(dir) if !dir.try_exists()? => BTreeMap::new(),
            Medium::DataDir(dir) => files(dir, SUFFIX)?.map(|(name, about)| (name, about.len())).collect(),
            Medium::Bucket(store, dir) => {
                let objects = Handle::current().block_on(store.list_with_delimiter(Some(dir)))?.objects;
                let named =
                    objects.iter().filter_map(|it| Some((it.location.filename()?.to_owned(), it.size)));
                named.filter(|(name, _)| name.starts_with(PREFIX) && name.ends_with(SUFFIX)).collect()
            }
        })
    }

    pub fn open(&self, name: &str) -> Result<Box<dyn Read>> {
        let opened = self.stored(name).and_then(|file| sealed::reader(file, &self.encryption));
        opened.with_context(|| format!("{name} cannot be read"))
    }

    fn stored(&self, name: &str) -> Result<Box<dyn Read>> {
        match &self.medium {
            Medium::DataDir(dir) => Ok(Box::new(File::open(dir.join(name))?)),
            Medium::Bucket(store, dir) => {
                let (store, key) = (store.clone(), dir.clone().join(name));
                let size = Handle::current().block_on(store.head(&key))?.size;
                Ok(Box::new(Download { store, key, size, at: 0, piece: Bytes::new() }))
            }
        }
    }

    /// Whether an incremental backup may follow this one. A chain is whole, and has one master key.
    pub fn can_build_on(&mut self, base: &Header) -> bool {
        let checked = self.check_base(base);
        checked
            .inspect_err(|why| tracing::warn!(base = base.name(), "this backup is a full one: {why:#}"))
            .is_ok()
    }

    fn check_base(&mut self, base: &Header) -> Result<()> {
        let mut keys = self.encryption.keys()?;
        keys.truncate(1);
        for name in self.chain(&base.name())? {
            ensure!(sealed::is_under(self.stored(&name)?, &keys)?, "{name} has another master key");
        }
        Ok(())
    }

    pub fn header(&mut self, name: &str) -> Result<Header> {
        if !self.headers.contains_key(name) {
            self.headers.insert(name.to_owned(), Reader::new(self.open(name)?)?.0);
        }
        Ok(self.headers[name].clone())
    }

    /// The readable backups of one cluster, the oldest first, without those that were renamed.
    pub fn of_cluster(&mut self, cluster_id: &str) -> Result<Vec<Header>> {
        let names = self.names()?;
        self.headers.retain(|name, _| names.contains_key(name));
        let readable =
            names.keys().filter_map(|name| self.header(name).ok().filter(|header| header.name() == *name));
        let mut ours: Vec<Header> = readable.filter(|header| header.cluster_id == cluster_id).collect();
        ours.sort_by_key(|header| header.time);
        Ok(ours)
    }

    /// The names of all that a restore of this backup needs: a full one first, and this one last.
    pub fn chain(&mut self, name: &str) -> Result<Vec<String>> {
        let (mut chain, mut header) = (vec![name.to_owned()], self.header(name)?);
        while let Some(name) = header.base {
            let base = self.header(&name).with_context(|| format!("{} builds on {name}", chain[0]))?;
            let fits = base.name() == name && base.cluster_id == header.cluster_id && base.time < header.time;
            ensure!(fits, "{name} is not the backup that {} builds on", chain[0]);
            chain.insert(0, name);
            header = base;
        }
        Ok(chain)
    }

    /// Reads a backup to its end, and all that it builds on.
    pub fn verify(&mut self, name: &str) -> Result<Vec<Summary>> {
        self.chain(name)?.into_iter().map(|name| file::verify(self.open(&name)?).context(name)).collect()
    }

    pub(super) fn remove(&self, name: &str) -> Result<()> {
        match &self.medium {
            Medium::DataDir(dir) => Ok(fs::remove_file(dir.join(name))?),
            Medium::Bucket(store, dir) => {
                Ok(Handle::current().block_on(store.delete(&dir.clone().join(name)))?)
            }
        }
    }
}

fn files(dir: &Path, ending: &str) -> Result<impl Iterator<Item = (String, fs::Metadata)>> {
    let entries =
        fs::read_dir(dir).with_context(|| format!("the directory {} cannot be read", dir.display()))?;
    let named =
        entries.flatten().filter_map(|it| Some((it.file_name().into_string().ok()?, it.metadata().ok()?)));
    Ok(named.filter(move |(name, _)| name.starts_with(PREFIX) && name.ends_with(ending)))
}

async fn upload(store: &Arc<dyn ObjectStore>, key: Key, mut file: File) -> Result<()> {
    io::Seek::rewind(&mut file)?;
    let part = PIECE_BYTES.max(file.metadata()?.len() / PARTS_MAX) as usize;
    let mut object = BufWriter::with_capacity(store.clone(), key, part).with_max_concurrency(2);
    let mut file = tokio::io::BufReader::with_capacity(part, tokio::fs::File::from_std(file));
    if let Err(error) = tokio::io::copy_buf(&mut file, &mut object).await {
        // The first error says more than one of this.
        let _ = object.abort().await;
        return Err(error.into());
    }
    Ok(object.shutdown().await?)
}

/// An object, read by a request for each piece: one request for all would time out.
struct Download {
    store: Arc<dyn ObjectStore>,
    key: Key,
    size: u64,
    at: u64,
    piece: Bytes,
}

impl Read for Download {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.piece.is_empty() && self.at < self.size {
            let end = self.size.min(self.at + if self.at == 0 { FIRST_PIECE_BYTES } else { PIECE_BYTES });
            self.piece = Handle::current().block_on(self.store.get_range(&self.key, self.at..end))?;
            self.at = end;
        }
        (&mut self.piece).reader().read(into)
    }
}
