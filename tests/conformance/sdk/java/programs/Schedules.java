package programs;

import static harness.Env.equal;
import static harness.Env.raises;
import static harness.Env.until;

import harness.Env;
import io.temporal.client.schedules.Schedule;
import io.temporal.client.schedules.ScheduleActionExecutionStartWorkflow;
import io.temporal.client.schedules.ScheduleActionStartWorkflow;
import io.temporal.client.schedules.ScheduleAlreadyRunningException;
import io.temporal.client.schedules.ScheduleClient;
import io.temporal.client.schedules.ScheduleOptions;
import io.temporal.client.schedules.ScheduleSpec;
import io.temporal.client.schedules.ScheduleState;
import io.temporal.client.schedules.ScheduleUpdate;
import java.util.List;
import java.util.Map;

public class Schedules {
  public static void updatedAndTriggered(Env env) throws Exception {
    env.work(Hello.GreetingImpl.class, new Hello.GreeterImpl());
    var action = ScheduleActionStartWorkflow.newBuilder().setWorkflowType(Hello.Greeting.class).setArguments("Ada");
    var schedule = Schedule.newBuilder()
        .setAction(action.setOptions(env.options().build()).build())
        .setSpec(ScheduleSpec.newBuilder().setCronExpressions(List.of("0 9 * * MON")).build())
        .setState(ScheduleState.newBuilder().setPaused(true).build())
        .build();
    var options = ScheduleOptions.newBuilder().setMemo(Map.of("team", "billing")).build();
    var client = ScheduleClient.newInstance(env.service);
    var handle = client.createSchedule(env.id, schedule, options);
    raises(ScheduleAlreadyRunningException.class, () -> client.createSchedule(env.id, schedule, options));
    handle.update(input -> {
      // The SDK sends no conflict token, so a concurrent change does not fail the update.
      handle.pause("concurrent");
      var state = ScheduleState.newBuilder().setPaused(true).setNote("updated").build();
      return new ScheduleUpdate(Schedule.newBuilder(input.getDescription().getSchedule()).setState(state).build());
    });
    until(() -> "updated".equals(handle.describe().getSchedule().getState().getNote()));
    equal(handle.describe().getMemo("team", String.class), "billing");

    handle.trigger();
    until(() -> handle.describe().getInfo().getRecentActions().size() == 1);
    var run = (ScheduleActionExecutionStartWorkflow) handle.describe().getInfo().getRecentActions().get(0).getAction();
    equal(env.client.newUntypedWorkflowStub(run.getWorkflowId()).getResult(String.class), "Hello, Ada");
    handle.delete();
  }
}
