import dev.restate.common.Request;
import dev.restate.common.Target;
import dev.restate.sdk.Context;
import dev.restate.sdk.annotation.Accept;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Name;
import dev.restate.sdk.annotation.Raw;
import dev.restate.sdk.annotation.Service;
import dev.restate.serde.TypeTag;
import java.util.Map;

/** Simple handlers: payloads, headers, visibility. */
@Service
public class Basics {
  private final String prefix;
  private final Ledger ledger;

  Basics(String prefix, Ledger ledger) {
    this.prefix = prefix;
    this.ledger = ledger;
  }

  @Handler
  @Raw
  public byte[] echo(Context ctx, @Accept("*/*") @Raw byte[] payload) {
    return payload;
  }

  @Handler
  public String greet(Context ctx, String name) {
    return "hello " + name;
  }

  @Handler
  public Map<String, String> headers(Context ctx) {
    return ctx.request().headers();
  }

  @Handler
  @Name("no_output")
  public void noOutput(Context ctx) {
    ledger.add("no_output", ctx.request().invocationId().toString());
  }

  @Handler
  @Name("private")
  public String hidden(Context ctx, String name) {
    return "private " + name;
  }

  @Handler
  @Name("call_private")
  public String callPrivate(Context ctx, String name) {
    var target = Target.service(prefix + "Basics", "private");
    var text = TypeTag.of(String.class);
    return ctx.call(Request.of(target, text, text, name)).await();
  }
}
