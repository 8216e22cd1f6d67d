//! What this process asks of the file system below one directory, in order, with all bytes.
//!
//! The functions of the C library that change files are defined here once more, so the calls of the standard library,
//! and so those of sled and of the store, land here first.

use std::{
    collections::BTreeMap,
    ffi::{CStr, c_char, c_int, c_void},
    fs,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    slice,
    sync::{Mutex, MutexGuard, PoisonError},
};

/// A file, whatever its name is.
pub type FileId = u64;

#[derive(Clone, Debug)]
pub enum Event {
    /// A file got its first name.
    Named {
        file: FileId,
        name: String,
    },
    Renamed {
        from: String,
        to: String,
    },
    Removed {
        name: String,
    },
    Write {
        file: FileId,
        offset: u64,
        bytes: Vec<u8>,
    },
    Length {
        file: FileId,
        bytes: u64,
    },
    /// The change of that event is done, as far as the caller knows.
    Done {
        change: usize,
    },
    /// All changes of a file that were done at that event are on the disk.
    Synced {
        file: FileId,
        since: usize,
    },
    /// So many entries are acknowledged.
    Acknowledged {
        entries: u64,
    },
}

#[derive(Default)]
pub struct Recording {
    dir: PathBuf,
    pub events: Vec<Event>,
    /// By inode.
    files: BTreeMap<u64, FileId>,
    next: FileId,
    /// What there was when it began.
    pub names: BTreeMap<String, FileId>,
    pub contents: BTreeMap<FileId, Vec<u8>>,
}

static RECORDING: Mutex<Option<Recording>> = Mutex::new(None);

fn recording() -> MutexGuard<'static, Option<Recording>> {
    RECORDING.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Begins with all files of the directory and of those in it, as things that are on the disk.
pub fn begin(dir: &Path) {
    let dir = fs::canonicalize(dir).expect("the directory is there");
    let mut new = Recording { dir: dir.clone(), ..Recording::default() };
    let mut dirs = vec![dir.clone()];
    while let Some(inside) = dirs.pop() {
        for entry in fs::read_dir(inside).expect("it lists").flatten() {
            let (path, about) = (entry.path(), entry.metadata().expect("it is there"));
            if about.is_dir() {
                dirs.push(path);
                continue;
            }
            let file = new.id(about.ino());
            new.names.insert(new.name(&path).expect("it is inside"), file);
            new.contents.insert(file, fs::read(path).expect("it reads"));
        }
    }
    *recording() = Some(new);
}

pub fn end() -> Recording {
    recording().take().expect("it was begun")
}

pub fn acknowledged(entries: u64) {
    if let Some(recording) = &mut *recording() {
        recording.events.push(Event::Acknowledged { entries });
    }
}

impl Recording {
    /// How many were acknowledged before an event, if any was in this recording.
    pub fn acknowledged_before(&self, at: usize) -> Option<u64> {
        self.events[..at].iter().rev().find_map(|event| match event {
            Event::Acknowledged { entries } => Some(*entries),
            _ => None,
        })
    }

    fn id(&mut self, inode: u64) -> FileId {
        let next = self.next;
        let file = *self.files.entry(inode).or_insert(next);
        self.next = self.next.max(file + 1);
        file
    }

    fn name(&self, path: &Path) -> Option<String> {
        Some(path.strip_prefix(&self.dir).ok()?.to_str()?.to_owned())
    }

    /// The file behind a descriptor, if it is one of ours.
    fn file(&mut self, descriptor: c_int) -> Option<FileId> {
        let link = format!("/proc/self/fd/{descriptor}");
        let name = self.name(&fs::read_link(&link).ok()?)?;
        let about = fs::metadata(link).ok().filter(|about| about.is_file())?;
        let is_new = !self.files.contains_key(&about.ino());
        let file = self.id(about.ino());
        if is_new {
            self.events.push(Event::Named { file, name });
        }
        Some(file)
    }
}

