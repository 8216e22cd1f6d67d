//! An in-memory disk with fault injection: power cuts, a full disk, I/O errors, hangs and bit rot.
//!
//! A power cut keeps only what the file system guarantees. Any subset of the writes since a file's
//! last sync may survive, torn at 512-byte sectors and in any order, and so may any subset of the
//! changes to a directory since its last sync. The seed determines which. After a failed sync the
//! unsynced writes never become durable, even if later syncs succeed, as on Linux.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::{Disk, DiskFile, Lock, Space};
use crate::threads;

mod mount;

pub(crate) use mount::{mounted, mounted_root};

const SECTOR_BYTES: usize = 512;
const HANG_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The size that a disk without a limit reports.
const UNLIMITED_BYTES: u64 = 1 << 40;

/// A handle to a simulated disk.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<FileSystem>>,
}

struct FileSystem {
    /// The seed of the original disk, which identifies it across power cuts.
    seed: u64,
    dirs: BTreeSet<String>,
    random: StdRng,
    files: BTreeMap<u64, File>,
    next_file: u64,
    /// The current directory entries, and those that are certain to survive a power cut.
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    name_changes: Vec<NameChange>,
    operations: u64,
    bytes_written: u64,
    cut_at: Option<u64>,
    is_off: bool,
    bytes_max: Option<u64>,
    failing_syncs: u64,
    failing_writes: u64,
    sync_latency: Duration,
    hangs: bool,
    locks: BTreeMap<String, std::sync::Weak<()>>,
}

#[derive(Clone, Default)]
struct File {
    content: Vec<u8>,
    durable: Vec<u8>,
    /// Changes since the last sync.
    changes: Vec<Change>,
}

