package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.activity.Activity;
import io.temporal.activity.ActivityInfo;
import io.temporal.client.ActivityNotExistsException;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.LinkedBlockingQueue;

public class AsyncCompletion {
  public static void failedByIdAndCompletedByToken(Env env) throws Exception {
    var requests = new LinkedBlockingQueue<ActivityInfo>();
    env.work(Hello.GreetingImpl.class, new Inbox(requests));
    var greeting = env.start(Hello.Greeting.class, "Ada");
    var completions = env.client.newActivityCompletionClient();
    var first = requests.take();
    completions.completeExceptionally(env.id, Optional.empty(), first.getActivityId(), new Exception("absent"));
    var second = requests.take();
    raises(ActivityNotExistsException.class, () -> completions.complete(first.getTaskToken(), "stale"));
    completions.complete(second.getTaskToken(), "approved");
    equal(greeting.getResult(String.class), "approved");
  }

  public record Inbox(Queue<ActivityInfo> requests) implements Hello.Greeter {
    public String compose(String name) {
      Activity.getExecutionContext().doNotCompleteOnReturn();
      requests.add(Activity.getExecutionContext().getInfo());
      return null;
    }
  }
}
