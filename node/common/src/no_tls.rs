//! The interface of `tls.rs` in a build without the Cargo feature `server`: a configuration with TLS is rejected.

use std::{io, sync::Arc};

use anyhow::{Result, ensure};
use everlog_engine::base::time::Time;

pub use crate::remote::Remote;
use crate::{config, net::Socket};

/// TLS for one endpoint. It has no values, because [`Tls::new`] never creates one.
pub enum Tls {}

impl Tls {
    /// Fails if TLS is configured.
    pub fn new(config: Option<&config::Tls>, _protocol: &'static str) -> Result<Option<Arc<Tls>>> {
        ensure!(config.is_none(), "an embedded node has no TLS; use `everlog server`");
        Ok(None)
    }

    pub fn mutual(config: Option<&config::Tls>) -> Result<Option<Arc<Tls>>> {
        Tls::new(config, "h2")
    }

    pub fn is_required(&self) -> bool {
        match *self {}
    }

    pub fn expires(&self) -> [Option<Time>; 2] {
        match *self {}
    }

    pub async fn accept(&self, _: Box<dyn Socket>) -> io::Result<(Box<dyn Socket>, Arc<[String]>)> {
        match *self {}
    }

    pub async fn connect(&self, _host: &str, _: Box<dyn Socket>) -> io::Result<Box<dyn Socket>> {
        match *self {}
    }
}
