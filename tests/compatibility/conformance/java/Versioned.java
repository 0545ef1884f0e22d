import dev.restate.sdk.Context;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Service;
import java.util.List;

/** A service that knows the version of its code. */
@Service
public class Versioned {
  private final Ledger ledger;
  private final String version;

  Versioned(Ledger ledger, String version) {
    this.ledger = ledger;
    this.version = version;
  }

  /** Returns the code's version in the first and in the last attempt. */
  @Handler
  public List<String> pinned(Context ctx, String key) {
    String firstVersion = ctx.run("version", String.class, () -> version);
    var awakeable = ctx.awakeable(String.class);
    ledger.add(key, awakeable.id());
    awakeable.await();
    return List.of(firstVersion, version);
  }
}
