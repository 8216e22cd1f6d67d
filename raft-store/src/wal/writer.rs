//! The log writer: the single thread that performs group commits and rolls over to new segments.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use super::{
    SMALL_SEGMENT_BYTES, Shared,
    queue::Pending,
    record::{self, Head, Kind, NO_GROUP},
    segment::{self, Location, Segment},
};
use crate::{
    LogFailure,
    mutant::{self, Bug},
    threads::{self, JoinHandle},
};

/// Maximum commit delay: the time that the writer waits for a batch to fill.
const COMMIT_DELAY_MAX: Duration = Duration::from_micros(300);
/// The delay is also limited to the duration of the last commit divided by this.
const COMMIT_DELAY_DIVISOR: u32 = 4;
/// There is no delay unless the last batch had at least this many records.
const COMMIT_DELAY_RECORDS_MIN: u64 = 8;

/// The Raft metadata and chain hash of a group. Repeated in every segment's preamble, so that older
/// segments can be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupMeta {
    pub(crate) chain: u64,
    pub(crate) vote: Option<Vec<u8>>,
    pub(crate) purged: Option<(u64, Vec<u8>)>,
    pub(crate) committed: Option<(u64, Vec<u8>)>,
}

impl GroupMeta {
    /// Updates the metadata from a vote, purge, commit or reset record.
    pub(crate) fn update(&mut self, head: &Head, body: &[u8]) {
        match head.kind {
            Kind::Vote => self.vote = Some(body.to_vec()),
            Kind::Purge => self.purged = Some((head.index, body.to_vec())),
            Kind::Committed => self.committed = Some((head.index, body.to_vec())),
            Kind::Reset => (self.purged, self.committed) = (None, None),
            Kind::Entry | Kind::Truncate | Kind::Begin | Kind::Moved => {}
        }
    }
}

/// Closes the log when the writer exits or panics.
struct Closing(Arc<Shared>);

impl Drop for Closing {
    fn drop(&mut self) {
        let panicked = thread::panicking();
        self.0.queue.reject(&if panicked {
            LogFailure::WriterPanicked
        } else {
            LogFailure::Closed
        });
        self.0.preallocator.close();
    }
}

pub(crate) struct Writer {
    pub(crate) shared: Arc<Shared>,
    /// The active segment and its write offset. `None` before the first write.
    pub(crate) current: Option<(Arc<Segment>, u64)>,
    pub(crate) meta: BTreeMap<u64, GroupMeta>,
}

impl Writer {
    pub(crate) fn start(self) -> io::Result<JoinHandle<()>> {
        threads::spawn("log-writer", move || self.run())
    }

    fn run(mut self) {
        // However this thread exits, all waiters must be woken.
        let _closing = Closing(self.shared.clone());

        let mut pending = Pending::default();
        let mut wanted_bytes = 0;
        let mut timeout = Duration::ZERO;
        while self.shared.queue.take(&mut pending, wanted_bytes, timeout) {
            if let Some(why) = self.shared.queue.rejects() {
                pending.fail(&why);
                continue;
            }
            if pending.records.is_empty() && !self.should_roll() {
                // Only barriers are queued, and all earlier records are durable.
                complete(&mut pending, 0, 0);
                continue;
            }

            let began = Instant::now();
            match self.write(&mut pending) {
                Ok((segment, base)) => complete(&mut pending, segment, base),
                Err(error) => {
                    tracing::error!(%error, "cannot write to the log; it accepts no more writes");
                    let why = LogFailure::Io(error.into());
                    self.shared.queue.reject(&why);
                    pending.fail(&why);
                }
            }

            let is_busy = pending.count >= COMMIT_DELAY_RECORDS_MIN;
            wanted_bytes = if is_busy { pending.records.len() / 4 * 3 } else { 0 };
            timeout = COMMIT_DELAY_MAX.min(began.elapsed() / COMMIT_DELAY_DIVISOR);
            pending.clear();
        }
    }

    fn should_roll(&self) -> bool {
        let roll_to = self.shared.roll_to.load(Ordering::Acquire);
        self.current.as_ref().is_some_and(|(segment, _)| segment.number < roll_to)
    }

