package programs;

import static harness.Env.equal;
import static harness.Env.eventually;

import harness.Env;
import io.temporal.client.NexusClient;
import io.temporal.client.StartNexusOperationOptions;

public class StandaloneNexus {
  public static void backedByAWorkflow(Env env) throws Exception {
    var desk = NexusClient.newInstance(env.service).newUntypedNexusServiceClient(Nexus.serveDesk(env), "Desk");
    var options = StartNexusOperationOptions.newBuilder().setId(env.id).build();
    equal(eventually(() -> desk.start("greet", options, "Ada")).getResult(String.class), "Hello, Ada");
  }
}
