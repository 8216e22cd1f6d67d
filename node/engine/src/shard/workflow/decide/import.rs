//! Imports a run, and determines its position among the runs of its workflow id. Discards the copy
//! of one.

use everlog_state::{
    base::reject::Reject,
    workflow::{
        apply::apply,
        import_marks::ImportMark,
        record::{InternalRecord, Record},
    },
};

use super::{RunChanges, current_transaction, find_run};
use crate::{
    base::context::DecisionContext,
    shard::{
        StateReader,
        actors::Batch,
        proposer::validate,
        workflow::{Run, Workflow},
    },
    workflow::{
        decide::{
            import::{self, Import},
            reset,
        },
        leader_state::LeaderState,
        reply::Reply,
        transaction::Transaction,
    },
};

impl Batch<RunChanges> {
    pub(super) fn import(
        &mut self,
        workflow: &mut Workflow,
        import: &Import,
        ctx: &DecisionContext<'_>,
        reader: &dyn StateReader,
    ) -> Result<Reply, Reject> {
        let key = workflow.key.run(&import.run_id);
        let mut new = import::begin(ctx, key.clone(), import)?;
        validate(&new.records)?;

        if let Some(run) = workflow.load(&key.run_id, reader) {
            if run.execution.deleted {
                return Err(Reject::Unavailable("the run is being deleted, please retry".into()));
            }
            import::check_repeated(&self.events(&key, reader)?, import)?;
            return Ok(Reply::Imported { is_new: false });
        }

        let has_mark = |mark: ImportMark| reader.row(&mark.key()).is_some();
        if has_mark(ImportMark::of_run(&key)) {
            // A standby namespace must have every run that it accepts.
            return match import.revision {
                None => Ok(Reply::Imported { is_new: false }),
                Some(_) => Err(Reject::AlreadyExists(
                    "the run was imported before, and has closed and expired in this cluster"
                        .into(),
                )),
            };
        }

        let run = &new.execution;
        let current = current_transaction(workflow, ctx).map(|tx| tx.execution);
        if let Some(current) =
            current.as_ref().filter(|current| current.is_running() && run.is_running())
        {
            return Err(Reject::AlreadyExists(format!(
                "the run {} has this workflow id",
                current.run_id()
            )));
        }

        // The source cluster continues without workers: after a timeout it starts its own retries
        // and cron runs.
        let chain = &run.start.first_execution_run_id;
        let of_chain = current
            .as_ref()
            .filter(|it| !chain.is_empty() && it.start.first_execution_run_id == *chain);
        let is_chain_here = of_chain.is_some();
        let has_ended_here = run.resets.copied.is_empty()
            && of_chain.is_some_and(|it| {
                !it.is_running() && it.new_run_id.is_empty() && !it.is_ended_by_reset()
            });
        // The mark tells the same of a chain whose last run has expired, or is no longer current.
        let was_here =
            run.resets.copied.is_empty() && ImportMark::of_chain(run).is_some_and(has_mark);
        if (has_ended_here || was_here) && run.is_running() {
            return Err(Reject::AlreadyExists(
                "the workflow has closed in this cluster but is still running in the source cluster".into(),
            ));
        }

        let is_superseded = !run.is_running()
            && (has_ended_here
                || current.is_some_and(|current| {
                    current.is_running() || current.start_time > run.start_time
                }));

        // Children report to the run that started them, so that run must exist and point to its
        // reset successor.
        if run.is_running() {
            for (initiated_event_id, _) in run.children.iter() {
                let starter = run.writer_of(*initiated_event_id);
                if starter != run.run_id() && find_run(workflow, starter, reader).is_err() {
                    return Err(Reject::FailedPrecondition(format!(
                        "import {starter} first: it has started a child"
                    )));
                }
            }
        }

        if !is_superseded {
            for copied in &run.resets.copied {
                let base = find_run(workflow, &copied.run_id, reader)
                    .ok()
                    .and_then(|id| workflow.runs.get(&id));
                if let Some(base) = base {
                    let mut tx =
                        Transaction::new(ctx, base.execution.clone(), base.leader_state.clone());
                    reset::record_in_base(&mut tx, &import.run_id, &import.run_id);
                    self.accept(workflow, tx, false);
                }
            }
        }

        if is_superseded && is_chain_here {
            // The parent is notified by the run that is already here.
            let notified = Record::Internal(InternalRecord::ParentNotified);
            apply(&mut new.execution, &notified);
            new.records.push(notified);
        }
        if is_superseded {
            new.records.push(Record::Internal(InternalRecord::Superseded));
            workflow
                .runs
                .insert(key.run_id, Run::new(new.execution.clone(), LeaderState::default()));
            self.keep(workflow, new.execution, new.leader_state, new.records);
        } else {
            self.begin(workflow, new);
        }
        Ok(Reply::Imported { is_new: true })
    }

    pub(super) fn discard(
        &mut self,
        workflow: &mut Workflow,
        run_id: &str,
        ctx: &DecisionContext<'_>,
        reader: &dyn StateReader,
    ) -> Result<Reply, Reject> {
        let Some(run) = workflow.load(run_id, reader).filter(|run| !run.execution.deleted) else {
            return Ok(Reply::Done);
        };
        if run.execution.origin.source_revision.is_none() {
            return Err(Reject::FailedPrecondition(
                "the run is not a copy: it exists only here".into(),
            ));
        }

        let mut tx = Transaction::new(ctx, run.execution.clone(), run.leader_state.clone());
        tx.record(InternalRecord::DeletionRequested);
        tx.record(InternalRecord::Deleted);
        self.accept(workflow, tx, false);
        Ok(Reply::Done)
    }
}
