package programs;

import static harness.Env.equal;

import harness.Env;
import io.temporal.failure.ApplicationFailure;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;

public class Chains {
  /** The caller waits through a completed and a failed run, until continue-as-new leaves the schedule. */
  public static void resultOfACronWorkflow(Env env) {
    env.work(PeriodicImpl.class, Hello.GreetingImpl.class, new Hello.GreeterImpl());
    equal(env.stub(Periodic.class, env.options().setCronSchedule("@every 1s")).run(), "Hello, first run");
  }

  @WorkflowInterface
  public interface Periodic {
    @WorkflowMethod
    String run();
  }

  public static class PeriodicImpl implements Periodic {
    public String run() {
      var last = Workflow.getLastCompletionResult(String.class);
      if (last == null) {
        return "first run";
      }
      if (Workflow.getPreviousRunFailure().isEmpty()) {
        throw ApplicationFailure.newFailure("second run", "Flaky");
      }
      return Workflow.newContinueAsNewStub(Hello.Greeting.class).greet(last);
    }
  }
}
