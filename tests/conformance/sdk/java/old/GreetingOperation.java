package programs;

import io.nexusrpc.handler.OperationHandler;
import io.temporal.client.WorkflowOptions;
import io.temporal.nexus.WorkflowClientOperationHandlers;

/** A Nexus operation that is backed by a workflow, in the API of the old release. */
class GreetingOperation {
  static OperationHandler<String, String> handler() {
    return WorkflowClientOperationHandlers.fromWorkflowMethod((context, details, client, name) -> {
      var options = WorkflowOptions.newBuilder().setWorkflowId(details.getRequestId()).build();
      return client.newWorkflowStub(Hello.Greeting.class, options)::greet;
    });
  }
}
