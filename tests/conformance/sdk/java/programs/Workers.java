package programs;

import static harness.Env.equal;

import harness.Env;
import io.temporal.client.WorkflowClient;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

public class Workers {
  public static void queryAcrossARestart(Env env) throws Exception {
    var factory = env.work(Messages.WaiterImpl.class, new Hello.GreeterImpl());
    var waiter = env.stub(Messages.Waiter.class);
    WorkflowClient.start(waiter::run);
    waiter.add("tea");
    equal(waiter.items(), List.of("tea"));
    factory.shutdown();
    // A worker that waits for its long polls takes a minute.
    factory.awaitTermination(30, TimeUnit.SECONDS);
    equal(factory.isTerminated(), true);

    // The query arrives at a queue that has had no poller for a while, and waits for the next one.
    Thread.sleep(6000);
    var items = CompletableFuture.supplyAsync(waiter::items);
    Thread.sleep(3000);
    env.work(Messages.WaiterImpl.class);
    equal(items.get(), List.of("tea"));
  }
}
