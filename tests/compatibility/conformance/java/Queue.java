import dev.restate.sdk.ObjectContext;
import dev.restate.sdk.SharedObjectContext;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Shared;
import dev.restate.sdk.annotation.VirtualObject;
import dev.restate.sdk.common.StateKey;

/** Exclusive handlers of one key. */
@VirtualObject
public class Queue {
  private static final StateKey<Integer> PROCESSED = StateKey.of("processed", Integer.class);

  private final Ledger ledger;

  Queue(Ledger ledger) {
    this.ledger = ledger;
  }

  /** Adds its start and its end to the ledger, so that tests can detect overlaps. */
  @Handler
  public int process(ObjectContext ctx, String label) {
    String key = "queue " + ctx.key();
    ledger.add(key, "start " + label);
    int processed = ctx.get(PROCESSED).orElse(0) + 1;
    ctx.set(PROCESSED, processed);
    ctx.run("end", () -> ledger.add(key, "end " + label));
    return processed;
  }

  /** Keeps the key locked until its awakeable is resolved. */
  @Handler
  public String hold(ObjectContext ctx, String key) {
    var awakeable = ctx.awakeable(String.class);
    ledger.add(key, awakeable.id());
    return awakeable.await();
  }

  @Shared
  public int processed(SharedObjectContext ctx) {
    return ctx.get(PROCESSED).orElse(0);
  }
}
