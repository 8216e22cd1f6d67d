package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.activity.ActivityInterface;
import io.temporal.api.enums.v1.RetryState;
import io.temporal.client.WorkflowFailedException;
import io.temporal.failure.ActivityFailure;
import io.temporal.failure.ApplicationFailure;
import io.temporal.workflow.Saga;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;

public class Failures {
  /** The SDK moves to the next run only after a continued-as-new event, so the server presents a retry as one. */
  public static void resultOfARetriedWorkflow(Env env) throws Exception {
    env.work(FlakyImpl.class);
    var options = env.options().setRetryOptions(Hello.QUICK_RETRIES);
    equal(env.stub(Flaky.class, options).run(), 3);
    equal(env.startWith(options, Flaky.class).getResultAsync(Integer.class).get(), 3);
    options.setRetryOptions(Hello.QUICK_RETRIES.toBuilder().setMaximumAttempts(2).build());
    equal(raises(ApplicationFailure.class, env.stub(Flaky.class, options)::run).getOriginalMessage(), "attempt 2");
  }

  public static void timedOutInEveryAttempt(Env env) throws Exception {
    var twice = Hello.QUICK_RETRIES.toBuilder().setMaximumAttempts(2).build();
    var options = env.options().setWorkflowRunTimeout(Duration.ofSeconds(1)).setRetryOptions(twice);
    var failure = raises(WorkflowFailedException.class, env.stub(Flaky.class, options)::run);
    equal(failure.getRetryState(), RetryState.RETRY_STATE_MAXIMUM_ATTEMPTS_REACHED);
  }

  public static void saga(Env env) throws Exception {
    var calls = new CopyOnWriteArrayList<String>();
    env.work(TripImpl.class, new AgencyImpl(calls));
    equal(raises(ApplicationFailure.class, env.stub(Trip.class)::run).getType(), "SoldOut");
    equal(calls, List.of("book car", "book hotel", "refund hotel", "refund car"));
  }

  @WorkflowInterface
  public interface Flaky {
    @WorkflowMethod
    int run();
  }

  public static class FlakyImpl implements Flaky {
    public int run() {
      int attempt = Workflow.getInfo().getAttempt();
      if (attempt < 3) {
        throw ApplicationFailure.newFailure("attempt " + attempt, "Flaky");
      }
      return attempt;
    }
  }

  @ActivityInterface
  public interface Agency {
    void book(String item);

    void refund(String item);
  }

  public record AgencyImpl(List<String> calls) implements Agency {
    public void book(String item) {
      if (item.equals("flight")) {
        throw ApplicationFailure.newNonRetryableFailure("no seats", "SoldOut");
      }
      calls.add("book " + item);
    }

    public void refund(String item) {
      calls.add("refund " + item);
    }
  }

  @WorkflowInterface
  public interface Trip {
    @WorkflowMethod
    void run();
  }

  public static class TripImpl implements Trip {
    public void run() {
      var agency = Workflow.newActivityStub(Agency.class, Hello.activityOptions().build());
      var saga = new Saga(new Saga.Options.Builder().build());
      try {
        for (var item : List.of("car", "hotel", "flight")) {
          agency.book(item);
          saga.addCompensation(agency::refund, item);
        }
      } catch (ActivityFailure failure) {
        saga.compensate();
        throw failure;
      }
    }
  }
}
