import dev.restate.common.Request;
import dev.restate.common.RequestBuilder;
import dev.restate.common.Target;
import dev.restate.sdk.Context;
import dev.restate.sdk.DurableFuture;
import dev.restate.sdk.annotation.Handler;
import dev.restate.sdk.annotation.Name;
import dev.restate.sdk.annotation.Service;
import dev.restate.sdk.common.TerminalException;
import dev.restate.serde.TypeTag;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;

/** Handlers that call, attach to and cancel other invocations. */
@Service
public class Calls {
  private static final TypeTag<Object> JSON = TypeTag.of(Object.class);

  private final String prefix;

  Calls(String prefix) {
    this.prefix = prefix;
  }

  private RequestBuilder<Object, Object> service(String name, String handler, Object body) {
    return Request.of(Target.service(prefix + name, handler), JSON, JSON, body);
  }

  private RequestBuilder<Object, Object> object(
      String name, String key, String handler, Object body) {
    return Request.of(Target.virtualObject(prefix + name, key, handler), JSON, JSON, body);
  }

  @Handler
  @Name("call_service")
  public Object callService(Context ctx, String name) {
    return ctx.call(service("Basics", "greet", name)).await();
  }

  @Handler
  @Name("call_object")
  public Object callObject(Context ctx, Argument arg) {
    return ctx.call(object("Store", arg.key(), "add", arg.amount())).await();
  }

  @Handler
  @Name("call_failing")
  public Map<String, Object> callFailing(Context ctx, Argument arg) {
    try {
      var failure = Argument.failure(arg.code(), arg.message());
      ctx.call(service("Failing", "terminal_error", failure)).await();
      return Map.of();
    } catch (TerminalException error) {
      return Results.failure(error);
    }
  }

  /** Makes two calls with the same idempotency key and different bodies. */
  @Handler
  @Name("call_twice")
  public List<Object> callTwice(Context ctx, Argument arg) {
    List<Object> results = new ArrayList<>();
    for (String value : List.of("first", "second")) {
      var request = service("Steps", "once", Argument.step(arg.key(), value));
      results.add(ctx.call(request.idempotencyKey(arg.idempotencyKey())).await());
    }
    return results;
  }

  @Handler
  @Name("call_with_headers")
  public Object callWithHeaders(Context ctx, Map<String, String> headers) {
    var target = Target.service(prefix + "Basics", "headers");
    return ctx.call(Request.of(target, TypeTag.of(Void.class), JSON, null).headers(headers)).await();
  }

  /** Calls a workflow's run handler, which fails if the workflow has already started. */
  @Handler
  @Name("call_workflow")
  public Map<String, Object> callWorkflow(Context ctx, Argument arg) {
    var target = Target.workflow(prefix + "Workflow", arg.key(), "run");
    try {
      return Results.value(ctx.call(Request.of(target, JSON, JSON, arg.value())).await());
    } catch (TerminalException error) {
      return Results.code(error);
    }
  }

  @Handler
  @Name("fan_out")
  public int fanOut(Context ctx, Argument arg) {
    List<DurableFuture<Object>> pending = new ArrayList<>();
    for (int i = 0; i < arg.count(); i++) {
      pending.add(ctx.call(object("Store", arg.key() + "-" + i, "add", 1)));
    }
    DurableFuture.all(List.copyOf(pending)).await();
    return pending.stream().mapToInt(call -> (Integer) call.await()).sum();
  }

  @Handler
  public String send(Context ctx, Argument arg) {
    var delay = arg.delayMs() == 0 ? null : Duration.ofMillis(arg.delayMs());
    return ctx.send(object("Store", arg.key(), "add", arg.amount()), delay).invocationId();
  }

  @Handler
  @Name("send_in_order")
  public void sendInOrder(Context ctx, Argument arg) {
    for (int i = 0; i < arg.count(); i++) {
      ctx.send(object("Queue", arg.key(), "process", String.format("%03d", i)));
    }
  }

  @Handler
  public Map<String, Object> attach(Context ctx, String id) {
    try {
      return Results.value(ctx.invocationHandle(id, JSON).attach().await());
    } catch (TerminalException error) {
      return Results.code(error);
    }
  }

  @Handler
  public void cancel(Context ctx, String id) {
    ctx.invocationHandle(id).cancel();
  }
}
