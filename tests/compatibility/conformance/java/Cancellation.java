import dev.restate.common.Request;
import dev.restate.common.Target;
import dev.restate.sdk.Context;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Name;
import dev.restate.sdk.annotation.Service;
import dev.restate.sdk.common.TerminalException;
import dev.restate.serde.TypeTag;

/** Handlers that notice their cancellation. */
@Service
public class Cancellation {
  private final String prefix;
  private final Ledger ledger;

  Cancellation(String prefix, Ledger ledger) {
    this.prefix = prefix;
    this.ledger = ledger;
  }

  @Handler
  public String callee(Context ctx, String key) {
    var awakeable = ctx.awakeable(String.class);
    ledger.add(key + " callee", ctx.request().invocationId() + " " + awakeable.id());
    try {
      return awakeable.await();
    } catch (TerminalException error) {
      ledger.add(key + " callee failed", String.valueOf(error.getCode()));
      throw error;
    }
  }

  @Handler
  public String caller(Context ctx, String key) {
    var target = Target.service(prefix + "Cancellation", "callee");
    var text = TypeTag.of(String.class);
    try {
      return ctx.call(Request.of(target, text, text, key)).await();
    } catch (TerminalException error) {
      ledger.add(key + " caller failed", String.valueOf(error.getCode()));
      throw error;
    }
  }

  /** Catches a cancellation and continues with a second awakeable. */
  @Handler
  @Name("catch_cancellation")
  public String catchCancellation(Context ctx, String key) {
    var first = ctx.awakeable(String.class);
    ledger.add(key, first.id());
    try {
      return first.await();
    } catch (TerminalException error) {
      var second = ctx.awakeable(String.class);
      ledger.add(key, second.id());
      return error.getCode() + " " + second.await();
    }
  }
}
