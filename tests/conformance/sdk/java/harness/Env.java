package harness;

import io.nexusrpc.handler.ServiceImpl;
import io.temporal.api.enums.v1.EventType;
import io.temporal.api.operatorservice.v1.OperatorServiceGrpc;
import io.temporal.client.WorkflowClient;
import io.temporal.client.WorkflowClientOptions;
import io.temporal.client.WorkflowExecutionMetadata;
import io.temporal.client.WorkflowOptions;
import io.temporal.client.WorkflowStub;
import io.temporal.common.WorkflowExecutionHistory;
import io.temporal.serviceclient.WorkflowServiceStubs;
import io.temporal.worker.Worker;
import io.temporal.worker.WorkerFactory;
import io.temporal.worker.WorkerOptions;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;

/** The environment of one case, and the assertions. */
public class Env {
  /** The name of the case's task queue, and the default id of its workflow. */
  public final String id;
  public final WorkflowServiceStubs service;
  public WorkflowClient client;

  private final WorkflowServiceStubs workerService;
  private final boolean cached;
  private final List<WorkerFactory> factories = new CopyOnWriteArrayList<>();
  private WorkflowClient workerClient;
  private Worker worker;

  /** Workers use the second node if there is one. */
  Env(String id, List<WorkflowServiceStubs> nodes, boolean cached) {
    this.id = id;
    this.cached = cached;
    service = nodes.get(0);
    workerService = nodes.get(1 % nodes.size());
    connect(WorkflowClientOptions.newBuilder());
  }

  /** Replaces the clients. */
  public void connect(WorkflowClientOptions.Builder options) {
    client = WorkflowClient.newInstance(service, options.build());
    workerClient = WorkflowClient.newInstance(workerService, options.build());
  }

  /** Starts a worker for workflow classes, and for objects that implement activities or a Nexus service. */
  public WorkerFactory work(Object... definitions) {
    return workWith(WorkerOptions.newBuilder(), definitions);
  }

  public WorkerFactory workWith(WorkerOptions.Builder options, Object... definitions) {
    // A busy machine must not look like a deadlock.
    options.setDefaultDeadlockDetectionTimeout(60_000);
    if (!cached) {
      // Without a sticky queue, each workflow task has the whole history and replays it.
      options.setStickyQueueScheduleToStartTimeout(Duration.ZERO);
    }
    var factory = WorkerFactory.newInstance(workerClient);
    worker = factory.newWorker(id, options.build());
    for (var definition : definitions) {
      if (definition instanceof Class<?> workflow) {
        worker.registerWorkflowImplementationTypes(workflow);
      } else if (definition.getClass().isAnnotationPresent(ServiceImpl.class)) {
        worker.registerNexusServiceImplementation(definition);
      } else {
        worker.registerActivitiesImplementations(definition);
      }
    }
    factories.add(factory);
    factory.start();
    return factory;
  }

  /** Returns the default options of the case's workflow. */
  public WorkflowOptions.Builder options() {
    return WorkflowOptions.newBuilder().setWorkflowId(id).setTaskQueue(id);
  }

  public <T> T stub(Class<T> workflow) {
    return stub(workflow, options());
  }

  public <T> T stub(Class<T> workflow, WorkflowOptions.Builder options) {
    return client.newWorkflowStub(workflow, options.build());
  }

  public WorkflowStub start(Class<?> workflow, Object... args) {
    return startWith(options(), workflow, args);
  }

  public WorkflowStub startWith(WorkflowOptions.Builder options, Class<?> workflow, Object... args) {
    var stub = WorkflowStub.fromTyped(stub(workflow, options));
    stub.start(args);
    return stub;
  }

  public OperatorServiceGrpc.OperatorServiceBlockingStub operator() {
    return OperatorServiceGrpc.newBlockingStub(service.getRawChannel());
  }

  /** Waits for an event in the case's workflow. */
  public void untilEvent(EventType type) throws Exception {
    until(() -> hasEvent(client.fetchHistory(id), type));
  }

  /** Lists the runs of the case that match a filter. */
  public List<WorkflowExecutionMetadata> list(String filter) {
    return client.listExecutions(filter + " AND TaskQueue = '" + id + "'").toList();
  }

  void replay() throws Exception {
    for (var run : client.listExecutions("TaskQueue = '" + id + "'").toList()) {
      var history = client.fetchHistory(run.getExecution().getWorkflowId(), run.getExecution().getRunId());
      // The SDK cannot replay a termination.
      if (hasEvent(history, EventType.EVENT_TYPE_WORKFLOW_TASK_COMPLETED)
          && !hasEvent(history, EventType.EVENT_TYPE_WORKFLOW_EXECUTION_TERMINATED)) {
        worker.replayWorkflowExecution(history);
      }
    }
  }

  void close() {
    factories.forEach(WorkerFactory::shutdownNow);
  }

  private static boolean hasEvent(WorkflowExecutionHistory history, EventType type) {
    return history.getEvents().stream().anyMatch(event -> event.getEventType() == type);
  }

  public interface Action {
    void run() throws Exception;
  }

  public static void until(Callable<Boolean> condition) throws Exception {
    while (!condition.call()) {
      Thread.sleep(100);
    }
  }

  /** Retries a call that depends on a change which reaches all of Temporal's services only after a while. */
  public static <T> T eventually(Callable<T> call) throws Exception {
    while (true) {
      try {
        return call.call();
      } catch (RuntimeException rejected) {
        Thread.sleep(100);
      }
    }
  }

  public static void equal(Object actual, Object expected) {
    if (!Objects.equals(actual, expected)) {
      throw new AssertionError(actual + " instead of " + expected);
    }
  }

  /** Runs an action that must fail, and returns the exception or cause of this type. */
  public static <E> E raises(Class<E> type, Action action) throws Exception {
    try {
      action.run();
    } catch (Exception thrown) {
      for (Throwable cause = thrown; cause != null; cause = cause.getCause()) {
        if (type.isInstance(cause)) {
          return type.cast(cause);
        }
      }
      throw thrown;
    }
    throw new AssertionError("no " + type.getSimpleName());
  }
}
