package programs;

import static harness.Env.equal;

import harness.Env;
import io.temporal.workflow.QueryMethod;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;

public class Determinism {
  public static void versionSideEffectAndTime(Env env) {
    env.work(LotteryImpl.class);
    var lottery = env.stub(Lottery.class);
    // A query of a closed workflow replays it.
    equal(lottery.run(), lottery.ticket());
  }

  @WorkflowInterface
  public interface Lottery {
    @WorkflowMethod
    String run();

    @QueryMethod
    String ticket();
  }

  public static class LotteryImpl implements Lottery {
    private String ticket;

    public String run() {
      ticket = Workflow.getVersion("draw", Workflow.DEFAULT_VERSION, 2) + " " + Workflow.currentTimeMillis();
      ticket += " " + Workflow.sideEffect(Double.class, Math::random) + " " + Workflow.randomUUID();
      Workflow.sleep(1);
      return ticket += " " + Workflow.currentTimeMillis();
    }

    public String ticket() {
      return ticket;
    }
  }
}
