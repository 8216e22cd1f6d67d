//! An object: lines of JSON about runs that closed on one day.
//!
//! It is a sequence of gzip members, called *frames*. Any tool reads it as one file, and a ranged
//! request reads one frame.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, ErrorKind, Read, Write as _},
    ops::Range,
    sync::Arc,
};

use bytes::{Buf as _, Bytes};
use everlog_common::random;
use everlog_types::time::Time;
use flate2::{Compression, bufread::GzDecoder, write::GzEncoder};
use serde::{Deserialize, Serialize};

use crate::store::Store;

const SUFFIX: &str = ".jsonl.gz";
const SECOND_NANOS: i64 = 1_000_000_000;
/// A frame and an object end after the line that reaches these sizes, before compression.
const FRAME_BYTES: usize = 256 << 10;
const OBJECT_BYTES: usize = 16 << 20;
/// The fastest level with dynamic Huffman codes, which undo the growth through base64.
const LEVEL: Compression = Compression::new(2);
/// The compressed bytes that a reader holds.
const PIECE_BYTES: u32 = 1 << 20;

/// The files of one dataset of one namespace.
#[derive(Clone)]
pub(super) struct Files {
    pub store: Arc<dyn Store>,
    /// The directory of the objects. That of the index is beside it.
    pub dir: String,
}

impl Files {
    /// The whole objects in a [`day_dir`].
    pub(super) fn objects_of(&self, day: &str) -> io::Result<Vec<Frames>> {
        let whole = |(name, bytes): (String, Option<u64>)| {
            let object = ObjectId::parse(&name)?;
            Some(Frames { object, offset: 0, bytes: u32::try_from(bytes?).ok()? })
        };
        Ok(self.store.list(&format!("{}/{day}", self.dir))?.into_iter().filter_map(whole).collect())
    }

    /// The whole objects that can have runs that closed at these times.
    pub(super) fn objects_at(&self, times: &BTreeSet<Time>) -> io::Result<Vec<Frames>> {
        let mut objects = Vec::new();
        for day in BTreeSet::from_iter(times.iter().copied().map(day_dir)) {
            objects.extend(self.objects_of(&day)?);
        }
        objects.retain(|it| {
            let first = times.range(it.object.first_close()..).next();
            first.is_some_and(|first| *first <= it.object.last_close())
        });
        Ok(objects)
    }
}

/// The name of an object.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ObjectId {
    /// The time at which its batch began.
    pub batch: Time,
    pub nonce: u32,
    /// The first and the last close time of its runs, in seconds since the Unix epoch.
    pub first_second: i64,
    pub last_second: i64,
}

/// A range of bytes of an object that consists of whole frames.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Frames {
    pub object: ObjectId,
    pub offset: u32,
    pub bytes: u32,
}

/// The name of the directory with the runs that closed at this time.
pub(super) fn day_dir(closed: Time) -> String {
    format!("day={}", &closed.rfc3339_millis()[.."2027-01-02".len()])
}

impl ObjectId {
    fn parse(name: &str) -> Option<ObjectId> {
        let parts: Vec<&str> = name.strip_suffix(SUFFIX)?.split('_').collect();
        let [first_second, last_second, batch, nonce] = parts[..] else { return None };
        Some(ObjectId {
            batch: Time(batch.parse().ok()?),
            nonce: u32::from_str_radix(nonce, 16).ok()?,
            first_second: first_second.parse().ok()?,
            last_second: last_second.parse().ok()?,
        })
    }

    /// No run of the object has closed before or after these times.
    pub(super) fn first_close(&self) -> Time {
        Time(self.first_second.saturating_mul(SECOND_NANOS))
    }

    pub(super) fn last_close(&self) -> Time {
        Time(self.last_second.saturating_mul(SECOND_NANOS).saturating_add(SECOND_NANOS - 1))
    }

    pub(super) fn path(&self, files: &Files) -> String {
        let ObjectId { batch: Time(batch), nonce, first_second, last_second } = self;
        let day = day_dir(self.first_close());
        format!("{}/{day}/{first_second}_{last_second}_{batch}_{nonce:08x}{SUFFIX}", files.dir)
    }
}

/// The lines of one frame.
pub(super) struct Frame {
    pub place: Frames,
    pub text: Vec<u8>,
}

impl Frame {
    pub(super) fn raw_lines(&self) -> impl Iterator<Item = &[u8]> {
        self.text.split_inclusive(|byte| *byte == b'\n')
    }

    /// Parses each line on its own, so that a bad one hides no other.
    pub(super) fn lines<'a, L: Deserialize<'a>>(
        &'a self,
    ) -> impl Iterator<Item = serde_json::Result<L>> {
        self.raw_lines().map(serde_json::from_slice)
    }
}

impl Frames {
    /// Reads one frame after the other. There are none if the object has been deleted, as by a
    /// lifecycle rule. Damage gives [`ErrorKind::InvalidData`].
    pub(super) fn read(&self, files: &Files, mut each: impl FnMut(Frame)) -> io::Result<()> {
        let path = &self.object.path(files);
        let end = self.offset + self.bytes;
        let unread = self.offset..end;
        let mut pieces = Pieces { files, path, unread, piece: Bytes::new(), failure: None };

        loop {
            files.store.proceed()?;
            let offset = pieces.offset();
            let mut text = Vec::new();
            let read = GzDecoder::new(&mut pieces).read_to_end(&mut text);
            match (read, pieces.failure.take()) {
                (_, Some(failure)) if failure.kind() == ErrorKind::NotFound => return Ok(()),
                (_, Some(failure)) => return Err(failure),
                (Err(error), None) => return Err(damaged(path, error)),
                (Ok(_), None) => {}
            }

            each(Frame {
                place: Frames { offset, bytes: pieces.offset() - offset, ..*self },
                text,
            });
            if pieces.offset() == end {
                return Ok(());
            }
        }
    }
}

