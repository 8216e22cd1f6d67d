package programs;

import static harness.Env.equal;
import static harness.Env.raises;

import harness.Env;
import io.temporal.api.enums.v1.WorkflowIdConflictPolicy;
import io.temporal.client.UpdateOptions;
import io.temporal.client.WorkflowClient;
import io.temporal.client.WorkflowStub;
import io.temporal.client.WorkflowUpdateStage;
import io.temporal.failure.ApplicationFailure;
import io.temporal.workflow.UpdateMethod;
import io.temporal.workflow.UpdateValidatorMethod;
import io.temporal.workflow.Workflow;
import io.temporal.workflow.WorkflowInterface;
import io.temporal.workflow.WorkflowMethod;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;

public class Updates {
  /** The handler throws the first two times that it gets this amount. */
  private static final int UNLUCKY_AMOUNT = 13;
  private static final AtomicInteger unluckyAttempts = new AtomicInteger();

  public static void validatedAndDeduplicated(Env env) throws Exception {
    env.work(AccountImpl.class);
    var account = env.stub(Account.class);
    WorkflowClient.start(account::run);
    equal(WorkflowStub.fromTyped(account).startUpdate(deposit("first"), 5).getResult(), 5);
    equal(WorkflowStub.fromTyped(account).startUpdate(deposit("first"), 5).getResult(), 5);
    equal(raises(ApplicationFailure.class, () -> account.deposit(-1)).getOriginalMessage(), "negative amount");
    equal(account.deposit(2), 7);
  }

  public static void withStart(Env env) {
    env.work(AccountImpl.class);
    var policy = WorkflowIdConflictPolicy.WORKFLOW_ID_CONFLICT_POLICY_USE_EXISTING;
    for (int balance : List.of(5, 10)) {
      var account = WorkflowStub.fromTyped(env.stub(Account.class, env.options().setWorkflowIdConflictPolicy(policy)));
      var update = account.startUpdateWithStart(deposit("to " + balance), new Object[] {5}, new Object[0]);
      equal(update.getResult(), balance);
    }
  }

  public static void behindFailingTasks(Env env) {
    env.work(AccountImpl.class);
    // The SDK reports only the first failure, and lets later attempts time out.
    var account = env.stub(Account.class, env.options().setWorkflowTaskTimeout(Duration.ofSeconds(3)));
    WorkflowClient.start(account::run);
    equal(account.deposit(UNLUCKY_AMOUNT), UNLUCKY_AMOUNT);
  }

  private static UpdateOptions<Integer> deposit(String id) {
    var options = UpdateOptions.newBuilder(Integer.class).setUpdateName("deposit").setUpdateId(id);
    return options.setWaitForStage(WorkflowUpdateStage.ACCEPTED).build();
  }

  @WorkflowInterface
  public interface Account {
    @WorkflowMethod
    void run();

    @UpdateMethod
    int deposit(int amount);

    @UpdateValidatorMethod(updateName = "deposit")
    void validate(int amount);
  }

  public static class AccountImpl implements Account {
    private int balance;

    public void run() {
      Workflow.await(() -> false);
    }

    public int deposit(int amount) {
      if (amount == UNLUCKY_AMOUNT && unluckyAttempts.incrementAndGet() <= 2) {
        throw new IllegalStateException("a bug");
      }
      Workflow.sleep(1);
      return balance += amount;
    }

    public void validate(int amount) {
      if (amount < 0) {
        throw new IllegalArgumentException("negative amount");
      }
    }
  }
}
