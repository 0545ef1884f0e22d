import dev.restate.common.Target
import dev.restate.sdk.endpoint.definition.HandlerDefinition
import dev.restate.sdk.endpoint.definition.HandlerType
import dev.restate.sdk.kotlin.Context
import dev.restate.sdk.kotlin.HandlerRunner
import dev.restate.sdk.kotlin.endpoint.ingressPrivate
import dev.restate.sdk.kotlin.headers
import dev.restate.sdk.kotlin.invocationId
import dev.restate.serde.Serde

/** Simple handlers: payloads, headers, visibility. */
fun basics(prefix: String, ledger: Ledger) = listOf(
    echo,
    handler("greet") { name: String -> "hello $name" },
    handler("headers") { _: Unit -> request().headers },
    handler<Unit, Unit>("no_output") {
        ledger.add("no_output", request().invocationId.toString())
    },
    handler("private") { name: String -> "private $name" }.configure { it.ingressPrivate = true },
    handler("call_private") { name: String ->
        call(requestOf<_, String>(Target.service("${prefix}Basics", "private"), name)).await()
    },
)

/** Returns the bytes that it receives, whatever their type. */
private val echo: HandlerDefinition<ByteArray, ByteArray> =
    HandlerDefinition.of(
        "echo",
        HandlerType.SHARED,
        Serde.RAW,
        Serde.RAW,
        HandlerRunner.of(serdes) { _: Context, payload: ByteArray -> payload },
    ).withAcceptContentType("*/*")

/** A service that only handlers may call. */
fun hidden() = listOf(handler("greet") { name: String -> "hidden $name" })
