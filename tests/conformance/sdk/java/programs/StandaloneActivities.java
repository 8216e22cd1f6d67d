package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.client.ActivityAlreadyStartedException;
import io.temporal.client.ActivityClient;
import io.temporal.client.StartActivityOptions;
import io.temporal.failure.CanceledFailure;
import java.time.Duration;

public class StandaloneActivities {
  public static void cancelledAndRetried(Env env) throws Exception {
    var client = ActivityClient.newInstance(env.service);
    var options = StartActivityOptions.newBuilder()
        .setId(env.id)
        .setTaskQueue(env.id)
        .setStartToCloseTimeout(Duration.ofMinutes(1))
        .setRetryOptions(Hello.QUICK_RETRIES)
        .build();
    var waiting = client.start("Compose", String.class, options, "Ada");
    raises(ActivityAlreadyStartedException.class, () -> client.start("Compose", options, "Ada"));
    waiting.cancel();
    raises(CanceledFailure.class, waiting::getResult);
    env.work(new Retries.Resuming());
    equal(client.execute("Compose", String.class, options, "attempts"), "attempts 1 2 3");
  }
}
