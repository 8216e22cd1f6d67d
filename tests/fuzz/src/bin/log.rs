//! Recovery of a corrupted log segment never panics, and never returns an entry that was not written.

#![no_main]

use std::sync::Arc;

use everlog_fuzz::store::{ENTRIES, Edit, GROUP, LOG_DIR, RUNTIME, RowPerEntry, open_corrupted, value};

libfuzzer_sys::fuzz_target!(|edits: Vec<Edit>| {
    let Some(store) = open_corrupted(LOG_DIR, &edits) else { return };
    if let Ok(_group) = store.group(GROUP, Arc::new(RowPerEntry)) {
        for index in 0..ENTRIES {
            match RUNTIME.block_on(store.entry(GROUP, index)) {
                Ok(entry) => assert_eq!(entry, (1, Some(value(index)))),
                Err(error) => assert!(!edits.is_empty(), "entry {index} of the valid log: {error}"),
            }
        }
    }
    let _ = store.close();
});
