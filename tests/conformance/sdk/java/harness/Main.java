package harness;

import com.fasterxml.jackson.databind.node.JsonNodeFactory;
import io.temporal.serviceclient.WorkflowServiceStubs;
import io.temporal.serviceclient.WorkflowServiceStubsOptions;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Modifier;
import java.time.Duration;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.TreeMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.stream.Stream;

/**
 * Runs cases with the Java SDK ({@code LABEL ADDRESSES NONCE CASE..}), or lists them ({@code LABEL}).
 *
 * <p>A case is a public method of a class that the property {@code programs} names. It fails by throwing. If it passes,
 * every run on its task queue is replayed from the server's history.
 */
public class Main {
  private static final int CASES_AT_A_TIME = 6;
  private static final int CASE_SECONDS_MAX = 120;
  private static final String WITHOUT_CACHE = " without cache";

  public static void main(String[] args) throws Exception {
    var cases = cases(args[0]);
    if (args.length == 1) {
      cases.keySet().forEach(System.out::println);
      return;
    }
    var nodes = Stream.of(args[1].split(",")).map(Main::connect).toList();
    var pool = Executors.newFixedThreadPool(CASES_AT_A_TIME);
    for (var title : List.of(args).subList(3, args.length)) {
      var id = title.replaceAll("[/._ ]", "-") + "-" + args[2];
      pool.execute(() -> run(title, cases.get(title), new Env(id, nodes, !title.endsWith(WITHOUT_CACHE))));
    }
    pool.shutdown();
    pool.awaitTermination(1, TimeUnit.DAYS);
    System.exit(0);
  }

  private static Map<String, Method> cases(String label) throws ClassNotFoundException {
    var cases = new TreeMap<String, Method>();
    for (var program : System.getProperty("programs").split(",")) {
      for (var method : Main.class.getClassLoader().loadClass("programs." + program).getDeclaredMethods()) {
        if (Modifier.isPublic(method.getModifiers())) {
          var name = (program + "." + method.getName()).replaceAll("\\B(?=[A-Z])", "_").toLowerCase(Locale.ROOT);
          cases.put(label + "/" + name, method);
          cases.put(label + "/" + name + WITHOUT_CACHE, method);
        }
      }
    }
    return cases;
  }

  static WorkflowServiceStubs connect(String address) {
    var options = WorkflowServiceStubsOptions.newBuilder().setTarget(address).build();
    return WorkflowServiceStubs.newConnectedServiceStubs(options, Duration.ofMinutes(1));
  }

  private static void run(String title, Method body, Env env) {
    long start = System.nanoTime();
    var task = new FutureTask<Void>(() -> {
      body.invoke(null, env);
      env.replay();
      return null;
    });
    var thread = new Thread(task);
    thread.start();
    var complaint = new StringBuilder();
    try {
      double scale = Double.parseDouble(System.getenv("CONFORMANCE_TIMEOUT_SCALE"));
      task.get((long) (scale * CASE_SECONDS_MAX), TimeUnit.SECONDS);
    } catch (ExecutionException failure) {
      for (var cause = failure.getCause(); cause != null; cause = cause.getCause()) {
        if (!(cause instanceof InvocationTargetException)) {
          complaint.append(cause + " at " + inPrograms(cause.getStackTrace()) + "\n");
        }
      }
    } catch (TimeoutException | InterruptedException late) {
      complaint.append("timed out at " + inPrograms(thread.getStackTrace()));
      task.cancel(true);
    }
    env.close();
    var result = JsonNodeFactory.instance.objectNode().put("case", title).put("complaint", complaint.toString());
    System.out.println(result.put("seconds", (System.nanoTime() - start) / 1e9));
  }

  private static List<StackTraceElement> inPrograms(StackTraceElement[] frames) {
    return Stream.of(frames).filter(frame -> frame.getClassName().startsWith("programs.")).toList();
  }
}