/// Notes a change before it is made, and afterwards that it was.
fn changing(descriptor: c_int, change: impl FnOnce(FileId) -> Event, make: impl FnOnce() -> i64) -> i64 {
    let noted = recording().as_mut().and_then(|recording| {
        let file = recording.file(descriptor)?;
        recording.events.push(change(file));
        Some(recording.events.len() - 1)
    });
    let made = make();
    if let (Some(change), Some(recording)) = (noted, &mut *recording()) {
        recording.events.push(Event::Done { change });
    }
    made
}

fn syncing(descriptor: c_int, make: impl FnOnce() -> i64) -> i64 {
    let began = recording()
        .as_mut()
        .and_then(|recording| Some((recording.file(descriptor)?, recording.events.len())));
    let made = make();
    if let (Some((file, since)), Some(recording), 0) = (began, &mut *recording(), made) {
        recording.events.push(Event::Synced { file, since });
    }
    made
}

/// # Safety
/// As of the function of the C library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(file: c_int, data: *const c_void, count: usize, offset: i64) -> isize {
    let bytes = || unsafe { slice::from_raw_parts(data.cast::<u8>(), count) }.to_vec();
    let note = |file| Event::Write { file, offset: offset as u64, bytes: bytes() };
    changing(file, note, || unsafe { libc::syscall(libc::SYS_pwrite64, file, data, count, offset) }) as isize
}

/// # Safety
/// As of the function of the C library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(file: c_int, data: *const c_void, count: usize) -> isize {
    let make = || unsafe { libc::syscall(libc::SYS_write, file, data, count) };
    if file <= libc::STDERR_FILENO {
        return make() as isize;
    }
    let offset = unsafe { libc::syscall(libc::SYS_lseek, file, 0, libc::SEEK_CUR) };
    let bytes = || unsafe { slice::from_raw_parts(data.cast::<u8>(), count) }.to_vec();
    changing(file, |file| Event::Write { file, offset: offset.max(0) as u64, bytes: bytes() }, make) as isize
}

/// # Safety
/// As of the function of the C library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftruncate64(file: c_int, bytes: i64) -> c_int {
    let note = |file| Event::Length { file, bytes: bytes as u64 };
    changing(file, note, || unsafe { libc::syscall(libc::SYS_ftruncate, file, bytes) }) as c_int
}

/// # Safety
/// As of the function of the C library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fsync(file: c_int) -> c_int {
    syncing(file, || unsafe { libc::syscall(libc::SYS_fsync, file) }) as c_int
}

/// # Safety
/// As of the function of the C library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fdatasync(file: c_int) -> c_int {
    syncing(file, || unsafe { libc::syscall(libc::SYS_fdatasync, file) }) as c_int
}

/// # Safety
/// As of the function of the C library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let made = unsafe { libc::syscall(libc::SYS_renameat, libc::AT_FDCWD, from, libc::AT_FDCWD, to) };
    renamed(unsafe { CStr::from_ptr(from) }, Some(unsafe { CStr::from_ptr(to) }), made);
    made as c_int
}

/// # Safety
/// As of the function of the C library.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unlink(name: *const c_char) -> c_int {
    let path = unsafe { CStr::from_ptr(name) };
    let inode = path.to_str().ok().and_then(|path| fs::metadata(path).ok()).map(|about| about.ino());
    let made = unsafe { libc::syscall(libc::SYS_unlinkat, libc::AT_FDCWD, name, 0) };
    renamed(path, None, made);
    // Another file may get its inode.
    if let (Some(recording), Some(inode), 0) = (&mut *recording(), inode, made) {
        recording.files.remove(&inode);
    }
    made as c_int
}

fn renamed(from: &CStr, to: Option<&CStr>, made: i64) {
    let mut recording = recording();
    let Some(recording) = recording.as_mut().filter(|_| made == 0) else { return };
    let name = |path: &CStr| recording.name(Path::new(path.to_str().ok()?));
    let event = match (name(from), to.and_then(name)) {
        (Some(from), Some(to)) => Event::Renamed { from, to },
        (Some(name), None) => Event::Removed { name },
        _ => return,
    };
    recording.events.push(event);
}
