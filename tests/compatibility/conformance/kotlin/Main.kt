import dev.restate.sdk.auth.signing.RestateRequestIdentityVerifier
import dev.restate.sdk.endpoint.definition.HandlerDefinition
import dev.restate.sdk.endpoint.definition.ServiceDefinition
import dev.restate.sdk.endpoint.definition.ServiceType
import dev.restate.sdk.http.vertx.HttpEndpointRequestHandler
import dev.restate.sdk.http.vertx.RestateHttpServer
import dev.restate.sdk.kotlin.endpoint.enableLazyState
import dev.restate.sdk.kotlin.endpoint.endpoint
import dev.restate.sdk.kotlin.endpoint.exponentiationFactor
import dev.restate.sdk.kotlin.endpoint.inactivityTimeout
import dev.restate.sdk.kotlin.endpoint.ingressPrivate
import dev.restate.sdk.kotlin.endpoint.initialInterval
import dev.restate.sdk.kotlin.endpoint.invocationRetryPolicy
import dev.restate.sdk.kotlin.endpoint.maxAttempts
import java.io.File
import kotlin.time.Duration.Companion.milliseconds

val SUSPEND_QUICKLY = 50.milliseconds

private val QUICK_RETRIES = invocationRetryPolicy {
    initialInterval = 20.milliseconds
    exponentiationFactor = 1.0
    maxAttempts = 10_000
}

/**
 * Serves the suite's Kotlin services. Its environment variables are those of python/serve.py, and
 * BIDIRECTIONAL: "yes" for streaming, "no" for request-response. With the argument ingress-client
 * it calls such services instead.
 */
suspend fun main(arguments: Array<String>) {
    val environment = System.getenv()
    if (arguments.isEmpty()) serve(environment) else callServices(environment)
}

private fun serve(environment: Map<String, String>) {
    val ledger = Ledger(File(environment.getValue("LEDGER")))
    val version = environment.getValue("VERSION")
    val identityKey = environment.getValue("IDENTITY_KEY")
    val endpoint = endpoint {
        for (service in services(environment.getValue("PREFIX"), ledger, version)) {
            bind(service.configure { it.invocationRetryPolicy = QUICK_RETRIES })
        }
        if (identityKey.isNotEmpty()) {
            withRequestIdentityVerifier(RestateRequestIdentityVerifier.fromKey(identityKey))
        }
    }
    val isBidirectional = environment.getValue("BIDIRECTIONAL") == "yes"
    val handler = HttpEndpointRequestHandler.fromEndpoint(endpoint, !isBidirectional)
    RestateHttpServer.listen(handler, environment.getValue("PORT").toInt())
}

private fun services(prefix: String, ledger: Ledger, version: String): List<ServiceDefinition> {
    fun service(name: String, handlers: List<HandlerDefinition<*, *>>) =
        ServiceDefinition.of(prefix + name, ServiceType.SERVICE, handlers)

    fun virtualObject(name: String, handlers: List<HandlerDefinition<*, *>>) =
        ServiceDefinition.of(prefix + name, ServiceType.VIRTUAL_OBJECT, handlers)

    fun ServiceDefinition.suspendingQuickly() = configure { it.inactivityTimeout = SUSPEND_QUICKLY }

    return listOf(
        service("Basics", basics(prefix, ledger)),
        service("Hidden", hidden()).configure { it.ingressPrivate = true },
        service("Failing", failing(ledger)),
        service("Steps", steps(ledger)),
        service("Versioned", versioned(ledger, version)).suspendingQuickly(),
        virtualObject("Store", store(ledger)),
        virtualObject("LazyStore", store(ledger)).configure { it.enableLazyState = true },
        virtualObject("Queue", queue(ledger)),
        service("Waiting", waiting(ledger)),
        service("Suspending", waiting(ledger)).suspendingQuickly(),
        service("Calls", calls(prefix)),
        service("Cancellation", cancellation(prefix, ledger)).suspendingQuickly(),
        ServiceDefinition.of("${prefix}Workflow", ServiceType.WORKFLOW, approval())
            .suspendingQuickly(),
    )
}
