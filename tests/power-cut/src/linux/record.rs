//! Records every file system change of this process below one directory, in order and with its
//! data.
//!
//! This module interposes the libc functions that modify files, so it intercepts the calls of the
//! standard library, and thereby those of sled and of the store.

use std::{
    collections::BTreeMap,
    ffi::{CStr, OsStr, c_char, c_int, c_void},
    fs,
    os::unix::{ffi::OsStrExt, fs::MetadataExt},
    path::{Path, PathBuf},
    slice,
};

use parking_lot::Mutex;

/// The identity of a file, independent of its name.
pub type FileId = u64;

#[derive(Clone, Debug)]
pub enum Event {
    /// A file was created.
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
    /// The system call of the event with this index has returned.
    Done {
        change: usize,
    },
    /// All changes of a file that were done before event `since` are durable.
    Synced {
        file: FileId,
        since: usize,
    },
    /// This many entries are acknowledged.
    Acknowledged {
        entries: u64,
    },
}

#[derive(Default)]
pub struct Recording {
    dir: PathBuf,
    pub events: Vec<Event>,
    /// The id of each inode.
    files: BTreeMap<u64, FileId>,
    next: FileId,
    /// The files at the start of the recording.
    pub names: BTreeMap<String, FileId>,
    pub contents: BTreeMap<FileId, Vec<u8>>,
}

static RECORDING: Mutex<Option<Recording>> = Mutex::new(None);

/// Starts a recording. All existing files below `dir` count as durable.
pub fn begin(dir: &Path) {
    let dir = fs::canonicalize(dir).expect("the directory is there");
    let mut new = Recording { dir: dir.clone(), ..Recording::default() };
    let mut dirs = vec![dir.clone()];
    while let Some(inside) = dirs.pop() {
        for entry in fs::read_dir(inside).expect("it lists").flatten() {
            let (path, metadata) = (entry.path(), entry.metadata().expect("it is there"));
            if metadata.is_dir() {
                dirs.push(path);
                continue;
            }
            let file = new.id(metadata.ino());
            new.names.insert(new.name(&path).expect("it is inside"), file);
            new.contents.insert(file, fs::read(path).expect("it reads"));
        }
    }
    *RECORDING.lock() = Some(new);
}

pub fn end() -> Recording {
    RECORDING.lock().take().expect("it was begun")
}

pub fn acknowledged(entries: u64) {
    if let Some(recording) = &mut *RECORDING.lock() {
        recording.events.push(Event::Acknowledged { entries });
    }
}

impl Recording {
    /// The number of entries acknowledged before event `at`, or `None` if the recording has no
    /// acknowledgement before it.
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

    /// The file that a descriptor refers to, if it is below the recorded directory.
    fn file(&mut self, descriptor: c_int) -> Option<FileId> {
        let link = format!("/proc/self/fd/{descriptor}");
        let name = self.name(&fs::read_link(&link).ok()?)?;
        let metadata = fs::metadata(link).ok().filter(|metadata| metadata.is_file())?;
        let is_new = !self.files.contains_key(&metadata.ino());
        let file = self.id(metadata.ino());
        if is_new {
            self.events.push(Event::Named { file, name });
        }
        Some(file)
    }
}

/// Records a change before the system call, and its completion afterwards.
fn changing(
    descriptor: c_int,
    change: impl FnOnce(FileId) -> Event,
    make: impl FnOnce() -> i64,
) -> i64 {
    let recorded = RECORDING.lock().as_mut().and_then(|recording| {
        let file = recording.file(descriptor)?;
        recording.events.push(change(file));
        Some(recording.events.len() - 1)
    });
    let made = make();
    if let (Some(change), Some(recording)) = (recorded, &mut *RECORDING.lock()) {
        recording.events.push(Event::Done { change });
    }
    made
}