#[derive(Clone)]
enum Change {
    Write { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

enum NameChange {
    Link { name: String, file: u64 },
    Unlink { name: String },
    Rename { from: String, to: String, file: u64 },
}

impl SimDisk {
    pub fn new(seed: u64) -> SimDisk {
        SimDisk::with(
            seed,
            BTreeSet::new(),
            StdRng::seed_from_u64(seed),
            BTreeMap::new(),
            BTreeMap::new(),
        )
    }

    fn with(
        seed: u64,
        dirs: BTreeSet<String>,
        random: StdRng,
        files: BTreeMap<u64, File>,
        names: BTreeMap<String, u64>,
    ) -> SimDisk {
        let next_file = files.keys().next_back().map_or(1, |last| last + 1);
        let state = FileSystem {
            seed,
            dirs,
            random,
            files,
            next_file,
            durable_names: names.clone(),
            names,
            name_changes: Vec::new(),
            operations: 0,
            bytes_written: 0,
            cut_at: None,
            is_off: false,
            bytes_max: None,
            failing_syncs: 0,
            failing_writes: 0,
            sync_latency: Duration::ZERO,
            hangs: false,
            locks: BTreeMap::new(),
        };
        SimDisk { state: Arc::new(Mutex::new(state)) }
    }

    fn hangs(&self) -> bool {
        let state = self.state.lock();
        state.hangs && !state.is_off
    }

    /// Cuts the power at the `operations`-th operation from now.
    pub fn cut_after(&self, operations: u64) {
        let mut state = self.state.lock();
        state.cut_at = Some(state.operations + operations);
    }

    /// Cuts the power now.
    pub fn cut(&self) {
        self.state.lock().is_off = true;
    }

    pub fn is_off(&self) -> bool {
        self.state.lock().is_off
    }

    /// The number of operations so far: the unit of [`cut_after`](Self::cut_after).
    pub fn operations(&self) -> u64 {
        self.state.lock().operations
    }

    /// The total size of all writes so far.
    pub fn bytes_written(&self) -> u64 {
        self.state.lock().bytes_written
    }

    /// Returns the disk as the next process finds it after this one was killed: unsynced writes are
    /// still in the page cache. This handle fails from now on.
    pub fn reopened(&self) -> SimDisk {
        let next = SimDisk::new(0);
        std::mem::swap(&mut *self.state.lock(), &mut *next.state.lock());
        self.cut();
        next.state.lock().locks.clear();
        next
    }

    /// Returns a durable point-in-time copy of all files, which `seed` distinguishes from this
    /// disk.
    pub fn copy(&self, seed: u64) -> SimDisk {
        let state = self.state.lock();
        let copied = |number: &u64| {
            let content = state.files.get(number)?.content.clone();
            Some((*number, File { durable: content.clone(), content, changes: Vec::new() }))
        };
        let files = state.names.values().filter_map(copied).collect();
        SimDisk::with(
            seed,
            state.dirs.clone(),
            StdRng::seed_from_u64(seed),
            files,
            state.names.clone(),
        )
    }

    /// Returns the disk as it is after power returns. This handle stays powered off.
    pub fn survivor(&self) -> SimDisk {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.is_off = true;
        let mut random = StdRng::from_rng(&mut state.random);

        let mut names = std::mem::take(&mut state.durable_names);
        for change in std::mem::take(&mut state.name_changes) {
            if random.random_ratio(1, 2) {
                change.make(&mut names);
            }
        }

        let mut files = std::mem::take(&mut state.files);
        files.retain(|number, _| names.values().any(|named| named == number));
        for file in files.values_mut() {
            file.lose(&mut random);
            file.content = file.durable.clone();
        }

        SimDisk::with(state.seed, state.dirs.clone(), random, files, names)
    }

    /// Counts an operation. Fails if the power is off.
    fn tick(&self) -> io::Result<()> {
        self.state.lock().tick()
    }

    /// Limits the total size of all files, in bytes.
    pub fn limit(&self, bytes_max: Option<u64>) {
        self.state.lock().bytes_max = bytes_max;
    }

    /// The total size of all files.
    pub fn bytes(&self) -> u64 {
        self.state.lock().bytes()
    }

    /// Makes the next `count` syncs fail.
    pub fn fail_syncs(&self, count: u64) {
        self.state.lock().failing_syncs = count;
    }

    /// Makes every further sync take this long.
    pub fn slow_syncs(&self, each: Duration) {
        self.state.lock().sync_latency = each;
    }

    /// Makes syncs block until this is called with `false` or the power is cut.
    pub fn hang(&self, hangs: bool) {
        self.state.lock().hangs = hangs;
    }

    /// Makes the next `count` writes fail.
    pub fn fail_writes(&self, count: u64) {
        self.state.lock().failing_writes = count;
    }

    /// Flips a bit of a file. Panics if the file does not exist.
    pub fn flip_bit(&self, name: &str, offset: u64, bit: u8) {
        let mut state = self.state.lock();
        let number =
            state.names.get(name).copied().unwrap_or_else(|| panic!("there is no file {name}"));
        if let Some(file) = state.files.get_mut(&number) {
            file.content[offset as usize] ^= 1 << bit;
            if let Some(byte) = file.durable.get_mut(offset as usize) {
                *byte ^= 1 << bit;
            }
        }
    }

    /// The current content of a file, or nothing if it does not exist.
    pub fn content(&self, name: &str) -> Vec<u8> {
        let state = self.state.lock();
        let file = state.names.get(name).and_then(|number| state.files.get(number));
        file.map(|file| file.content.clone()).unwrap_or_default()
    }

    /// Deletes a file or replaces its content, bypassing the simulation.
    pub fn replace(&self, name: &str, content: Option<Vec<u8>>) {
        let mut state = self.state.lock();
        let Some(number) = state.names.get(name).copied() else { return };
        match content {
            None => {
                state.names.remove(name);
                state.durable_names.remove(name);
            }
            Some(content) => {
                let durable = content.clone();
                state.files.insert(number, File { content, durable, ..File::default() });
            }
        }
    }
}

impl FileSystem {
    fn tick(&mut self) -> io::Result<()> {
        self.operations += 1;
        if self.cut_at.is_some_and(|cut_at| self.operations >= cut_at) {
            self.is_off = true;
        }
        if self.is_off {
            return Err(io::Error::other("the power is off"));
        }
        Ok(())
    }

    fn bytes(&self) -> u64 {
        let files = self.names.values().filter_map(|number| self.files.get(number));
        files.map(|file| file.content.len() as u64).sum()
    }

    fn file(&mut self, number: u64) -> io::Result<&mut File> {
        self.files.get_mut(&number).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Applies a change. One that a power cut interrupts may survive in part.
    fn change(&mut self, number: u64, change: Change) -> io::Result<()> {
        let was_on = !self.is_off;
        let ticked = self.tick();
        if let Some(failing) = self.failing_writes.checked_sub(1) {
            self.failing_writes = failing;
            return Err(input_output_error());
        }

        if let (Ok(()), Change::Write { offset, bytes }) = (&ticked, &change) {
            let grows =
                (offset + bytes.len()).saturating_sub(self.file(number)?.content.len()) as u64;
            if self.bytes_max.is_some_and(|bytes_max| grows > 0 && self.bytes() + grows > bytes_max)
            {
                return Err(io::ErrorKind::StorageFull.into());
            }
            self.bytes_written += bytes.len() as u64;
        }

        if was_on {
            let file = self.file(number)?;
            change.make(&mut file.content);
            file.changes.push(change);
        }
        ticked
    }
}

impl File {
    /// Simulates a power cut or a failed sync: a random part of the unsynced changes becomes
    /// durable, the rest never does.
    fn lose(&mut self, random: &mut StdRng) {
        let mut cached = self.durable.clone();
        for change in std::mem::take(&mut self.changes) {
            change.make(&mut cached);
            match change {
                Change::Length(_) => {
                    if random.random_ratio(1, 2) {
                        change.make(&mut self.durable);
                    }
                }
                Change::Write { offset, bytes } => {
                    keep_in_part(&mut self.durable, &cached, offset..offset + bytes.len(), random);
                }
            }
        }
    }
}

/// Keeps all of a write, none of it, a prefix, or a random subset of its sectors. A sector is
/// copied from `cached`, so earlier writes to the same sector survive with it.
fn keep_in_part(durable: &mut Vec<u8>, cached: &[u8], written: Range<usize>, random: &mut StdRng) {
    let how = random.random_range(0..4);
    let prefix_end = random.random_range(written.start..=written.end);

    let mut at = written.start;
    while at < written.end {
        let sector = at / SECTOR_BYTES * SECTOR_BYTES;
        let end = (sector + SECTOR_BYTES).min(written.end);
        let is_kept = match how {
            0 => true,
            1 => false,
            2 => end <= prefix_end,
            _ => random.random_ratio(1, 2),
        };
        if is_kept {
            Change::Write { offset: sector, bytes: cached[sector..end].to_vec() }.make(durable);
        }
        at = end;
    }
}

impl Change {
    fn make(&self, content: &mut Vec<u8>) {
        match self {
            Change::Length(bytes) => content.resize(*bytes, 0),
            Change::Write { offset, bytes } => {
                let end = offset + bytes.len();
                if content.len() < end {
                    content.resize(end, 0);
                }
                content[*offset..end].copy_from_slice(bytes);
            }
        }
    }
}

impl NameChange {
    fn make(&self, names: &mut BTreeMap<String, u64>) {
        match self {
            NameChange::Link { name, file } => {
                names.insert(name.clone(), *file);
            }
            NameChange::Unlink { name } => {
                names.remove(name);
            }
            NameChange::Rename { from, to, file } => {
                names.remove(from);
                names.insert(to.clone(), *file);
            }
        }
    }

    fn is_in(&self, dir: &str) -> bool {
        let (NameChange::Link { name, .. }
        | NameChange::Unlink { name }
        | NameChange::Rename { to: name, .. }) = self;
        in_dir(name, dir).is_some()
    }
}

fn input_output_error() -> io::Error {
    const EIO: i32 = 5;
    io::Error::from_raw_os_error(EIO)
}

/// The file's name, if it is in this directory.
fn in_dir<'a>(path: &'a str, dir: &str) -> Option<&'a str> {
    match path.rsplit_once('/') {
        Some((of, name)) => (of == dir).then_some(name),
        None => dir.is_empty().then_some(path),
    }
}

impl Disk for SimDisk {
    fn free_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.bytes_max.map_or(u64::MAX, |bytes_max| bytes_max.saturating_sub(state.bytes()))
    }

