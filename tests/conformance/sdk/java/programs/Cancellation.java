package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.activity.Activity;
import io.temporal.activity.ActivityCancellationType;
import io.temporal.activity.ActivityInterface;
import io.temporal.failure.ActivityFailure;
import io.temporal.failure.CanceledFailure;
import io.temporal.worker.WorkerOptions;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.time.Duration;
import java.util.Queue;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.locks.LockSupport;

public class Cancellation {
  public static void activityAndCleanup(Env env) throws Exception {
    var calls = new LinkedBlockingQueue<String>();
    var options = WorkerOptions.newBuilder().setMaxHeartbeatThrottleInterval(Duration.ofMillis(100));
    env.workWith(options, EncodingImpl.class, new EncoderImpl(calls));
    var encoding = env.start(Encoding.class);
    equal(calls.take(), "encode");
    encoding.cancel();
    raises(CanceledFailure.class, () -> encoding.getResult(Void.class));
    equal(calls.poll(), "clean");
  }

  @ActivityInterface
  public interface Encoder {
    void encode();

    void clean();
  }

  public record EncoderImpl(Queue<String> calls) implements Encoder {
    public void encode() {
      calls.add("encode");
      while (true) {
        Activity.getExecutionContext().heartbeat(null);
        LockSupport.parkNanos(50_000_000);
      }
    }

    public void clean() {
      calls.add("clean");
    }
  }

  @WorkflowInterface
  public interface Encoding {
    @WorkflowMethod
    void run();
  }

  public static class EncodingImpl implements Encoding {
    public void run() {
      var options = Hello.activityOptions().setCancellationType(ActivityCancellationType.WAIT_CANCELLATION_COMPLETED);
      var encoder = Workflow.newActivityStub(Encoder.class, options.build());
      try {
        encoder.encode();
      } catch (ActivityFailure failure) {
        Workflow.newDetachedCancellationScope(encoder::clean).run();
        throw failure;
      }
    }
  }
}
