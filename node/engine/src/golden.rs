//! Golden files for every format that the engine stores or hands to clients as a token.

use std::collections::BTreeSet;

use everlog_proto::api::history::v1::WorkflowExecutionStartedEventAttributes;
use everlog_state::{
    base::{
        codec::{self, Proto},
        token::TaskToken,
    },
    entity::entry::Entry,
    schedule::state::ScheduleState,
    semaphore::{self, SemaphoreKey, rows::List},
    task::Offer,
    testing::{Sampler, check_golden, check_golden_keys, golden_file},
    workflow::execution::Execution,
};
use everlog_types::{id::SlotId, time::Time};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::{
    base::limits::Limits,
    cluster::{self, decode_records, encode_records},
    entity::{
        event_log,
        quarantine::{self, Quarantine, QuarantineCommand},
    },
    standalone::{self, Standalone, StandaloneRun},
    testing::{MemoryTables, Scenario},
    visibility::{PageToken, Row, tally::Tally},
    workflow::nexus::callback::OperationRef,
};

macro_rules! path {
    ($name:literal) => {
        concat!(env!("CARGO_MANIFEST_DIR"), "/golden/", $name)
    };
}

/// Defines a test for each type that has its own `encode` and `decode`.
macro_rules! golden {
    ($($test:ident: $type:ty = $name:literal;)*) => {$(
        #[test]
        fn $test() {
            check_golden(path!($name), Sampler::make::<$type>, <$type>::encode, <$type>::decode);
        }
    )*};
}

golden! {
    marks_of_backups: everlog_state::base::backup_mark::BackupMark = "backup-mark-1.bin";
    marks_of_imports: everlog_state::workflow::import_marks::ImportMark = "import-mark-1.bin";
    commands_for_drafts: everlog_state::workflow::draft::DraftCommand = "draft-command-1.bin";
    audit_records: everlog_state::base::audit::AuditRecord = "audit-record-1.bin";
    heads_of_event_logs: event_log::Head = "event-log-head-1.bin";
    records_of_event_logs: event_log::Record = "event-log-record-1.bin";
    commands_for_event_logs: event_log::EventLogCommand = "event-log-command-1.bin";
    quarantines: Quarantine = "quarantine-1.bin";
    quarantine_commands: QuarantineCommand = "quarantine-command-1.bin";
    schedules: ScheduleState = "schedule-1.bin";
    standalone_executions: Standalone = "standalone-1.bin";
    rows_in_lists: Row = "list-row-1.bin";
    tallies: Tally = "tally-1.bin";
    tasks: Offer = "task-1.bin";
    slots_of_semaphores: semaphore::SemaphoreSlot = "semaphore-slot-1.bin";
    problem_counts: crate::derived::problem::rows::GroupCount = "problem-count-1.bin";
    footprints: crate::derived::footprint::Footprint = "footprint-1.bin";
    progress_of_rebuilds: crate::derived::Progress = "rebuild-progress-1.bin";
    steps_of_rebuilds: crate::derived::rebuild::RebuildStep = "rebuild-step-1.bin";
    task_tokens: TaskToken = "task-token-1.bin";
}

#[test]
fn entries_of_shards() {
    let make = |sampler: &mut Sampler| Entry {
        at: sampler.make(),
        parts: sampler.make(),
        audit_events: Vec::new(),
    };
    check_golden(path!("entry-1.bin"), make, Entry::encode, Entry::decode);
}

#[test]
fn records_of_the_cluster() {
    let make = Sampler::make::<Vec<cluster::Record>>;
    check_golden(
        path!("cluster-records-1.bin"),
        make,
        |records| encode_records(records),
        decode_records,
    );
}

#[test]
fn entries_of_earlier_formats() {
    use everlog_state::{entity::Part, testing::read_golden};

    let entries = read_golden(path!("format-20/entry-1.bin"), Entry::decode);
    assert!(entries.iter().flat_map(|it| &it.parts).any(|it| matches!(it, Part::Deployment(_))));

    for path in [path!("format-20/cluster-records-1.bin"), path!("format-21/cluster-records-1.bin")]
    {
        let records = read_golden(path, decode_records);
        assert!(records.iter().flatten().any(|it| matches!(it, cluster::Record::Batch(_))));
    }
}

/// The files as they were before a later format extended them.
#[test]
fn samples_of_earlier_formats() {
    use everlog_state::{testing::read_golden, workflow::draft::DraftCommand};

    for directory in [path!("format-22"), path!("format-23")] {
        read_golden(&format!("{directory}/cluster-records-1.bin"), decode_records);
    }
    for directory in [path!("format-22"), path!("format-23"), path!("format-24")] {
        read_golden(&format!("{directory}/draft-command-1.bin"), DraftCommand::decode);
        read_golden(&format!("{directory}/entry-1.bin"), Entry::decode);
        read_golden(&format!("{directory}/execution-1.bin"), Execution::decode);
    }
    read_golden(path!("format-22/event-log-command-1.bin"), event_log::EventLogCommand::decode);
    read_golden(path!("format-23/quarantine-command-1.bin"), QuarantineCommand::decode);
    read_golden(path!("format-24/standalone-1.bin"), Standalone::decode);
    read_golden(path!("format-24/task-token-1.bin"), TaskToken::decode);
}

