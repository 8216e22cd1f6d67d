//! The interface of `bucket.rs` in a build without the Cargo feature `object-store`.

use std::io::Read;

use anyhow::{Result, bail};

/// It has no values, because [`Bucket::open`] always fails.
pub(super) enum Bucket {}

impl Bucket {
    pub(super) fn open(location: &str) -> Result<Self> {
        bail!(
            "cannot use {location}: this binary was built without the Cargo feature `object-store`; \
             build it with `--features full`, or use a local directory"
        )
    }

    pub(super) fn list(&self) -> Result<Vec<(String, u64)>> {
        match *self {}
    }

    pub(super) fn put(&self, _name: &str, _bytes: u64, _file: impl Read) -> Result<()> {
        match *self {}
    }

    pub(super) fn get(&self, _name: &str) -> Result<(Box<dyn Read>, u64)> {
        match *self {}
    }

    pub(super) fn delete(&self, _name: &str) -> Result<()> {
        match *self {}
    }
}
