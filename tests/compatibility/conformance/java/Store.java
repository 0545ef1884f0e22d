import dev.restate.sdk.ObjectContext;
import dev.restate.sdk.SharedObjectContext;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Name;
import dev.restate.sdk.annotation.Shared;
import dev.restate.sdk.annotation.VirtualObject;
import dev.restate.sdk.common.StateKey;
import dev.restate.sdk.common.TerminalException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.List;
import java.util.Map;

/** All operations on state. */
@VirtualObject
public class Store {
  private static final StateKey<Integer> TOTAL = StateKey.of("total", Integer.class);

  private final Ledger ledger;

  Store(Ledger ledger) {
    this.ledger = ledger;
  }

  private static StateKey<Object> entry(String name) {
    return StateKey.of(name, Object.class);
  }

  @Handler
  public int add(ObjectContext ctx, int amount) {
    int total = ctx.get(TOTAL).orElse(0) + amount;
    ctx.set(TOTAL, total);
    return total;
  }

  @Shared
  public int total(SharedObjectContext ctx) {
    return ctx.get(TOTAL).orElse(0);
  }

  @Handler
  public void write(ObjectContext ctx, Map<String, Object> entries) {
    entries.forEach((name, value) -> ctx.set(entry(name), value));
  }

  @Shared
  public Object read(SharedObjectContext ctx, String name) {
    return ctx.get(entry(name)).orElse(null);
  }

  @Shared
  public Collection<String> names(SharedObjectContext ctx) {
    return ctx.stateKeys();
  }

  @Handler
  public void clear(ObjectContext ctx, String name) {
    ctx.clear(entry(name));
  }

  @Handler
  @Name("clear_all")
  public void clearAll(ObjectContext ctx) {
    ctx.clearAll();
  }

  /** Uses all state operations in one invocation. The second attempt replays them. */
  @Handler
  @Name("all_operations")
  public List<Object> allOperations(ObjectContext ctx, String key) {
    List<Object> results = new ArrayList<>();
    results.addAll(Arrays.asList(read(ctx, "a"), sortedNames(ctx)));
    ctx.set(entry("a"), 1);
    ctx.set(entry("b"), "two");
    results.addAll(Arrays.asList(read(ctx, "a"), sortedNames(ctx)));
    ctx.clear(entry("a"));
    results.addAll(Arrays.asList(read(ctx, "a"), read(ctx, "b")));
    ctx.clearAll();
    results.addAll(Arrays.asList(read(ctx, "b"), sortedNames(ctx)));
    ctx.set(entry("c"), List.of(3));
    if (ledger.add(key) == 1) throw new IllegalStateException("the first attempt fails");
    return results;
  }

  private static List<String> sortedNames(SharedObjectContext ctx) {
    return ctx.stateKeys().stream().sorted().toList();
  }

  @Handler
  @Name("write_empty")
  public void writeEmpty(ObjectContext ctx) {
    ctx.set(StateKey.bytes("empty"), new byte[0]);
  }

  @Shared
  @Name("read_length")
  public int readLength(SharedObjectContext ctx, String name) {
    return ctx.get(StateKey.bytes(name)).map(value -> value.length).orElse(-1);
  }

  @Handler
  @Name("write_then_fail")
  public void writeThenFail(ObjectContext ctx, int amount) {
    ctx.set(TOTAL, amount);
    throw new TerminalException(418, "after the write");
  }
}
