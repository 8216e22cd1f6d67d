//! What a disk may hold behind a power cut.

use std::{collections::BTreeMap, fs, path::Path};

use rand::{Rng, rngs::StdRng};

use crate::record::{Event, FileId, Recording};

/// sled's file, of which the kernel promises that a write that returned is on the disk.
const WRITTEN_THROUGH: &str = "tables/db";
const SECTOR_BYTES: usize = 512;
const BLOCK_BYTES: usize = 4096;

/// What becomes of that which no sync has covered.
#[derive(Clone, Copy, Debug)]
enum Fate {
    Kept,
    /// A file is as long as it was at its last sync.
    GrowthLost,
    /// Each piece of so many bytes is kept or lost by itself.
    Torn(usize),
    /// Each write is kept or lost by itself.
    WritesLost,
}

const FATES: [Fate; 5] =
    [Fate::Kept, Fate::GrowthLost, Fate::Torn(BLOCK_BYTES), Fate::Torn(SECTOR_BYTES), Fate::WritesLost];

/// Whether what is written to `tables/db` is on the disk, as the file's flag says, or only when the disk likes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flag {
    Holds,
    Lies,
}

/// Writes down what is left when the power goes at an event.
pub fn leave(recording: &Recording, at: usize, flag: Flag, random: &mut StdRng, dir: &Path) {
    let events = &recording.events[..at];
    let fate = FATES[random.random_range(0..FATES.len())];
    let mut names = recording.names.clone();
    for event in events {
        match event {
            Event::Named { file, name } => drop(names.insert(name.clone(), *file)),
            Event::Renamed { from, to } => {
                if let Some(file) = names.remove(from) {
                    names.insert(to.clone(), file);
                }
            }
            Event::Removed { name } => drop(names.remove(name)),
            _ => {}
        }
    }
    let is_safe = safe(recording, events, flag);
    let mut files = recording.contents.clone();
    let mut synced_bytes: BTreeMap<FileId, usize> =
        files.iter().map(|(file, content)| (*file, content.len())).collect();
    for (event, is_safe) in events.iter().zip(is_safe) {
        match event {
            Event::Write { file, offset, bytes } => {
                let offset = *offset as usize;
                let content = files.entry(*file).or_default();
                let synced = synced_bytes.entry(*file).or_default();
                if is_safe {
                    *synced = (offset + bytes.len()).max(*synced);
                }
                let end = match fate {
                    Fate::GrowthLost if !is_safe => *synced,
                    _ => usize::MAX,
                };
                write(content, offset, bytes, end, if is_safe { Fate::Kept } else { fate }, random);
            }
            Event::Length { file, bytes } if is_safe || random.random() => {
                files.entry(*file).or_default().resize(*bytes as usize, 0);
                synced_bytes.insert(*file, *bytes as usize);
            }
            _ => {}
        }
    }
    let _ = fs::remove_dir_all(dir);
    for (name, file) in names {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().expect("it has one")).expect("a directory");
        fs::write(path, files.get(&file).map(Vec::as_slice).unwrap_or_default()).expect("it writes");
    }
}

/// Of each event, whether it is a change that is on the disk for certain.
fn safe(recording: &Recording, events: &[Event], flag: Flag) -> Vec<bool> {
    let tables = recording.names.get(WRITTEN_THROUGH).copied();
    let (through, never) = if flag == Flag::Holds { (tables, None) } else { (None, tables) };
    let file_of = |change: usize| match &events[change] {
        Event::Write { file, .. } | Event::Length { file, .. } => Some(*file),
        _ => None,
    };
    let mut safe = vec![false; events.len()];
    let mut done: BTreeMap<FileId, Vec<(usize, usize)>> = BTreeMap::new();
    for (at, event) in events.iter().enumerate() {
        match event {
            Event::Done { change } => {
                let Some(file) = file_of(*change) else { continue };
                safe[*change] = Some(file) == through;
                done.entry(file).or_default().push((at, *change));
            }
            Event::Synced { file, since } if Some(*file) != never => {
                let done = done.entry(*file).or_default();
                done.retain(|(at, change)| {
                    let is_covered = at < since;
                    safe[*change] |= is_covered;
                    !is_covered
                });
            }
            _ => {}
        }
    }
    safe
}

fn write(content: &mut Vec<u8>, offset: usize, bytes: &[u8], end: usize, fate: Fate, random: &mut StdRng) {
    let piece_bytes = match fate {
        Fate::Kept | Fate::GrowthLost => bytes.len(),
        Fate::WritesLost if random.random() => bytes.len(),
        Fate::WritesLost => return,
        Fate::Torn(bytes) => bytes,
    };
    let mut at = 0;
    while at < bytes.len() {
        // Pieces end where those of the disk do.
        let next = ((offset + at) / piece_bytes + 1) * piece_bytes - offset;
        let to = if matches!(fate, Fate::Torn(_)) { next.min(bytes.len()) } else { bytes.len() };
        let is_kept = !matches!(fate, Fate::Torn(_)) || random.random();
        let until = (offset + to).min(end);
        if is_kept && offset + at < until {
            if content.len() < until {
                content.resize(until, 0);
            }
            content[offset + at..until].copy_from_slice(&bytes[at..until - offset]);
        }
        at = to;
    }
}
