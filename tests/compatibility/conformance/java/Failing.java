import dev.restate.sdk.Context;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Name;
import dev.restate.sdk.annotation.Service;
import dev.restate.sdk.common.TerminalException;

/** Handlers with terminal and with other errors. */
@Service
public class Failing {
  private final Ledger ledger;

  Failing(Ledger ledger) {
    this.ledger = ledger;
  }

  @Handler
  @Name("terminal_error")
  public void terminalError(Context ctx, Argument failure) {
    throw new TerminalException(failure.code(), failure.message());
  }

  @Handler
  @Name("first_attempts")
  public int firstAttempts(Context ctx, Argument arg) {
    return ledger.failFirst(arg.key(), arg.times());
  }

  @Handler
  @Name("pause_after_retries")
  public int pauseAfterRetries(Context ctx, String key) {
    return failUntilFixed(key);
  }

  @Handler
  @Name("kill_after_retries")
  public int killAfterRetries(Context ctx, String key) {
    return failUntilFixed(key);
  }

  private int failUntilFixed(String key) {
    int attempt = ledger.add(key);
    if (ledger.count(key + " fixed") == 0) throw new IllegalStateException("not fixed yet");
    return attempt;
  }
}