    fn describe(&self) -> String {
        "a simulated disk".to_owned()
    }

    fn create_dir(&self, dir: &str) -> io::Result<()> {
        self.tick()?;
        self.state.lock().dirs.insert(dir.to_owned());
        Ok(())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.tick()?;

        let number = match state.names.get(name) {
            Some(number) => *number,
            None => {
                let number = state.next_file;
                state.next_file += 1;
                state.files.insert(number, File::default());
                let link = NameChange::Link { name: name.to_owned(), file: number };
                link.make(&mut state.names);
                state.name_changes.push(link);
                number
            }
        };
        Ok(Arc::new(SimFile { disk: self.clone(), number }))
    }

    fn list(&self, dir: &str) -> io::Result<Vec<String>> {
        let mut state = self.state.lock();
        state.tick()?;
        Ok(state.names.keys().filter_map(|path| in_dir(path, dir)).map(str::to_owned).collect())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.tick()?;
        if !state.names.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }

        let unlink = NameChange::Unlink { name: name.to_owned() };
        unlink.make(&mut state.names);
        state.name_changes.push(unlink);
        // The space is free again, but the content is kept because the removal may not be durable.
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.tick()?;

        let file = *state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        let rename = NameChange::Rename { from: from.to_owned(), to: to.to_owned(), file };
        rename.make(&mut state.names);
        state.name_changes.push(rename);
        Ok(())
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        let state = &mut *state;
        state.tick()?;

