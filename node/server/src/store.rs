//! An outside store: a directory, or a prefix in an object store.
//!
//! All methods block, and must be called from a blocking thread of a Tokio runtime.

use std::{
    fs::{self, File, Permissions},
    io::{self, BufWriter, ErrorKind, Write},
    ops::Range,
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;

#[cfg(feature = "object-store")]
use crate::bucket::Bucket;

/// The directory of the files that are being written. No URI can name it.
const PARTIAL_DIR: &str = ".partial";
/// A partial file that has not been modified for this long was left by a crashed process.
const ABANDONED_AFTER: Duration = Duration::from_hours(6);

/// Writes the contents of a new file.
pub(crate) type Contents<'a> = &'a mut dyn FnMut(&mut dyn Write) -> io::Result<()>;

/// Whole files. A path is relative, with slashes. Only a file that does not exist gives
/// [`ErrorKind::NotFound`].
pub(crate) trait Store: Send + Sync {
    /// The names in a directory, each with its size in bytes if it is a file. Empty if the
    /// directory does not exist.
    fn list(&self, dir: &str) -> io::Result<Vec<(String, Option<u64>)>>;

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes>;

    /// Creates or replaces a file of about this size, atomically. It is durable on return.
    fn create(&self, path: &str, expected_bytes: u64, contents: Contents<'_>) -> io::Result<()>;

    fn delete(&self, path: &str) -> io::Result<()>;

    /// Allows [`Self::create`], once the store is known to be the right one. So a volume that goes
    /// away later gets no file below its mount point.
    fn allow_writes(&self) -> io::Result<()> {
        Ok(())
    }

    /// Fails if the work should stop. Long computations call it.
    fn proceed(&self) -> io::Result<()> {
        Ok(())
    }
}

/// The path of a name in a directory, which is empty for the root.
pub(crate) fn join(dir: &str, name: &str) -> String {
    if dir.is_empty() { name.to_owned() } else { format!("{dir}/{name}") }
}

/// A store whose requests fail once `is_wanted` is false. That ends the thread that makes them.
pub(crate) struct Stoppable<F> {
    pub store: Arc<dyn Store>,
    pub is_wanted: F,
}

impl<F: Fn() -> bool + Send + Sync> Store for Stoppable<F> {
    fn list(&self, dir: &str) -> io::Result<Vec<(String, Option<u64>)>> {
        self.proceed()?;
        self.store.list(dir)
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        self.proceed()?;
        self.store.read(path, range)
    }

    fn create(&self, path: &str, expected_bytes: u64, contents: Contents<'_>) -> io::Result<()> {
        self.proceed()?;
        self.store.create(path, expected_bytes, contents)
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        self.proceed()?;
        self.store.delete(path)
    }

    fn allow_writes(&self) -> io::Result<()> {
        self.store.allow_writes()
    }

    fn proceed(&self) -> io::Result<()> {
        (self.is_wanted)().then_some(()).ok_or_else(|| io::Error::other("the work was stopped"))
    }
}

/// Opens a URL, or the path of a directory.
pub(crate) fn open(location: &str) -> io::Result<Arc<dyn Store>> {
    match location.strip_prefix("file://").or((!location.contains("://")).then_some(location)) {
        Some(root) => Ok(Arc::new(Directory { root: root.into() })),
        #[cfg(feature = "object-store")]
        None => Ok(Arc::new(Bucket::open(location).map_err(io::Error::other)?)),
        #[cfg(not(feature = "object-store"))]
        None => Err(io::Error::other(
            "this binary was built without the Cargo feature `object-store`; build it with `--features full`",
        )),
    }
}

struct Directory {
    root: PathBuf,
}

impl Directory {
    /// The root is never created: it may be on a volume that is not mounted.
    fn check_root(&self) -> io::Result<()> {
        if self.root.is_dir() {
            return Ok(());
        }
        Err(io::Error::other(format!("the directory {} does not exist", self.root.display())))
    }

    /// Creates a directory below the root. Its ancestors are synced even if it exists, because its
    /// creator may have crashed before it did so.
    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        self.check_root()?;
        fs::create_dir_all(dir)?;
        for parent in dir.ancestors().skip(1).take_while(|it| it.starts_with(&self.root)) {
            File::open(parent)?.sync_all()?;
        }
        Ok(())
    }
}

impl Store for Directory {
    fn list(&self, dir: &str) -> io::Result<Vec<(String, Option<u64>)>> {
        let entries = match fs::read_dir(self.root.join(dir)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return self.check_root().map(|()| Vec::new());
            }
            entries => entries?,
        };

        let mut listed = Vec::new();
        for entry in entries {
            let entry = entry?;
            let metadata = match entry.metadata() {
                Err(error) if error.kind() == ErrorKind::NotFound => continue,
                metadata => metadata?,
            };
            let name = entry.file_name().to_string_lossy().into_owned();
            listed.push((name, metadata.is_file().then_some(metadata.len())));
        }
        Ok(listed)
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        let file = File::open(self.root.join(path))?;
        let mut bytes = vec![0; (range.end - range.start) as usize];
        file.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes.into())
    }

    fn create(&self, path: &str, _: u64, contents: Contents<'_>) -> io::Result<()> {
        let path = self.root.join(path);
        let dir = path.parent().expect("the path is below the root");
        let partial_dir = self.root.join(PARTIAL_DIR);
        remove_abandoned(&partial_dir).map_err(|error| {
            io::Error::other(format!("cannot write in {}: {error}", partial_dir.display()))
        })?;
        self.create_dir(dir)?;

        // The group may read the file, so that a query needs not run as the node's user.
        let permissions = Permissions::from_mode(0o640);
        let partial = tempfile::Builder::new().permissions(permissions).tempfile_in(partial_dir)?;
        let mut file = BufWriter::new(partial.as_file());
        contents(&mut file)?;
        file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()?;

        partial.persist(&path)?;
        File::open(dir)?.sync_all()
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        fs::remove_file(self.root.join(path))
    }

    fn allow_writes(&self) -> io::Result<()> {
        match fs::create_dir(self.root.join(PARTIAL_DIR)) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
            created => created,
        }
    }
}

fn remove_abandoned(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > ABANDONED_AFTER)) {
            // Another node may have removed it.
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}

#[cfg(feature = "object-store")]
impl Store for Bucket {
    fn list(&self, dir: &str) -> io::Result<Vec<(String, Option<u64>)>> {
        Bucket::list(self, dir).map_err(io::Error::other)
    }

    fn read(&self, path: &str, range: Range<u64>) -> io::Result<Bytes> {
        Bucket::read(self, path, range)
    }

    fn create(&self, path: &str, expected_bytes: u64, contents: Contents<'_>) -> io::Result<()> {
        let mut upload = self.upload(path, expected_bytes);
        contents(&mut upload)?;
        upload.finish()
    }

    fn delete(&self, path: &str) -> io::Result<()> {
        Bucket::delete(self, path)
    }
}
