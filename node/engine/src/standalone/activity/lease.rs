//! The lease on a started attempt. See [`crate::lease`].

use everlog_state::activity::ActivityRecord;

use super::{next, record, timeout::fire};
use crate::{
    standalone::transaction::Transaction,
    workflow::{
        decide::activity::{Ending, ending},
        reply::Reply,
        request::EndLease,
    },
};

pub fn end_lease(tx: &mut Transaction<'_>, request: &EndLease) -> Reply {
    let Some(body) = tx.state.running_activity() else { return Reply::Done };
    let start = body.activity.started.as_ref();
    if !start.is_some_and(|start| request.is_for(body.activity.lease(), start.time)) {
        return Reply::Done;
    }

    let (state, now) = (&tx.state, tx.ctx.now);
    match ending(&body.activity, request, now, |failure| next(state, body, Some(failure), now)) {
        Ending::Kept => {}
        Ending::Returned => record(tx, [ActivityRecord::Returned]),
        Ending::Released => record(tx, [ActivityRecord::LeaseReleased]),
        Ending::TimedOut(kind, failure) => {
            record(tx, [ActivityRecord::LeaseLapsed]);
            fire(tx, kind, *failure);
        }
    }
    Reply::Done
}
