package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.activity.Activity;
import io.temporal.api.enums.v1.TimeoutType;
import io.temporal.failure.TimeoutFailure;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.time.Duration;

public class Retries {
  public static void resumesFromAHeartbeat(Env env) {
    env.work(Hello.GreetingImpl.class, new Resuming());
    equal(env.stub(Hello.Greeting.class).greet("attempts"), "attempts 1 2 3");
  }

  public static void queueWithoutWorkers(Env env) throws Exception {
    env.work(MisroutedImpl.class);
    var timeout = raises(TimeoutFailure.class, env.stub(Misrouted.class)::run);
    equal(timeout.getTimeoutType(), TimeoutType.TIMEOUT_TYPE_SCHEDULE_TO_START);
  }

  public static class Resuming implements Hello.Greeter {
    public String compose(String name) {
      var context = Activity.getExecutionContext();
      var progress = context.getHeartbeatDetails(String.class).orElse(name) + " " + context.getInfo().getAttempt();
      if (context.getInfo().getAttempt() < 3) {
        context.heartbeat(progress);
        throw new IllegalStateException("connection lost");
      }
      return progress;
    }
  }

  @WorkflowInterface
  public interface Misrouted {
    @WorkflowMethod
    void run();
  }

  public static class MisroutedImpl implements Misrouted {
    public void run() {
      var options = Hello.activityOptions().setTaskQueue("unpolled").setScheduleToStartTimeout(Duration.ofSeconds(1));
      Workflow.newActivityStub(Hello.Greeter.class, options.build()).compose("Ada");
    }
  }
}
