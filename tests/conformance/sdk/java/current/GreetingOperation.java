package programs;

import io.nexusrpc.handler.OperationHandler;
import io.temporal.client.WorkflowOptions;
import io.temporal.nexus.WorkflowRunOperation;

/** A Nexus operation that is backed by a workflow, in the API of the current release. */
class GreetingOperation {
  static OperationHandler<String, String> handler() {
    return WorkflowRunOperation.fromWorkflowMethod((context, details, name) -> {
      var client = io.temporal.nexus.Nexus.getOperationContext().getWorkflowClient();
      var options = WorkflowOptions.newBuilder().setWorkflowId(details.getRequestId()).build();
      return client.newWorkflowStub(Hello.Greeting.class, options)::greet;
    });
  }
}
