import dev.restate.sdk.Context;
import dev.restate.sdk.DurableFuture;
import dev.restate.sdk.Select;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Name;
import dev.restate.sdk.annotation.Service;
import dev.restate.sdk.common.TerminalException;
import java.time.Duration;
import java.util.List;
import java.util.Map;

/** Handlers that wait for sleeps and awakeables. This SDK has no named signals. */
@Service
public class Waiting {
  private final Ledger ledger;

  Waiting(Ledger ledger) {
    this.ledger = ledger;
  }

  @Handler
  public String sleep(Context ctx, Argument arg) {
    ledger.add(arg.key());
    ctx.sleep(Duration.ofMillis(arg.ms()));
    return "slept";
  }

  @Handler
  public String race(Context ctx, Argument arg) {
    var awakeable = ctx.awakeable(String.class);
    ledger.add(arg.key(), awakeable.id());
    var timeout = ctx.timer(Duration.ofMillis(arg.ms()));
    return Select.<String>select().or(awakeable).when(timeout, done -> "timeout").await();
  }

  @Handler
  @Name("two_awakeables")
  public List<String> twoAwakeables(Context ctx, String key) {
    var first = ctx.awakeable(String.class);
    var second = ctx.awakeable(String.class);
    ledger.add(key, first.id() + " " + second.id());
    DurableFuture.all(first, second).await();
    return List.of(first.await(), second.await());
  }

  @Handler
  public Map<String, Object> awakeable(Context ctx, String key) {
    var awakeable = ctx.awakeable(Object.class);
    ledger.add(key, awakeable.id());
    try {
      return Results.value(awakeable.await());
    } catch (TerminalException error) {
      return Results.failure(error);
    }
  }

  @Handler
  public void resolve(Context ctx, Argument arg) {
    ctx.awakeableHandle(arg.id()).resolve(Object.class, arg.value());
  }

  @Handler
  public void reject(Context ctx, Argument arg) {
    ctx.awakeableHandle(arg.id()).reject(arg.reason());
  }
}
