import com.fasterxml.jackson.databind.ObjectMapper;
import dev.restate.client.Client;
import dev.restate.client.IngressException;
import dev.restate.client.SendResponse;
import dev.restate.client.SendResponse.SendStatus;
import dev.restate.common.Request;
import dev.restate.common.RequestBuilder;
import dev.restate.common.Target;
import dev.restate.serde.Serde;
import dev.restate.serde.TypeTag;
import java.time.Duration;
import java.util.LinkedHashMap;
import java.util.Map;

/**
 * Calls services with the SDK's ingress client, and prints the results as JSON. Its environment
 * variables and its results are those of typescript/ingress_client.ts.
 */
final class IngressClient {
  private static final TypeTag<Object> JSON = TypeTag.of(Object.class);

  private IngressClient() {}

  private static RequestBuilder<Object, Object> request(Target target, Object body) {
    return Request.of(target, JSON, JSON, body);
  }

  private static String status(SendResponse<?> sent) {
    return sent.sendStatus() == SendStatus.ACCEPTED ? "Accepted" : "PreviouslyAccepted";
  }

  public static void main(String[] arguments) throws Exception {
    var environment = System.getenv();
    String key = environment.get("KEY");
    String prefix = environment.get("PREFIX");
    var client = Client.connect(environment.get("INGRESS"));
    var add = Target.virtualObject(prefix + "Store", key, "add");
    var workflow = client.workflowHandle(prefix + "Workflow", key, JSON);
    Map<String, Object> report = new LinkedHashMap<>();

    var greet = Target.service(prefix + "Basics", "greet");
    report.put("greeting", client.call(request(greet, "you")).response());
    report.put("total", client.call(request(add, 2)).response());

    var idempotent = request(add, 3).idempotencyKey(key);
    var firstSend = client.send(idempotent, Duration.ofMillis(50));
    report.put("firstSend", status(firstSend));
    report.put("repeatedSend", status(client.send(idempotent, Duration.ofMillis(50))));
    report.put("totalAfterSend", firstSend.attach().response());

    var run = request(Target.workflow(prefix + "Workflow", key, "run"), "order");
    report.put("submitted", status(client.send(run)));
    report.put("isReadyBeforeEnd", workflow.getOutput().response().isReady());
    var approve = Target.workflow(prefix + "Workflow", key, "approve");
    client.call(Request.of(approve, JSON, Serde.VOID, "yes"));
    report.put("attachedResult", workflow.attach().response());
    report.put("outputAfterEnd", workflow.getOutput().response().getValue());

    try {
      var failure = Argument.failure(418, "teapot");
      client.call(request(Target.service(prefix + "Failing", "terminal_error"), failure));
    } catch (IngressException error) {
      report.put("errorStatus", error.getStatusCode());
    }
    System.out.println(new ObjectMapper().writeValueAsString(report));
  }
}
