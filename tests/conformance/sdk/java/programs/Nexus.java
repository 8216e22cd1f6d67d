package programs;

import static harness.Env.equal;

import harness.Env;
import io.nexusrpc.Operation;
import io.nexusrpc.Service;
import io.nexusrpc.handler.OperationHandler;
import io.nexusrpc.handler.OperationImpl;
import io.nexusrpc.handler.ServiceImpl;
import io.temporal.api.operatorservice.v1.CreateNexusEndpointRequest;
import io.temporal.workflow.NexusServiceOptions;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;

public class Nexus {
  public static void synchronousAndBackedByAWorkflow(Env env) {
    equal(env.stub(Caller.class).run(serveDesk(env)), "Hello, Ada!");
  }

  /** Starts a worker with the service, and returns the name of its endpoint. */
  static String serveDesk(Env env) {
    var request = CreateNexusEndpointRequest.newBuilder();
    var target = request.getSpecBuilder().setName(env.id).getTargetBuilder();
    target.getWorkerBuilder().setNamespace("default").setTaskQueue(env.id);
    env.operator().createNexusEndpoint(request.build());
    env.work(CallerImpl.class, Hello.GreetingImpl.class, new Hello.GreeterImpl(), new DeskImpl());
    return env.id;
  }

  @Service
  public interface Desk {
    @Operation
    String shout(String text);

    @Operation
    String greet(String name);
  }

  @ServiceImpl(service = Desk.class)
  public static class DeskImpl {
    @OperationImpl
    public OperationHandler<String, String> shout() {
      return OperationHandler.sync((context, details, text) -> text + "!");
    }

    @OperationImpl
    public OperationHandler<String, String> greet() {
      return GreetingOperation.handler();
    }
  }

  @WorkflowInterface
  public interface Caller {
    @WorkflowMethod
    String run(String endpoint);
  }

  public static class CallerImpl implements Caller {
    public String run(String endpoint) {
      var options = NexusServiceOptions.newBuilder().setEndpoint(endpoint).build();
      var desk = Workflow.newNexusServiceStub(Desk.class, options);
      return desk.shout(desk.greet("Ada"));
    }
  }
}
