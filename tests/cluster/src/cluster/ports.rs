//! Ports for the servers of one test, which nobody else takes.
//!
//! They lie below the range from which the system gives ports to connections and to whoever asks for any. A killed
//! node finds its port free when it starts again.

use std::{net::TcpListener, ops::Range};

use anyhow::{Context, Result, ensure};

const PORTS: Range<u16> = 10_000..20_000;
/// Ports are given in blocks. The first one of a block stays open as long as this process and says that it is taken.
const BLOCK: u16 = 16;

pub(super) fn reserve(count: usize) -> Result<Vec<u16>> {
    ensure!(count < usize::from(BLOCK), "a cluster has at most {} ports", BLOCK - 1);
    // Test programs begin at different places, so that they seldom meet.
    let blocks = u32::from((PORTS.end - PORTS.start) / BLOCK);
    (0..blocks)
        .find_map(|next| take(PORTS.start + BLOCK * ((std::process::id() + next) % blocks) as u16, count))
        .with_context(|| format!("there are no {count} free ports from {} to {}", PORTS.start, PORTS.end - 1))
}

/// The ports of the block that begins here, if it is free.
fn take(first: u16, count: usize) -> Option<Vec<u16>> {
    let listen = |port| TcpListener::bind(("127.0.0.1", port)).ok();
    let guard = listen(first)?;
    let ports: Vec<u16> = (first + 1..).take(count).collect();
    // Somebody who knows nothing of blocks may be there.
    let _free = ports.iter().map(|port| listen(*port)).collect::<Option<Vec<_>>>()?;
    std::mem::forget(guard);
    Some(ports)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_port_is_given_twice() -> Result<()> {
        let mut all: Vec<u16> = (0..40).map(|_| reserve(9)).collect::<Result<Vec<_>>>()?.concat();
        all.sort_unstable();
        all.dedup();
        ensure!(all.len() == 40 * 9, "{} ports differ", all.len());
        Ok(())
    }
}
