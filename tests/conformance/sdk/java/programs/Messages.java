package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.client.WorkflowNotFoundException;
import io.temporal.client.WorkflowQueryException;
import io.temporal.client.WorkflowStub;
import io.temporal.workflow.QueryMethod;
import io.temporal.workflow.SignalMethod;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.util.ArrayList;
import java.util.List;

public class Messages {
  public static void signalsAndQueries(Env env) throws Exception {
    env.work(WaiterImpl.class);
    var waiter = env.stub(Waiter.class);
    var request = env.client.newSignalWithStartRequest();
    request.add(waiter::run);
    request.add(waiter::add, "tea");
    env.client.signalWithStart(request);
    waiter.add("milk");
    equal(waiter.items(), List.of("tea", "milk"));
    raises(WorkflowQueryException.class, () -> WorkflowStub.fromTyped(waiter).query("unknown", String.class));
    waiter.finish("paid");
    equal(waiter.run(), "paid");
    equal(waiter.items(), List.of("tea", "milk"));
    raises(WorkflowNotFoundException.class, () -> waiter.add("salt"));
  }

  @WorkflowInterface
  public interface Waiter {
    @WorkflowMethod
    String run();

    @SignalMethod
    void add(String item);

    @SignalMethod
    void finish(String result);

    @QueryMethod
    List<String> items();
  }

  public static class WaiterImpl implements Waiter {
    private final List<String> items = new ArrayList<>();
    private String result;

    public String run() {
      Workflow.await(() -> result != null);
      return result;
    }

    public void add(String item) {
      items.add(item);
    }

    public void finish(String result) {
      this.result = result;
    }

    public List<String> items() {
      return items;
    }
  }
}
