import dev.restate.sdk.Context;
import dev.restate.sdk.DurableFuture;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Name;
import dev.restate.sdk.annotation.Service;
import dev.restate.sdk.common.RetryPolicy;
import dev.restate.sdk.common.TerminalException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ThreadLocalRandom;

/** Durable steps: retries, errors, long journals, changed code. */
@Service
public class Steps {
  private static final Duration RETRY_INTERVAL = Duration.ofMillis(10);
  private static final String FIRST_ATTEMPT = "the first attempt fails";

  private final Ledger ledger;

  Steps(Ledger ledger) {
    this.ledger = ledger;
  }

  @Handler
  public Object once(Context ctx, Argument arg) {
    return ctx.run("once", Object.class, () -> {
      ledger.add(arg.key());
      return arg.value();
    });
  }

  @Handler
  public int retried(Context ctx, Argument arg) {
    var retries = RetryPolicy.exponential(RETRY_INTERVAL, 1);
    return ctx.run(
        "retried", Integer.class, retries, () -> ledger.failFirst(arg.key(), arg.times()));
  }

  @Handler
  @Name("terminal_error")
  public Map<String, Object> terminalError(Context ctx, Argument arg) {
    try {
      ctx.run("terminal", () -> {
        ledger.add(arg.key());
        throw new TerminalException(arg.code(), arg.message());
      });
      return Results.value(null);
    } catch (TerminalException error) {
      return Results.failure(error);
    }
  }

  @Handler
  @Name("exhausted_retries")
  public Map<String, Object> exhaustedRetries(Context ctx, Argument arg) {
    var retries = RetryPolicy.exponential(RETRY_INTERVAL, 1).setMaxAttempts(arg.maxAttempts());
    try {
      ctx.run("exhausted", retries, () -> {
        throw new IllegalStateException("attempt " + ledger.add(arg.key()) + " fails");
      });
      return Results.value(null);
    } catch (TerminalException error) {
      return Map.of("code", error.getCode(), "attempts", ledger.count(arg.key()));
    }
  }

  /** Runs {@code count} steps of {@code size} characters, fails once, returns the total size. */
  @Handler
  public int many(Context ctx, Argument arg) {
    int total = 0;
    for (int i = 0; i < arg.count(); i++) {
      String index = String.valueOf(i);
      total += ctx.run("step " + index, String.class, () -> {
        ledger.add(arg.key() + " step", index);
        return "x".repeat(arg.size());
      }).length();
    }
    if (ledger.add(arg.key() + " attempt") == 1) throw new IllegalStateException(FIRST_ATTEMPT);
    return total;
  }

  @Handler
  public List<Integer> parallel(Context ctx, Argument arg) {
    List<DurableFuture<Integer>> pending = new ArrayList<>();
    for (int i = 0; i < arg.count(); i++) {
      int index = i;
      pending.add(ctx.runAsync("step " + index, Integer.class, () -> {
        ledger.add(arg.key(), String.valueOf(index));
        return index * index;
      }));
    }
    DurableFuture.all(List.copyOf(pending)).await();
    return pending.stream().map(DurableFuture::await).toList();
  }

  /** Sleeps in its second attempt only, so that the journal doesn't match the code. */
  @Handler
  @Name("changed_code")
  public String changedCode(Context ctx, String key) {
    int attempt = ledger.add(key);
    if (attempt == 2) ctx.sleep(RETRY_INTERVAL);
    String value = ctx.run("recorded", String.class, () -> "attempt " + attempt);
    if (attempt == 1) throw new IllegalStateException(FIRST_ATTEMPT);
    return value;
  }

  @Handler
  @Name("random_values")
  public String randomValues(Context ctx, String key) {
    long now = ctx.run("now", Long.class, System::currentTimeMillis);
    String values = ctx.random().nextUUID() + " " + ctx.random().nextDouble() + " " + now;
    if (ledger.add(key, values) == 1) throw new IllegalStateException(FIRST_ATTEMPT);
    ctx.sleep(Duration.ofMillis(300));
    return values;
  }

  @Handler
  @Name("random_step")
  public double randomStep(Context ctx, String key) {
    double value =
        ctx.run("random", Double.class, () -> ThreadLocalRandom.current().nextDouble());
    ledger.add(key, String.valueOf(value));
    ctx.run("next", () -> ledger.add(key + " next step"));
    if (ledger.count(key) == 1) throw new IllegalStateException(FIRST_ATTEMPT);
    return value;
  }
}