        for change in state.name_changes.extract_if(.., |change| change.is_in(dir)) {
            change.make(&mut state.durable_names);
        }
        Ok(())
    }

    fn lock(&self, name: &str) -> io::Result<Lock> {
        let mut state = self.state.lock();
        state.tick()?;
        if state.locks.get(name).is_some_and(|held| held.strong_count() > 0) {
            return Err(io::ErrorKind::WouldBlock.into());
        }

        let lock = Arc::new(());
        state.locks.insert(name.to_owned(), Arc::downgrade(&lock));
        Ok(Box::new(lock))
    }
}

struct SimFile {
    disk: SimDisk,
    number: u64,
}

impl DiskFile for SimFile {
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let change = Change::Write { offset: offset as usize, bytes: bytes.to_vec() };
        self.disk.state.lock().change(self.number, change)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let mut state = self.disk.state.lock();
        state.tick()?;

        let content = &state.file(self.number)?.content;
        let from = content.len().min(offset as usize);
        let read = buffer.len().min(content.len() - from);
        buffer[..read].copy_from_slice(&content[from..from + read]);
        Ok(read)
    }

    fn bytes(&self) -> io::Result<u64> {
        let mut state = self.disk.state.lock();
        state.tick()?;
        Ok(state.file(self.number)?.content.len() as u64)
    }

    fn set_bytes(&self, bytes: u64) -> io::Result<()> {
        self.disk.state.lock().change(self.number, Change::Length(bytes as usize))
    }

    fn sync_data(&self) -> io::Result<()> {
        let takes = self.disk.state.lock().sync_latency;
        if !takes.is_zero() {
            threads::delay(takes);
        }
        while self.disk.hangs() && threads::delay(HANG_POLL_INTERVAL) {}

        let mut state = self.disk.state.lock();
        let state = &mut *state;
        state.tick()?;

        let file = state.files.get_mut(&self.number).ok_or(io::ErrorKind::NotFound)?;
        if state.failing_syncs > 0 {
            state.failing_syncs -= 1;
            file.lose(&mut state.random);
            return Err(input_output_error());
        }

        for change in file.changes.drain(..) {
            change.make(&mut file.durable);
        }
        Ok(())
    }
}

impl super::DataDisk for SimDisk {
    fn create_private(&self) -> io::Result<()> {
        self.tick()
    }

    fn exists(&self, name: &str) -> bool {
        let state = self.state.lock();
        state.names.contains_key(name) || state.dirs.contains(name)
    }

    fn read(&self, name: &str) -> io::Result<Vec<u8>> {
        self.tick()?;
        if self.exists(name) { Ok(self.content(name)) } else { Err(io::ErrorKind::NotFound.into()) }
    }

    fn dir_bytes(&self, dir: &str) -> u64 {
        let state = self.state.lock();
        let files = state.names.iter().filter(|(path, _)| in_dir(path, dir).is_some());
        files
            .filter_map(|(_, number)| state.files.get(number))
            .map(|file| file.content.len() as u64)
            .sum()
    }

    fn move_dir(&self, from: &str, to: &str) -> io::Result<()> {
        self.sync_dir(from)?;
        let moved = |path: String| match path.strip_prefix(from) {
            Some(rest) if rest.is_empty() || rest.starts_with('/') => format!("{to}{rest}"),
            _ => path,
        };

        let state = &mut *self.state.lock();
        for names in [&mut state.names, &mut state.durable_names] {
            *names =
                std::mem::take(names).into_iter().map(|(path, file)| (moved(path), file)).collect();
        }
        state.dirs = std::mem::take(&mut state.dirs).into_iter().map(moved).collect();
        Ok(())
    }

    fn space(&self) -> io::Result<Space> {
        let state = self.state.lock();
        let all = state.bytes_max.unwrap_or(UNLIMITED_BYTES);
        Ok(Space { free: all.saturating_sub(state.bytes()), all })
    }

    fn fingerprint(&self, _lock: &str) -> io::Result<String> {
        Ok(self.state.lock().seed.to_string())
    }
}