/// Logs the damage of a file, and returns it as an error.
pub(super) fn damaged(path: &str, why: impl std::fmt::Display) -> io::Error {
    tracing::error!(path, %why, "a file of the archive is damaged; restore it from a copy");
    io::Error::new(ErrorKind::InvalidData, format!("{path} is damaged: {why}"))
}

/// A range of a file, read in pieces.
struct Pieces<'a> {
    files: &'a Files,
    path: &'a str,
    unread: Range<u32>,
    piece: Bytes,
    /// The error of the store, which has ended the range early.
    failure: Option<io::Error>,
}

impl Pieces<'_> {
    fn offset(&self) -> u32 {
        self.unread.start - self.piece.len() as u32
    }
}

impl BufRead for Pieces<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.piece.is_empty() && !self.unread.is_empty() && self.failure.is_none() {
            let end = self.unread.end.min(self.unread.start.saturating_add(PIECE_BYTES));
            match self.files.store.read(self.path, self.unread.start.into()..end.into()) {
                Ok(piece) => {
                    self.unread.start += piece.len() as u32;
                    self.piece = piece;
                }
                Err(error) => self.failure = Some(error),
            }
        }
        Ok(&self.piece)
    }

    fn consume(&mut self, bytes: usize) {
        self.piece.advance(bytes);
    }
}

impl Read for Pieces<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let bytes = self.fill_buf()?.read(into)?;
        self.consume(bytes);
        Ok(bytes)
    }
}

/// Writes the lines of one batch into objects. Each line has a tag, which comes back with its
/// frame.
pub(super) struct Writer<'a, T> {
    files: &'a Files,
    /// The open object, its compressed frames, and the size of their lines.
    id: ObjectId,
    object: Vec<u8>,
    line_bytes: usize,
    /// The lines of the open frame.
    frame: Vec<u8>,
    tagged: Vec<(T, Frames)>,
    /// The lines of `tagged` that are in the open object, but not in the open frame.
    framed: Range<usize>,
}

impl<'a, T> Writer<'a, T> {
    pub(super) fn new(files: &'a Files, batch: Time) -> Writer<'a, T> {
        Writer {
            files,
            id: ObjectId { batch, ..ObjectId::default() },
            object: Vec::new(),
            line_bytes: 0,
            frame: Vec::new(),
            tagged: Vec::new(),
            framed: 0..0,
        }
    }

    /// Adds lines about a run, all to one frame. The close times must not decrease.
    pub(super) fn append(
        &mut self,
        closed: Time,
        tag: T,
        lines: impl IntoIterator<Item: Serialize>,
    ) -> io::Result<()> {
        const DAY_SECONDS: i64 = 24 * 60 * 60;

        let second = closed.0.div_euclid(SECOND_NANOS);
        let is_new_day =
            second.div_euclid(DAY_SECONDS) != self.id.first_second.div_euclid(DAY_SECONDS);
        if is_new_day || self.line_bytes >= OBJECT_BYTES {
            self.end_object()?;
        }
        if self.tagged.len() == self.framed.start {
            self.id.first_second = second;
        }
        assert!(second >= self.id.first_second, "lines are in the order of their close times");
        self.id.last_second = second;

        for line in lines {
            serde_json::to_writer(&mut self.frame, &line)?;
            self.frame.push(b'\n');
        }
        self.tagged.push((tag, Frames::default()));
        if self.frame.len() >= FRAME_BYTES {
            self.end_frame()?;
        }
        Ok(())
    }

    /// Makes all lines durable, and returns their tags and frames.
    pub(super) fn finish(mut self) -> io::Result<Vec<(T, Frames)>> {
        self.end_object()?;
        Ok(self.tagged)
    }

    fn end_frame(&mut self) -> io::Result<()> {
        if self.frame.is_empty() {
            return Ok(());
        }

        let offset = self.object.len();
        let mut encoder = GzEncoder::new(&mut self.object, LEVEL);
        encoder.write_all(&self.frame)?;
        encoder.finish()?;

        let end = u32::try_from(self.object.len()).expect("a line has at most a page of events");
        for (_, frame) in &mut self.tagged[self.framed.end..] {
            frame.offset = offset as u32;
            frame.bytes = end - frame.offset;
        }
        self.framed.end = self.tagged.len();
        self.line_bytes += self.frame.len();
        self.frame.clear();
        Ok(())
    }

    fn end_object(&mut self) -> io::Result<()> {
        self.end_frame()?;
        if self.object.is_empty() {
            return Ok(());
        }

        self.id.nonce = random::seed() as u32;
        let path = self.id.path(self.files);
        let bytes = self.object.len() as u64;
        self.files.store.create(&path, bytes, &mut |file| file.write_all(&self.object))?;
        if self.files.store.read(&path, 0..bytes)? != self.object {
            self.files.store.delete(&path)?;
            return Err(io::Error::other(format!("{path} does not read back as it was written")));
        }

        for (_, frame) in &mut self.tagged[self.framed.clone()] {
            frame.object = self.id;
        }
        self.framed.start = self.framed.end;
        self.object.clear();
        self.line_bytes = 0;
        Ok(())
    }
}
