//! An object: lines of JSON about runs that closed on one day.
//!
//! It is a sequence of gzip members, called *frames*. Any tool reads it as one file, and a ranged
//! request reads one frame.

use std::{
    io::{self, Read as _, Write as _},
    ops::Range,
};

use everlog_common::random;
use everlog_types::time::Time;
use flate2::{Compression, read::MultiGzDecoder, write::GzEncoder};
use serde::{Serialize, de::DeserializeOwned};

use super::store::Files;

const SUFFIX: &str = ".jsonl.gz";
const SECOND_NANOS: i64 = 1_000_000_000;
/// A frame and an object end after the line that reaches these sizes, before compression.
const FRAME_BYTES: usize = 256 << 10;
const OBJECT_BYTES: usize = 16 << 20;
/// The fastest level with dynamic Huffman codes, which undo the growth through base64.
const LEVEL: Compression = Compression::new(2);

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
    pub(super) fn parse(name: &str) -> Option<ObjectId> {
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

    fn path(&self, files: &Files) -> String {
        let ObjectId { batch: Time(batch), nonce, first_second, last_second } = self;
        let day = day_dir(self.first_close());
        format!("{}/{day}/{first_second}_{last_second}_{batch}_{nonce:08x}{SUFFIX}", files.dir)
    }
}

impl Frames {
    /// Reads the lines. There are none if the object has been deleted, as by a lifecycle rule.
    pub(super) fn read<L: DeserializeOwned>(&self, files: &Files) -> io::Result<Vec<L>> {
        let path = self.object.path(files);
        let offset = u64::from(self.offset);
        let compressed = match files.store.read(&path, offset..offset + u64::from(self.bytes)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            read => read?,
        };

        let damaged = |error: io::Error| io::Error::other(format!("{path} is damaged: {error}"));
        let mut lines = Vec::new();
        MultiGzDecoder::new(&compressed[..]).read_to_end(&mut lines).map_err(damaged)?;
        let lines = serde_json::Deserializer::from_slice(&lines).into_iter();
        lines.collect::<Result<_, _>>().map_err(|error| damaged(error.into()))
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

    /// Adds a line about a run. The close times must not decrease.
    pub(super) fn append(&mut self, closed: Time, tag: T, line: &impl Serialize) -> io::Result<()> {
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

        serde_json::to_writer(&mut self.frame, line)?;
        self.frame.push(b'\n');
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

        for (_, frame) in &mut self.tagged[self.framed.clone()] {
            frame.object = self.id;
        }
        self.framed.start = self.framed.end;
        self.object.clear();
        self.line_bytes = 0;
        Ok(())
    }
}
