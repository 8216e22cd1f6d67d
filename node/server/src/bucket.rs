//! A directory in an object store: S3, Google Cloud Storage or Azure Blob Storage.
//!
//! All methods block on the current Tokio runtime, so they must be called from a blocking thread.

mod connector;

use std::{
    io::{self, Read, Write},
    ops::Range,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result, bail};
use bytes::{Buf as _, Bytes};
use object_store::{
    ObjectStore, ObjectStoreExt as _, ObjectStoreScheme, RetryConfig, aws::AmazonS3Builder,
    azure::MicrosoftAzureBuilder, buffered::BufWriter, gcp::GoogleCloudStorageBuilder,
    path::Path as Key,
};
use tokio::{io::AsyncWriteExt as _, runtime::Handle};

use self::connector::Connector;

/// The time within which a failed request is repeated, up to ten times. It counts from the first
/// attempt, so it must outlast the upload of a part.
const RETRY_TIMEOUT: Duration = Duration::from_hours(6);
/// Minimum part size of a multipart upload, and the size of every ranged read after the first.
const PIECE_BYTES: u64 = 8 << 20;
/// The first ranged read is small, because most callers need only the header.
const FIRST_PIECE_BYTES: u64 = 32 << 10;
/// S3 allows 10,000 parts, so an object may be two and a half times as large as expected.
const PARTS_EXPECTED: u64 = 4_000;

pub(crate) struct Bucket {
    store: Arc<dyn ObjectStore>,
    dir: Key,
}

impl Bucket {
    /// `location` is a URL such as `s3://bucket/dir`. Credentials come from the environment.
    pub(crate) fn open(location: &str) -> Result<Self> {
        crate::tls::prepare();
        let url: reqwest::Url =
            location.parse().with_context(|| format!("{location} is not a URL"))?;

        let retry = RetryConfig { retry_timeout: RETRY_TIMEOUT, ..RetryConfig::default() };
        // The builders share no trait.
        macro_rules! build {
            ($builder:ty) => {{
                let builder = <$builder>::from_env().with_url(location).with_retry(retry);
                Arc::new(builder.with_http_connector(Connector).build()?)
            }};
        }
        let store: Arc<dyn ObjectStore> = match url.scheme() {
            "s3" => build!(AmazonS3Builder),
            "gs" => build!(GoogleCloudStorageBuilder),
            "az" => build!(MicrosoftAzureBuilder),
            _ => bail!("{location} is not an s3://, gs:// or az:// URL"),
        };
        Ok(Self { store, dir: ObjectStoreScheme::parse(&url)?.1 })
    }

    /// The name and the size in bytes of every object and directory in a directory, which is empty
    /// for the bucket's own. A directory has no size.
    pub(crate) fn list(&self, dir: &str) -> io::Result<Vec<(String, Option<u64>)>> {
        let listed =
            Handle::current().block_on(self.store.list_with_delimiter(Some(&self.key(dir))))?;
        let objects = listed.objects.iter().map(|it| (&it.location, Some(it.size)));
        let all = objects.chain(listed.common_prefixes.iter().map(|key| (key, None)));
        Ok(all.filter_map(|(key, bytes)| Some((key.filename()?.to_owned(), bytes))).collect())
    }

    pub(crate) fn read(&self, name: &str, range: Range<u64>) -> io::Result<Bytes> {
        Ok(Handle::current().block_on(self.store.get_range(&self.key(name), range))?)
    }

    /// Begins to write an object of roughly this size. It holds three parts in memory.
    pub(crate) fn upload(&self, name: &str, expected_bytes: u64) -> Upload {
        let part_bytes = PIECE_BYTES.max(expected_bytes / PARTS_EXPECTED) as usize;
        let object = BufWriter::with_capacity(self.store.clone(), self.key(name), part_bytes);
        Upload { object: Some(object.with_max_concurrency(2)), error: None }
    }

    pub(crate) fn get(&self, name: &str) -> Result<(Box<dyn Read>, u64)> {
        let store = self.store.clone();
        let key = self.key(name);
        let size = Handle::current().block_on(store.head(&key))?.size;
        Ok((Box::new(Download { store, key, size, at: 0, piece: Bytes::new() }), size))
    }

    pub(crate) fn delete(&self, name: &str) -> io::Result<()> {
        Ok(Handle::current().block_on(self.store.delete(&self.key(name)))?)
    }

    fn key(&self, name: &str) -> Key {
        let parts = name.split('/').filter(|part| !part.is_empty());
        parts.fold(self.dir.clone(), Key::join)
    }
}

/// An object that is being written. It is discarded unless it is [finished](Self::finish).
pub(crate) struct Upload {
    object: Option<BufWriter>,
    error: Option<io::Error>,
}

impl Upload {
    /// Returns a reader that appends all that it reads to the object.
    pub(crate) fn tee(&mut self, from: impl Read) -> impl Read {
        Tee { from, upload: self }
    }

    /// Returns the error of the object store that has ended a [`tee`](Self::tee).
    pub(crate) fn check(&mut self) -> io::Result<()> {
        self.error.take().map_or(Ok(()), Err)
    }

    pub(crate) fn finish(mut self) -> io::Result<()> {
        let mut object = self.object.take().expect("only this and the drop take the object");
        Handle::current().block_on(object.shutdown())
    }
}

impl Write for Upload {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let object = self.object.as_mut().expect("the upload is not finished");
        Handle::current().block_on(object.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(mut object) = self.object.take() {
            // The error that has ended the upload is more useful than one of the abort.
            let _ = Handle::current().block_on(object.abort());
        }
    }
}

struct Tee<'a, R> {
    from: R,
    upload: &'a mut Upload,
}

impl<R: Read> Read for Tee<'_, R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = self.from.read(into)?;
        if let Err(error) = self.upload.write_all(&into[..bytes]) {
            self.upload.error = Some(error);
            return Err(io::ErrorKind::BrokenPipe.into());
        }
        Ok(bytes)
    }
}

/// Reads an object by ranged requests, so that a reader may pause, or stop after the header.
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
            let piece_bytes = if self.at == 0 { FIRST_PIECE_BYTES } else { PIECE_BYTES };
            let end = self.size.min(self.at + piece_bytes);
            self.piece =
                Handle::current().block_on(self.store.get_range(&self.key, self.at..end))?;
            self.at = end;
        }
        (&mut self.piece).reader().read(into)
    }
}
