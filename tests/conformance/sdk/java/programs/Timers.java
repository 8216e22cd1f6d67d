package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.workflow.Promise;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;

public class Timers {
  public static void race(Env env) {
    env.work(RaceImpl.class);
    equal(env.stub(Race.class).run(), "short");
  }

  public static void shortDeadlinesForAResult(Env env) throws Exception {
    env.work(Messages.WaiterImpl.class);
    var waiter = env.start(Messages.Waiter.class);
    for (int millis : List.of(5, 50, 1200)) {
      raises(TimeoutException.class, () -> waiter.getResult(millis, TimeUnit.MILLISECONDS, String.class));
    }
    waiter.signal("finish", "late");
    equal(waiter.getResult(String.class), "late");
  }

  public static void signalWithStartDuringTheStartDelay(Env env) {
    env.work(Messages.WaiterImpl.class);
    var waiter = env.startWith(env.options().setStartDelay(Duration.ofHours(1)), Messages.Waiter.class);
    var second = env.client.newUntypedWorkflowStub("Waiter", env.options().build());
    second.signalWithStart("finish", new Object[] {"early"}, new Object[0]);
    equal(waiter.getResult(String.class), "early");
  }

  @WorkflowInterface
  public interface Race {
    @WorkflowMethod
    String run();
  }

  public static class RaceImpl implements Race {
    public String run() {
      var slow = Workflow.newTimer(Duration.ofHours(1)).thenApply(fired -> "long");
      return Promise.anyOf(List.of(slow, Workflow.newTimer(Duration.ofMillis(100)).thenApply(fired -> "short"))).get();
    }
  }
}
