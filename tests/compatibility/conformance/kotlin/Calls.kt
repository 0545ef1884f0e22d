import dev.restate.common.Target
import dev.restate.sdk.common.TerminalException
import dev.restate.sdk.endpoint.definition.HandlerDefinition
import dev.restate.sdk.kotlin.awaitAll
import dev.restate.sdk.kotlin.invocationHandle
import kotlin.time.Duration.Companion.milliseconds
import kotlinx.serialization.json.JsonElement
import kotlinx.serialization.json.JsonPrimitive

/** Handlers that call, attach to and cancel other invocations. */
fun calls(prefix: String): List<HandlerDefinition<*, *>> {
    fun add(key: String, amount: Int) =
        requestOf<_, Int>(Target.virtualObject("${prefix}Store", key, "add"), amount)

    return listOf(
        handler("call_service") { name: String ->
            call(requestOf<_, String>(Target.service("${prefix}Basics", "greet"), name)).await()
        },
        handler("call_object") { arg: Argument -> call(add(arg.key, arg.amount)).await() },
        handler("call_failing") { arg: Argument ->
            val target = Target.service("${prefix}Failing", "terminal_error")
            try {
                call(requestOf<_, Unit>(target, arg)).await()
                Outcome()
            } catch (error: TerminalException) {
                Outcome(code = error.code, message = error.message)
            }
        },
        // Makes two calls with the same idempotency key and different bodies.
        handler("call_twice") { arg: Argument ->
            val target = Target.service("${prefix}Steps", "once")
            listOf("first", "second").map { value ->
                val body = Argument(key = arg.key, value = JsonPrimitive(value))
                val request = requestOf<_, String>(target, body).idempotencyKey(arg.idempotencyKey)
                call(request).await()
            }
        },
        handler("call_with_headers") { headers: Map<String, String> ->
            val target = Target.service("${prefix}Basics", "headers")
            call(requestOf<_, Map<String, String>>(target, Unit).headers(headers)).await()
        },
        // Calls a workflow's run handler, which fails if the workflow has already started.
        handler("call_workflow") { arg: Argument ->
            val target = Target.workflow("${prefix}Workflow", arg.key, "run")
            outcomeOf { call(requestOf<_, JsonElement>(target, arg.value)).await() }
        },
        handler("fan_out") { arg: Argument ->
            List(arg.count) { index -> call(add("${arg.key}-$index", 1)) }.awaitAll().sum()
        },
        handler("send") { arg: Argument ->
            val delay = arg.delayMs.milliseconds.takeIf { it.isPositive() }
            send(add(arg.key, arg.amount), delay).invocationId()
        },
        handler("send_in_order") { arg: Argument ->
            val target = Target.virtualObject("${prefix}Queue", arg.key, "process")
            repeat(arg.count) { index ->
                send(requestOf<_, Int>(target, "$index".padStart(3, '0')))
            }
        },
        handler("attach") { id: String ->
            outcomeOf { invocationHandle<JsonElement>(id).attach().await() }
        },
        handler("cancel") { id: String -> invocationHandle<Unit>(id).cancel() },
    )
}

private inline fun outcomeOf(call: () -> JsonElement) =
    try {
        Outcome(call())
    } catch (error: TerminalException) {
        Outcome(code = error.code)
    }