fn syncing(descriptor: c_int, make: impl FnOnce() -> i64) -> i64 {
    let began = RECORDING
        .lock()
        .as_mut()
        .and_then(|recording| Some((recording.file(descriptor)?, recording.events.len())));
    let made = make();
    if let (Some((file, since)), Some(recording), 0) = (began, &mut *RECORDING.lock(), made) {
        recording.events.push(Event::Synced { file, since });
    }
    made
}

/// # Safety
/// The same requirements as for the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pwrite64(
    file: c_int,
    data: *const c_void,
    count: usize,
    offset: i64,
) -> isize {
    let bytes = || unsafe { slice::from_raw_parts(data.cast::<u8>(), count) }.to_vec();
    let event = |file| Event::Write { file, offset: offset as u64, bytes: bytes() };
    changing(file, event, || unsafe {
        libc::syscall(libc::SYS_pwrite64, file, data, count, offset)
    }) as isize
}

/// # Safety
/// The same requirements as for the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(file: c_int, data: *const c_void, count: usize) -> isize {
    let make = || unsafe { libc::syscall(libc::SYS_write, file, data, count) };
    if file <= libc::STDERR_FILENO {
        return make() as isize;
    }
    let offset = unsafe { libc::syscall(libc::SYS_lseek, file, 0, libc::SEEK_CUR) };
    let bytes = || unsafe { slice::from_raw_parts(data.cast::<u8>(), count) }.to_vec();
    changing(file, |file| Event::Write { file, offset: offset.max(0) as u64, bytes: bytes() }, make)
        as isize
}

/// # Safety
/// The same requirements as for the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ftruncate64(file: c_int, bytes: i64) -> c_int {
    let event = |file| Event::Length { file, bytes: bytes as u64 };
    changing(file, event, || unsafe { libc::syscall(libc::SYS_ftruncate, file, bytes) }) as c_int
}

/// # Safety
/// The same requirements as for the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fsync(file: c_int) -> c_int {
    syncing(file, || unsafe { libc::syscall(libc::SYS_fsync, file) }) as c_int
}

/// # Safety
/// The same requirements as for the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn fdatasync(file: c_int) -> c_int {
    syncing(file, || unsafe { libc::syscall(libc::SYS_fdatasync, file) }) as c_int
}

/// # Safety
/// The same requirements as for the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn rename(from: *const c_char, to: *const c_char) -> c_int {
    let made =
        unsafe { libc::syscall(libc::SYS_renameat, libc::AT_FDCWD, from, libc::AT_FDCWD, to) };
    renamed(unsafe { CStr::from_ptr(from) }, unsafe { CStr::from_ptr(to) }, made);
    made as c_int
}

/// # Safety
/// The same requirements as for the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unlink(name: *const c_char) -> c_int {
    unsafe { unlinkat(libc::AT_FDCWD, name, 0) }
}

/// # Safety
/// The same requirements as for the libc function.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn unlinkat(dir: c_int, name: *const c_char, flags: c_int) -> c_int {
    let parent = fs::read_link(format!("/proc/self/fd/{dir}")).unwrap_or_default();
    let path = parent.join(path_of(unsafe { CStr::from_ptr(name) }));
    // Under the lock, or a new file could get the inode before it is forgotten.
    let mut recording = RECORDING.lock();
    let inode = fs::metadata(&path).map(|metadata| metadata.ino());
    let made = unsafe { libc::syscall(libc::SYS_unlinkat, dir, name, flags) };
    if let (Some(recording), Ok(inode), 0) = (&mut *recording, inode, made) {
        recording.files.remove(&inode);
        recording.events.extend(recording.name(&path).map(|name| Event::Removed { name }));
    }
    made as c_int
}

fn path_of(name: &CStr) -> &Path {
    Path::new(OsStr::from_bytes(name.to_bytes()))
}

fn renamed(from: &CStr, to: &CStr, made: i64) {
    let mut recording = RECORDING.lock();
    let Some(recording) = recording.as_mut().filter(|_| made == 0) else { return };
    let names = recording.name(path_of(from)).zip(recording.name(path_of(to)));
    recording.events.extend(names.map(|(from, to)| Event::Renamed { from, to }));
}
