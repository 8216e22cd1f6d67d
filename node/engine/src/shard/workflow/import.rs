//! An import as a shard sees it: the place of the run among those of its workflow id.

use super::{
    super::{World, actors::Batch, proposer::prove},
    Run, Workflow,
    decide::{RunChanges, current_turn, find_run},
};
use crate::{
    base::{reject::Reject, stamp::Stamp},
    workflow::{
        apply::evolve,
        decide::{
            import::{self, Import},
            reset,
        },
        record::{InternalRecord, Record},
        reply::Reply,
        turn::Turn,
        volatile::Volatile,
    },
};

impl Batch<RunChanges> {
    pub(super) fn import(
        &mut self,
        workflow: &mut Workflow,
        import: &Import,
        stamp: &Stamp<'_>,
        world: &dyn World,
    ) -> Result<Reply, Reject> {
        let key = workflow.key.run(&import.run_id);
        let mut new = import::begin(stamp, key.clone(), import)?;
        prove(&new.records)?;
        if let Some(run) = workflow.load(&key.run_id, world) {
            if run.execution.deleted {
                return Err(Reject::Unavailable("the run is being deleted, please retry".into()));
            }
            import::check_repeated(&self.events(&key, world), import)?;
            return Ok(Reply::Imported { is_new: false });
        }
        let run = &new.execution;
        let current = current_turn(workflow, stamp).map(|turn| turn.execution);
        if let Some(current) = current.as_ref().filter(|current| current.is_running() && run.is_running()) {
            return Err(Reject::AlreadyExists(format!("the run {} has this workflow id", current.run_id())));
        }
        // The source goes on without workers: after a timeout it has retries and cron runs of its own.
        let chain = &run.start.first_execution_run_id;
        let of_chain =
            current.as_ref().filter(|it| !chain.is_empty() && it.start.first_execution_run_id == *chain);
        let is_chain_here = of_chain.is_some();
        let has_ended_here = run.resets.copied.is_empty()
            && of_chain
                .is_some_and(|it| !it.is_running() && it.new_run_id.is_empty() && !it.is_ended_by_reset());
        if has_ended_here && run.is_running() {
            return Err(Reject::AlreadyExists(
                "the workflow has ended here, and goes on at its source".into(),
            ));
        }
        let is_superseded = !run.is_running()
            && (has_ended_here
                || current
                    .is_some_and(|current| current.is_running() || current.start_time > run.start_time));
        // Children talk to the run that started them, which has to know the one that a reset has made of it.
        for (initiated_event_id, _) in run.children.iter().filter(|_| run.is_running()) {
            let starter = run.writer_of(*initiated_event_id);
            if starter != run.run_id() && find_run(workflow, starter, world).is_err() {
                return Err(Reject::FailedPrecondition(format!(
                    "import {starter} first: it has started a child"
                )));
            }
        }
        for copied in run.resets.copied.iter().filter(|_| !is_superseded) {
            let base = find_run(workflow, &copied.run_id, world).ok().and_then(|id| workflow.runs.get(&id));
            if let Some(base) = base {
                let mut noted = Turn::new(stamp, base.execution.clone(), base.volatile.clone());
                reset::note(&mut noted, &import.run_id, &import.run_id);
                self.take(workflow, noted, false);
            }
        }
        if is_superseded && is_chain_here {
            // The parent hears of the end of the run that is here.
            let told = Record::Internal(InternalRecord::ParentTold);
            evolve(&mut new.execution, &told);
            new.records.push(told);
        }
        if is_superseded {
            new.records.push(Record::Internal(InternalRecord::Superseded));
            workflow.runs.insert(key.run_id, Run::new(new.execution.clone(), Volatile::default()));
            self.keep(workflow, new.execution, new.volatile, new.records);
        } else {
            self.begin(workflow, new);
        }
        Ok(Reply::Imported { is_new: true })
    }
}
