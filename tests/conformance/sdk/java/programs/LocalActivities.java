package programs;

import static harness.Env.equal;

import harness.Env;
import io.temporal.activity.Activity;
import io.temporal.activity.LocalActivityOptions;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.time.Duration;

public class LocalActivities {
  public static void outlastsTheWorkflowTask(Env env) {
    env.work(LookupImpl.class, new Slow());
    equal(env.stub(Lookup.class, env.options().setWorkflowTaskTimeout(Duration.ofSeconds(5))).run(), "attempt 2");
  }

  public static class Slow implements Hello.Greeter {
    public String compose(String name) {
      int attempt = Activity.getExecutionContext().getInfo().getAttempt();
      if (attempt == 1) {
        throw new IllegalStateException("not ready");
      }
      try {
        Thread.sleep(4500);
      } catch (InterruptedException interrupted) {
        throw Activity.wrap(interrupted);
      }
      return name + " " + attempt;
    }
  }

  @WorkflowInterface
  public interface Lookup {
    @WorkflowMethod
    String run();
  }

  public static class LookupImpl implements Lookup {
    public String run() {
      var options = LocalActivityOptions.newBuilder().setStartToCloseTimeout(Duration.ofMinutes(1));
      options.setRetryOptions(Hello.QUICK_RETRIES.toBuilder().setMaximumAttempts(3).build());
      return Workflow.newLocalActivityStub(Hello.Greeter.class, options.build()).compose("attempt");
    }
  }
}
