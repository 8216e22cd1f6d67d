package programs;

import static harness.Env.until;

import harness.Env;
import io.temporal.api.workflowservice.v1.ListWorkersRequest;
import io.temporal.client.WorkflowClientOptions;
import java.time.Duration;

public class WorkerHeartbeats {
  public static void listed(Env env) throws Exception {
    env.connect(WorkflowClientOptions.newBuilder().setWorkerHeartbeatInterval(Duration.ofSeconds(1)));
    Hello.activity(env);
    var filter = "TaskQueue = '" + env.id + "' AND SdkName = 'temporal-java'";
    var request = ListWorkersRequest.newBuilder().setNamespace("default").setQuery(filter).build();
    until(() -> env.service.blockingStub().listWorkers(request).getWorkersCount() == 1);
  }
}
