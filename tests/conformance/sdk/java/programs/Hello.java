package programs;

import static harness.Env.equal;

import harness.Env;
import io.temporal.activity.ActivityInterface;
import io.temporal.activity.ActivityOptions;
import io.temporal.common.RetryOptions;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.time.Duration;

public class Hello {
  static final RetryOptions QUICK_RETRIES = RetryOptions.newBuilder().setInitialInterval(Duration.ofMillis(10)).build();

  public static void activity(Env env) {
    env.work(GreetingImpl.class, new GreeterImpl());
    equal(env.stub(Greeting.class).greet("Ada"), "Hello, Ada");
  }

  static ActivityOptions.Builder activityOptions() {
    return ActivityOptions.newBuilder().setStartToCloseTimeout(Duration.ofMinutes(1)).setRetryOptions(QUICK_RETRIES);
  }

  @ActivityInterface
  public interface Greeter {
    String compose(String name);
  }

  public static class GreeterImpl implements Greeter {
    public String compose(String name) {
      return "Hello, " + name;
    }
  }

  @WorkflowInterface
  public interface Greeting {
    @WorkflowMethod
    String greet(String name);
  }

  public static class GreetingImpl implements Greeting {
    public String greet(String name) {
      return Workflow.newActivityStub(Greeter.class, activityOptions().build()).compose(name);
    }
  }
}
