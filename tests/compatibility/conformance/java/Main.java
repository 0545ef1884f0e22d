import dev.restate.sdk.auth.signing.RestateRequestIdentityVerifier;
import dev.restate.sdk.endpoint.Endpoint;
import dev.restate.sdk.endpoint.definition.InvocationRetryPolicy;
import dev.restate.sdk.endpoint.definition.InvocationRetryPolicy.OnMaxAttempts;
import dev.restate.sdk.endpoint.definition.ServiceDefinition;
import dev.restate.sdk.endpoint.definition.ServiceDefinition.Configurator;
import dev.restate.sdk.endpoint.definition.ServiceDefinitionFactories;
import dev.restate.sdk.http.vertx.HttpEndpointRequestHandler;
import dev.restate.sdk.http.vertx.RestateHttpServer;
import java.nio.file.Path;
import java.time.Duration;
import java.util.function.Consumer;

/**
 * Serves the suite's Java services. Its environment variables are those of python/serve.py, and
 * BIDIRECTIONAL: "yes" for streaming, "no" for request-response. With the argument ingress-client
 * it calls such services instead.
 */
public final class Main {
  private static final Duration SUSPEND_QUICKLY = Duration.ofMillis(50);

  private final String prefix;
  private final Endpoint.Builder endpoint = new Endpoint.Builder();

  private Main(String prefix) {
    this.prefix = prefix;
  }

  public static void main(String[] arguments) throws Exception {
    if (arguments.length > 0) {
      IngressClient.main(arguments);
      return;
    }
    var environment = System.getenv();
    var main = new Main(environment.get("PREFIX"));
    main.bindServices(new Ledger(Path.of(environment.get("LEDGER"))), environment.get("VERSION"));
    String identityKey = environment.get("IDENTITY_KEY");
    if (!identityKey.isEmpty()) {
      main.endpoint.withRequestIdentityVerifier(
          RestateRequestIdentityVerifier.fromKey(identityKey));
    }
    boolean isBidirectional = environment.get("BIDIRECTIONAL").equals("yes");
    var handler = HttpEndpointRequestHandler.fromEndpoint(main.endpoint.build(), !isBidirectional);
    RestateHttpServer.listen(handler, Integer.parseInt(environment.get("PORT")));
  }

  private void bindServices(Ledger ledger, String version) {
    bind("Basics", new Basics(prefix, ledger), service ->
        service.configureHandler("private", handler -> handler.ingressPrivate(true)));
    bind("Hidden", new Hidden(), service -> service.ingressPrivate(true));
    bind("Failing", new Failing(ledger), service -> service
        .configureHandler("pause_after_retries", handler ->
            handler.invocationRetryPolicy(threeAttempts(OnMaxAttempts.PAUSE)))
        .configureHandler("kill_after_retries", handler ->
            handler.invocationRetryPolicy(threeAttempts(OnMaxAttempts.KILL))));
    bind("Steps", new Steps(ledger), service ->
        service.configureHandler("random_values", handler ->
            handler.inactivityTimeout(SUSPEND_QUICKLY)));
    bind("Versioned", new Versioned(ledger, version), Main::suspendQuickly);
    bind("Store", new Store(ledger), service -> {});
    bind("LazyStore", new Store(ledger), service -> service.enableLazyState(true));
    bind("Queue", new Queue(ledger), service -> {});
    bind("Waiting", new Waiting(ledger), service -> {});
    bind("Suspending", new Waiting(ledger), Main::suspendQuickly);
    bind("Calls", new Calls(prefix), service -> {});
    bind("Cancellation", new Cancellation(prefix, ledger), Main::suspendQuickly);
    bind("Workflow", new Approval(), Main::suspendQuickly);
  }

  /** Binds an annotated service under another name. */
  private void bind(String name, Object service, Consumer<Configurator> options) {
    var annotated = ServiceDefinitionFactories.discover(service).create(service, null);
    var quickRetries =
        InvocationRetryPolicy.builder()
            .initialInterval(Duration.ofMillis(20))
            .exponentiationFactor(1.0)
            .maxAttempts(10_000);
    endpoint.bind(
        ServiceDefinition.of(prefix + name, annotated.getServiceType(), annotated.getHandlers())
            .configure(definition -> definition.invocationRetryPolicy(quickRetries))
            .configure(options));
  }

  private static void suspendQuickly(Configurator service) {
    service.inactivityTimeout(SUSPEND_QUICKLY);
  }

  private static InvocationRetryPolicy.Builder threeAttempts(OnMaxAttempts onMaxAttempts) {
    return InvocationRetryPolicy.builder()
        .initialInterval(Duration.ofMillis(10))
        .exponentiationFactor(1.0)
        .maxAttempts(3)
        .onMaxAttempts(onMaxAttempts);
  }
}
