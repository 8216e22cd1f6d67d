package programs;

import static harness.Env.equal;

import harness.Env;
import io.temporal.api.common.v1.Payload;
import io.temporal.client.WorkflowClientOptions;
import io.temporal.common.context.ContextPropagator;
import io.temporal.common.converter.GlobalDataConverter;
import java.util.List;
import java.util.Map;

public class Interceptors {
  private static final ThreadLocal<Object> tenant = new ThreadLocal<>();

  public static void contextReachesTheActivity(Env env) {
    env.connect(WorkflowClientOptions.newBuilder().setContextPropagators(List.of(new Propagator())));
    env.work(Hello.GreetingImpl.class, (Hello.Greeter) name -> name + " of " + tenant.get());
    tenant.set("acme");
    equal(env.stub(Hello.Greeting.class).greet("Ada"), "Ada of acme");
  }

  static class Propagator implements ContextPropagator {
    public String getName() {
      return "tenant";
    }

    public Map<String, Payload> serializeContext(Object context) {
      return Map.of("tenant", GlobalDataConverter.get().toPayload(context).orElseThrow());
    }

    public Object deserializeContext(Map<String, Payload> header) {
      return GlobalDataConverter.get().fromPayload(header.get("tenant"), String.class, String.class);
    }

    public Object getCurrentContext() {
      return tenant.get();
    }

    public void setCurrentContext(Object context) {
      tenant.set(context);
    }
  }
}
