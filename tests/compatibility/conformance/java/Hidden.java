import dev.restate.sdk.Context;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Service;

/** A service that only handlers may call. */
@Service
public class Hidden {
  @Handler
  public String greet(Context ctx, String name) {
    return "hidden " + name;
  }
}
