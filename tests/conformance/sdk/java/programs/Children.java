package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.api.enums.v1.EventType;
import io.temporal.api.enums.v1.ParentClosePolicy;
import io.temporal.client.WorkflowStub;
import io.temporal.failure.CanceledFailure;
import io.temporal.failure.TerminatedFailure;
import io.temporal.workflow.Async;
import io.temporal.workflow.ChildWorkflowOptions;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.time.Duration;

public class Children {
  /** The SDK adds a cancel request to the parent's last workflow task. It must not reach the child. */
  public static void abandonedWhenTheParentIsCancelled(Env env) throws Exception {
    var child = orphan(env, ParentClosePolicy.PARENT_CLOSE_POLICY_ABANDON);
    // Time for a wrong request to arrive.
    Thread.sleep(500);
    child.signal("finish", "survived");
    equal(child.getResult(String.class), "survived");
  }

  public static void terminatedWhenTheParentIsCancelled(Env env) throws Exception {
    var child = orphan(env, ParentClosePolicy.PARENT_CLOSE_POLICY_TERMINATE);
    raises(TerminatedFailure.class, () -> child.getResult(String.class));
  }

  public static void retriedAndSignalled(Env env) {
    env.work(SupervisorImpl.class, Failures.FlakyImpl.class, Messages.WaiterImpl.class);
    equal(env.stub(Supervisor.class).run(), "attempt 3");
  }

  private static WorkflowStub orphan(Env env, ParentClosePolicy policy) throws Exception {
    env.work(LauncherImpl.class, Messages.WaiterImpl.class);
    var parent = env.start(Launcher.class, policy);
    env.untilEvent(EventType.EVENT_TYPE_TIMER_STARTED);
    parent.cancel();
    raises(CanceledFailure.class, () -> parent.getResult(Void.class));
    return env.client.newUntypedWorkflowStub(env.id + "-child");
  }

  @WorkflowInterface
  public interface Launcher {
    @WorkflowMethod
    void run(ParentClosePolicy policy);
  }

  public static class LauncherImpl implements Launcher {
    public void run(ParentClosePolicy policy) {
      var options = ChildWorkflowOptions.newBuilder().setWorkflowId(Workflow.getInfo().getWorkflowId() + "-child");
      var child = Workflow.newChildWorkflowStub(Messages.Waiter.class, options.setParentClosePolicy(policy).build());
      Async.function(child::run);
      Workflow.getWorkflowExecution(child).get();
      Workflow.sleep(Duration.ofHours(1));
    }
  }

  @WorkflowInterface
  public interface Supervisor {
    @WorkflowMethod
    String run();
  }

  public static class SupervisorImpl implements Supervisor {
    public String run() {
      var waiter = Workflow.newChildWorkflowStub(Messages.Waiter.class);
      var result = Async.function(waiter::run);
      var retried = ChildWorkflowOptions.newBuilder().setRetryOptions(Hello.QUICK_RETRIES).build();
      waiter.finish("attempt " + Workflow.newChildWorkflowStub(Failures.Flaky.class, retried).run());
      return result.get();
    }
  }
}
