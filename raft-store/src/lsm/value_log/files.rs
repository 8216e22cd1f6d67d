//! Generations as plain files on a [`Disk`], for tests: sled cannot run on a simulated disk.
//!
//! ```text
//! ( key u64 | bytes u32 | block )*
//! ```

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::{DIR, Databases, NewDatabase};
use crate::{
    Error,
    disk::{Disk, DiskFile},
};

const HEADER_BYTES: usize = 12;

pub(crate) struct FileDatabases {
    disk: Arc<dyn Disk>,
    /// The database that was read last, and how often that has changed.
    opened: Mutex<(String, u64)>,
}

impl FileDatabases {
    pub(crate) fn open(disk: Arc<dyn Disk>) -> Result<FileDatabases, Error> {
        disk.create_dir(DIR).map_err(Error::io(DIR))?;
        Ok(FileDatabases { disk, opened: Mutex::default() })
    }

    fn file(&self, name: &str) -> Result<Arc<dyn DiskFile>, Error> {
        self.disk.open(&path(name)).map_err(Error::io(path(name)))
    }
}

fn path(name: &str) -> String {
    format!("{DIR}/{name}")
}

impl Databases for FileDatabases {
    fn list(&self) -> Result<Vec<String>, Error> {
        self.disk.list(DIR).map_err(Error::io(DIR))
    }

    fn create(&self, name: &str) -> Result<Box<dyn NewDatabase>, Error> {
        Ok(Box::new(NewFile {
            disk: self.disk.clone(),
            path: path(name),
            file: self.file(name)?,
            bytes: 0,
        }))
    }

    fn block_after(&self, name: &str, after: u64) -> Result<Option<(u64, Bytes)>, Error> {
        {
            let mut opened = self.opened.lock();
            *opened = (name.to_owned(), opened.1 + u64::from(opened.0 != name));
        }

        let mut content = vec![0; self.bytes(name)? as usize];
        self.file(name)?.read_at(0, &mut content).map_err(Error::io(path(name)))?;
        let mut rest = &content[..];
        while let Some((key, sized)) = rest.split_first_chunk()
            && let Some((bytes, blocks)) = sized.split_first_chunk()
            && let Some((block, next)) =
                blocks.split_at_checked(u32::from_le_bytes(*bytes) as usize)
        {
            let key = u64::from_le_bytes(*key);
            if key > after {
                return Ok(Some((key, Bytes::copy_from_slice(block))));
            }
            rest = next;
        }
        Ok(None)
    }

    fn bytes(&self, name: &str) -> Result<u64, Error> {
        self.file(name)?.bytes().map_err(Error::io(path(name)))
    }

    fn opens(&self) -> u64 {
        self.opened.lock().1
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        match self.disk.remove(&path(name)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
            removed => removed.map_err(Error::io(path(name))),
        }
    }
}

struct NewFile {
    disk: Arc<dyn Disk>,
    path: String,
    file: Arc<dyn DiskFile>,
    bytes: u64,
}

impl NewDatabase for NewFile {
    fn put(&mut self, key: u64, block: Vec<u8>) -> Result<(), Error> {
        let framed = [&key.to_le_bytes()[..], &(block.len() as u32).to_le_bytes(), &block].concat();
        self.file.write_at(self.bytes, &framed).map_err(Error::io(&self.path))?;
        self.bytes += (HEADER_BYTES + block.len()) as u64;
        Ok(())
    }

    fn commit(self: Box<Self>, name: &str) -> Result<(), Error> {
        let committed =
            self.file.sync_data().and_then(|()| self.disk.rename(&self.path, &path(name)));
        committed.and_then(|()| self.disk.sync_dir(DIR)).map_err(Error::io(self.path))
    }
}
