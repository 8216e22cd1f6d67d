package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.api.enums.v1.WorkflowIdConflictPolicy;
import io.temporal.api.enums.v1.WorkflowIdReusePolicy;
import io.temporal.client.WorkflowExecutionAlreadyStarted;
import io.temporal.failure.TerminatedFailure;

public class Policies {
  public static void conflictAndReuse(Env env) throws Exception {
    var first = env.start(Messages.Waiter.class);
    var conflict = raises(WorkflowExecutionAlreadyStarted.class, () -> env.start(Messages.Waiter.class));
    equal(conflict.getExecution(), first.getExecution());

    var replace = WorkflowIdConflictPolicy.WORKFLOW_ID_CONFLICT_POLICY_TERMINATE_EXISTING;
    env.startWith(env.options().setWorkflowIdConflictPolicy(replace), Messages.Waiter.class).terminate("obsolete");
    raises(TerminatedFailure.class, () -> first.getResult(String.class));

    var once = env.options().setWorkflowIdReusePolicy(WorkflowIdReusePolicy.WORKFLOW_ID_REUSE_POLICY_REJECT_DUPLICATE);
    raises(WorkflowExecutionAlreadyStarted.class, () -> env.startWith(once, Messages.Waiter.class));
  }
}
