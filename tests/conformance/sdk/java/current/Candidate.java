package harness;

import com.fasterxml.jackson.databind.JsonNode;
import io.temporal.activity.Activity;
import io.temporal.activity.ActivityOptions;
import io.temporal.activity.DynamicActivity;
import io.temporal.activity.LocalActivityOptions;
import io.temporal.client.WorkflowClient;
import io.temporal.common.VersioningBehavior;
import io.temporal.common.WorkerDeploymentVersion;
import io.temporal.common.converter.EncodedValues;
import io.temporal.worker.WorkerDeploymentOptions;
import io.temporal.worker.WorkerFactory;
import io.temporal.worker.WorkerOptions;
import io.temporal.workflow.SignalMethod;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.concurrent.Semaphore;

/** The worker of {@code replay/candidates.py}: {@code work QUEUE}. */
public class Candidate {
  public static void main(String[] args) {
    var options = WorkerOptions.newBuilder().setDefaultDeadlockDetectionTimeout(60_000);
    if (System.getenv("BUILD_ID") != null) {
      var deployment = WorkerDeploymentOptions.newBuilder()
          .setUseVersioning(true)
          .setVersion(new WorkerDeploymentVersion(args[1], System.getenv("BUILD_ID")))
          .setDefaultVersioningBehavior(VersioningBehavior.AUTO_UPGRADE);
      options.setDeploymentOptions(deployment.build());
    }
    var client = WorkflowClient.newInstance(Main.connect(System.getenv("TEMPORAL_ADDRESS")));
    var factory = WorkerFactory.newInstance(client);
    var worker = factory.newWorker(args[1], options.build());
    worker.registerWorkflowImplementationTypes(Interpreter.class);
    worker.registerActivitiesImplementations((DynamicActivity) Candidate::activity);
    factory.start();
  }

  private static Object activity(EncodedValues arguments) {
    if (Activity.getExecutionContext().getInfo().getActivityType().equals("hold")) {
      System.out.println("holding");
      new Semaphore(0).acquireUninterruptibly();
    }
    return arguments.get(0, int.class) + 1;
  }

  @WorkflowInterface
  public interface Program {
    @WorkflowMethod(name = "program")
    int run(JsonNode at);

    @SignalMethod
    void inbox(int more);
  }

  public static class Interpreter implements Program {
    private final ArrayDeque<Integer> received = new ArrayDeque<>();

    @Override
    public int run(JsonNode at) {
      var remote = Workflow.newUntypedActivityStub(
          ActivityOptions.newBuilder().setStartToCloseTimeout(Duration.ofSeconds(20)).build());
      var local = Workflow.newUntypedLocalActivityStub(
          LocalActivityOptions.newBuilder().setStartToCloseTimeout(Duration.ofHours(1)).build());
      int value = at.get("value").asInt();
      for (var step : at.get("steps")) {
        var names = step.asText().split("\\|");
        switch (names[System.getenv("CHANGED") == null ? 0 : names.length - 1]) {
          case "sleep" -> Workflow.sleep(100);
          case "call" -> value = remote.execute("add_one", int.class, value);
          case "call_failing" -> value = remote.execute("reject", int.class, value);
          case "local" -> value = local.execute("add_one", int.class, value);
          case "local_held" -> value = local.execute("hold", int.class, value);
          case "signal" -> {
            Workflow.await(() -> !received.isEmpty());
            value += received.remove();
          }
        }
      }
      return value;
    }

    @Override
    public void inbox(int more) {
      received.add(more);
    }
  }
}