    /// Writes and syncs a batch. Returns the segment and the offset of its first record.
    fn write(&mut self, pending: &mut Pending) -> io::Result<(u64, u64)> {
        let bytes = pending.records.len() as u64;
        let fits = |(segment, at): &(Arc<Segment>, u64)| {
            at + bytes <= segment.capacity() && !self.should_roll()
        };
        let (segment, batch, preamble) = match self.current.clone().filter(fits) {
            Some((segment, at)) => (segment, at, Vec::new()),
            None => {
                let preamble = self.preamble();
                (self.roll(preamble.len() as u64 + bytes)?, 0, preamble)
            }
        };

        let base = batch + preamble.len() as u64;
        assert!(base + bytes <= segment.capacity(), "a batch fits in its segment");
        self.seal(&mut pending.records, batch)?;
        if preamble.is_empty() {
            segment.append(batch, &pending.records)?;
        } else {
            segment.append(batch, &[&preamble[..], &pending.records].concat())?;
        }
        if mutant::is(Bug::EarlyAck) {
            complete(pending, segment.number, base);
        }
        self.sync(&segment)?;

        if batch == 0 {
            // Older segments may be deleted only now that the preamble of this one is durable.
            self.shared.segments.lock().insert(segment.number, segment.clone());
        }
        let end = base + bytes;
        if segment::position(end) > segment.bytes / 2 {
            self.shared.preallocator.request();
        }

        let metrics = &self.shared.metrics;
        metrics.records.fetch_add(pending.count, Ordering::Relaxed);
        metrics.batches.fetch_add(1, Ordering::Relaxed);
        metrics.bytes.fetch_add(end - batch, Ordering::Relaxed);

        let number = segment.number;
        self.current = Some((segment, end));
        *self.shared.durable_end.lock() = (number, end);
        Ok((number, base))
    }

    /// Links each record into its group's hash chain and computes its checksum.
    fn seal(&mut self, mut records: &mut [u8], batch: u64) -> io::Result<()> {
        while let Some(size) = record::size(records) {
            let (sealed, rest) = records.split_at_mut(size);
            let head = record::head(sealed).expect("a queued record has a valid header");
            let meta = self.meta.entry(head.group).or_default();
            meta.chain = record::seal(sealed, meta.chain, batch);
            meta.update(&head, &sealed[record::HEADER_BYTES..]);
            records = rest;
        }

        if !records.is_empty() {
            // Recovery would report an unsealed record as damage.
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the queue holds a malformed record",
            ));
        }
        Ok(())
    }

    /// Takes the next segment, and makes sure that it can hold `bytes` bytes of records.
    fn roll(&self, bytes: u64) -> io::Result<Arc<Segment>> {
        let mut segment = self.shared.preallocator.take()?;
        if let Some((active, _)) = &self.current {
            assert_eq!(segment.number, active.number + 1, "segments have consecutive numbers");
        }

        if self.should_roll() {
            segment.bytes = segment.bytes.min(SMALL_SEGMENT_BYTES);
            segment.file.set_bytes(segment.bytes)?;
            // The file may be recycled, and an idle log would keep its old payloads forever.
            segment.file.preallocate(segment::HEADER_BYTES, segment.bytes)?;
        }

        if bytes > segment.capacity() {
            segment.file.preallocate(segment.bytes, segment::size_for(bytes))?;
            segment.bytes = segment::size_for(bytes);
        }
        Ok(Arc::new(segment))
    }

    /// The records with which a segment starts. They and the first batch are one write.
    fn preamble(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut put = |group: u64, kind: Kind, index: u64, body: &[u8], chain: u64| {
            let start = record::begin(&mut out, &Head { group, kind, term: 0, index });
            out.extend_from_slice(body);
            record::end(&mut out, start);
            record::seal(&mut out[start..], chain, 0)
        };

        for (&group, meta) in &mut self.meta {
            put(group, Kind::Begin, 0, &[], meta.chain);
            if let Some(vote) = &meta.vote
                && !mutant::is(Bug::LostVote)
            {
                meta.chain = put(group, Kind::Vote, 0, vote, meta.chain);
            }
            if let Some((index, body)) = &meta.purged {
                meta.chain = put(group, Kind::Purge, *index, body, meta.chain);
            }
            if let Some((index, body)) = &meta.committed {
                meta.chain = put(group, Kind::Committed, *index, body, meta.chain);
            }
        }
        put(NO_GROUP, Kind::Begin, 0, &[], 0);
        out
    }

    /// The sync on which durability rests. A mutant omits it, and the power-cut test must notice.
    fn sync(&self, segment: &Segment) -> io::Result<()> {
        let began = Instant::now();
        let synced = if mutant::is(Bug::NoSync) { Ok(()) } else { segment.file.sync_data() };

        let metrics = &self.shared.metrics;
        metrics.sync_micros.fetch_add(began.elapsed().as_micros() as u64, Ordering::Relaxed);
        metrics.syncs.fetch_add(1, Ordering::Relaxed);
        synced
    }
}

/// Runs the callbacks in order, each with the location of its first record.
fn complete(pending: &mut Pending, segment: u64, base: u64) {
    for waiter in pending.waiters.drain(..) {
        let record = &pending.records[waiter.at..];
        // A barrier has no record.
        let bytes = record::size(record).unwrap_or_default() as u32;
        (waiter.done)(Ok(Location { segment, offset: base + waiter.at as u64, bytes }));
    }
}
