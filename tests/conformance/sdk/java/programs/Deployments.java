package programs;

import static harness.Env.equal;
import static harness.Env.eventually;
import static harness.Env.until;

import harness.Env;
import io.temporal.api.enums.v1.EventType;
import io.temporal.api.workflowservice.v1.SetWorkerDeploymentCurrentVersionRequest;
import io.temporal.client.WorkflowStub;
import io.temporal.common.VersioningBehavior;
import io.temporal.common.WorkerDeploymentVersion;
import io.temporal.worker.WorkerDeploymentOptions;
import io.temporal.worker.WorkerOptions;

public class Deployments {
  public static void pinnedAcrossARollout(Env env) throws Exception {
    rollOut(env, "one");
    var pinned = env.start(Messages.Waiter.class);
    env.untilEvent(EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED);
    rollOut(env, "two");
    equal(finish(pinned), "one");
    // In Temporal, a change reaches the task queue a moment later.
    until(() -> finish(env.start(Messages.Waiter.class)).equals("two"));
  }

  private static String finish(WorkflowStub waiter) {
    waiter.signal("finish", "");
    return waiter.getResult(String.class);
  }

  private static void rollOut(Env env, String build) throws Exception {
    var deployment = WorkerDeploymentOptions.newBuilder()
        .setUseVersioning(true)
        .setVersion(new WorkerDeploymentVersion(env.id, build))
        .setDefaultVersioningBehavior(VersioningBehavior.PINNED);
    Hello.Greeter activity = name -> build;
    env.workWith(WorkerOptions.newBuilder().setDeploymentOptions(deployment.build()), BuildAtTheEnd.class, activity);
    var request = SetWorkerDeploymentCurrentVersionRequest.newBuilder().setNamespace("default").setIdentity("rollout");
    request.setDeploymentName(env.id).setBuildId(build);
    eventually(() -> env.service.blockingStub().setWorkerDeploymentCurrentVersion(request.build()));
  }

  public static class BuildAtTheEnd extends Messages.WaiterImpl {
    @Override
    public String run() {
      return new Hello.GreetingImpl().greet(super.run());
    }
  }
}
