//! A sink that appends events to a JSON Lines file. After a crash, the last complete line gives the
//! cursor to resume from.

use std::{
    fs::File,
    io::{BufRead as _, BufReader, Seek as _, SeekFrom, Write as _},
    path::Path,
};

use anyhow::{Context, Result};
use everlog_proto::events::v1::Event;
use everlog_raft_store::disk::private;

use super::{Checkpoint, Sink, lines};

pub(super) struct FileSink(File);

#[derive(serde::Deserialize)]
struct Line {
    cursor: String,
}

impl FileSink {
    pub(super) fn open(path: &Path) -> Result<FileSink> {
        let file = private::options().read(true).append(true).create(true).open(path);
        let file = file.with_context(|| format!("cannot open {}", path.display()))?;
        file.try_lock()
            .with_context(|| format!("another consumer writes to {}", path.display()))?;
        Ok(FileSink(file))
    }
}

#[tonic::async_trait]
impl Sink for FileSink {
    fn recover(&mut self, checkpoint: &mut Checkpoint) -> Result<()> {
        if self.0.metadata()?.len() < checkpoint.offset {
            // The file was rotated.
            checkpoint.offset = 0;
        }

        let mut reader = BufReader::new(&self.0);
        let mut line = Vec::new();
        reader.seek(SeekFrom::Start(checkpoint.offset))?;
        while reader.read_until(b'\n', &mut line)? > 0 && line.ends_with(b"\n") {
            let event = serde_json::from_slice(&line);
            let Line { cursor } = event
                .with_context(|| format!("the file has no event at byte {}", checkpoint.offset))?;
            *checkpoint = Checkpoint { cursor, offset: checkpoint.offset + line.len() as u64 };
            line.clear();
        }

        anyhow::ensure!(
            line.first().is_none_or(|first| *first == b'{'),
            "the file does not end with an event"
        );
        // Truncate a torn line.
        self.0.set_len(checkpoint.offset)?;
        Ok(self.0.sync_data()?)
    }

    async fn deliver(&mut self, events: &[Event], checkpoint: &mut Checkpoint) -> Result<()> {
        self.0.write_all(lines(events)?.as_bytes())?;
        self.0.sync_data()?;
        checkpoint.offset = self.0.metadata()?.len();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_consumer_resumes_after_the_last_complete_line() {
        let dir = tempfile::tempdir().unwrap();
        let (path, whole) = (dir.path().join("events"), "{\"cursor\":\"a\"}\n{\"cursor\":\"b\"}\n");
        let recovered = |text: &str, offset| {
            std::fs::write(&path, text).unwrap();
            let mut checkpoint = Checkpoint { cursor: "saved".into(), offset };
            let outcome = FileSink::open(&path).unwrap().recover(&mut checkpoint);
            (outcome.ok().map(|()| checkpoint.cursor), std::fs::read_to_string(&path).unwrap())
        };
        let torn = format!("{whole}{{\"cursor\":\"c");
        for (offset, cursor) in [(0, "b"), (15, "b"), (30, "saved"), (1_000, "b")] {
            assert_eq!(recovered(&torn, offset), (Some(cursor.into()), whole.into()), "{offset}");
        }
        assert_eq!(recovered("", 30), (Some("saved".into()), String::new()));
        for foreign in ["notes", "notes\n"] {
            assert_eq!(recovered(foreign, 0), (None, foreign.into()));
        }
    }
}
