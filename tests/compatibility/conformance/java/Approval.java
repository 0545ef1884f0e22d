import dev.restate.sdk.SharedWorkflowContext;
import dev.restate.sdk.WorkflowContext;
import dev.restate.sdk.annotation.Name;
import dev.restate.sdk.annotation.Shared;
import dev.restate.sdk.annotation.Workflow;
import dev.restate.sdk.common.DurablePromiseKey;
import dev.restate.sdk.common.StateKey;
import dev.restate.sdk.common.TerminalException;

/** A workflow whose run handler waits for a promise that other handlers complete. */
@Workflow
public class Approval {
  private static final StateKey<String> STATUS = StateKey.of("status", String.class);
  private static final DurablePromiseKey<String> DECISION =
      DurablePromiseKey.of("decision", String.class);

  @Workflow
  public String run(WorkflowContext ctx, String value) {
    ctx.set(STATUS, "waiting");
    String decision;
    try {
      decision = ctx.promise(DECISION).future().await();
    } catch (TerminalException error) {
      decision = error.getCode() + " " + error.getMessage();
    }
    ctx.set(STATUS, "done");
    return value + " " + decision;
  }

  @Shared
  public void approve(SharedWorkflowContext ctx, String decision) {
    ctx.promiseHandle(DECISION).resolve(decision);
  }

  @Shared
  public void reject(SharedWorkflowContext ctx, String reason) {
    ctx.promiseHandle(DECISION).reject(reason);
  }

  @Shared
  public String peek(SharedWorkflowContext ctx) {
    return ctx.promise(DECISION).peek().orElse(null);
  }

  @Shared
  @Name("wait")
  public String waitForDecision(SharedWorkflowContext ctx) {
    return ctx.promise(DECISION).future().await();
  }

  @Shared
  public String status(SharedWorkflowContext ctx) {
    return ctx.get(STATUS).orElse(null);
  }
}