#[test]
fn states_of_runs() {
    let make = |sampler: &mut Sampler| Execution {
        start: Proto(WorkflowExecutionStartedEventAttributes { attempt: 1, ..Default::default() })
            .into(),
        origin: sampler.make(),
        tasks: sampler.make(),
        activities: sampler.make(),
        timers: sampler.make(),
        children: sampler.make(),
        externals: sampler.make(),
        parent: sampler.make(),
        requests: sampler.make(),
        visible: sampler.make(),
        pauses: sampler.make(),
        builds: sampler.make(),
        versioning: sampler.make(),
        updates: sampler.make(),
        resets: sampler.make(),
        nexus: sampler.make(),
        claim: sampler.make(),
        ..sampler.make()
    };
    check_golden(path!("execution-1.bin"), make, Execution::encode, Execution::decode);
}

#[test]
fn tokens_of_pages() {
    let decode = |bytes: &[u8]| PageToken::decode(bytes).map(|token| token.expect("a token"));
    check_golden(path!("page-token-1.bin"), Sampler::make::<PageToken>, PageToken::encode, decode);
}

#[test]
fn tokens_of_operations() {
    let encode = |operation: &OperationRef| operation.encode().into_bytes();
    let decode = |bytes: &[u8]| {
        OperationRef::decode(std::str::from_utf8(bytes).expect("a text")).ok_or("no token")
    };
    check_golden(path!("operation-token-1.bin"), Sampler::make::<OperationRef>, encode, decode);
}

/// Keys that the log below does not produce. Deployments, event logs and the cluster check their
/// own.
#[test]
fn keys_of_rows() {
    let make = |sampler: &mut Sampler| -> Vec<Vec<u8>> {
        let (run, at): (StandaloneRun, Time) = (sampler.make(), sampler.make());
        let limit = SemaphoreKey::new(&"namespace".into(), "limit");
        let place = semaphore::rows::position(&sampler.make());
        vec![
            quarantine::row_key(&sampler.make()),
            everlog_state::base::audit::row_key(SlotId::new(7), at),
            semaphore::rows::key(&limit, List::Holding, &place),
            semaphore::rows::key(&limit, List::Waiting, &place),
            semaphore::rows::wake_key(&limit),
            everlog_state::standalone::rows::current_key(&run.key()),
            everlog_state::standalone::rows::state_key(&run),
            everlog_state::standalone::rows::wake_key(at, &run),
            standalone::list::list_start(run.slot().block(), run.kind, &"namespace".into()),
        ]
    };
    let decode = |bytes: &[u8]| codec::decode::<Vec<Vec<u8>>>(0, 1, bytes);
    check_golden(path!("row-keys-1.bin"), make, |keys| codec::encode(0, 1, keys), decode);
}

/// A scenario that covers many kinds of records.
const SCENARIO: &str = "
    start     order retry=1s,2
    take      order
    finish    order activity=a
    take-activity order
    signal    order paid
    fail-activity order a no
    pause-workflow order
    unpause-workflow order
    take      order
    finish    order timer=t1,60s
    send-update order change
    take      order
    finish    order accept=change respond=change
    signal    order again
    take      order
    fail-task order
    take      order
    finish    order child=parcel
    take      parcel
    finish    parcel complete=done
    take      order
    finish    order operation=ship,s2c:100s
    handle    order pack
    take      pack
    finish    pack complete=packed
    reset     order 4
    take      order
    finish    order activity=b
    cancel    order
    schedule  job every=60s
    wait      200s
    terminate order
";

#[derive(Serialize, Deserialize)]
struct Log {
    entries: Vec<ByteBuf>,
    executions: Vec<ByteBuf>,
}

/// Decisions may change between releases, but applying an old log must always give the same states.
#[test]
fn an_old_log_leads_to_the_same_states() {
    let written = || {
        let mut scenario = Scenario::new(Limits::default());
        SCENARIO
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty())
            .for_each(|line| scenario.step(line));
        let executions =
            scenario.tables.executions().iter().map(|state| state.encode().into()).collect();
        let entries = std::mem::take(&mut scenario.log).into_iter().map(ByteBuf::from).collect();
        codec::encode(0, 1, &Log { entries, executions })
    };
    let log: Log = codec::decode(0, 1, &golden_file(path!("log-1.bin"), written)).expect("a log");
    let mut tables = MemoryTables::default();
    let mut keys = BTreeSet::new();
    for entry in &log.entries {
        tables.apply(&Entry::decode(entry).expect("an entry")).expect("it applies");
        keys.extend(tables.rows().keys().cloned());
    }
    let states: Vec<Execution> =
        log.executions.iter().map(|state| Execution::decode(state).expect("a state")).collect();
    assert!(
        states.len() > 3 && tables.executions() == states,
        "applying old records gives different states"
    );
    // When regenerating the log, delete this file too.
    check_golden_keys(path!("log-keys-1.bin"), keys);
}
