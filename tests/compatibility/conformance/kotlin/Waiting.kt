import dev.restate.sdk.common.TerminalException
import dev.restate.sdk.kotlin.awaitAll
import dev.restate.sdk.kotlin.awakeable
import dev.restate.sdk.kotlin.resolve
import dev.restate.sdk.kotlin.select
import kotlin.time.Duration.Companion.milliseconds
import kotlinx.serialization.json.JsonElement

/**
 * Handlers that wait for sleeps and awakeables. This SDK has no named signals, and its reject does
 * nothing.
 */
fun waiting(ledger: Ledger) = listOf(
    handler("sleep") { arg: Argument ->
        ledger.add(arg.key)
        sleep(arg.ms.milliseconds)
        "slept"
    },
    handler("race") { arg: Argument ->
        val awakeable = awakeable<String>()
        ledger.add(arg.key, awakeable.id)
        val timeout = timer(arg.ms.milliseconds)
        select {
            awakeable.onAwait { it }
            timeout.onAwait { "timeout" }
        }.await()
    },
    handler("two_awakeables") { key: String ->
        val pending = List(2) { awakeable<String>() }
        ledger.add(key, pending.joinToString(" ") { it.id })
        pending.awaitAll()
    },
    handler("awakeable") { key: String ->
        val awakeable = awakeable<JsonElement>()
        ledger.add(key, awakeable.id)
        try {
            Outcome(awakeable.await())
        } catch (error: TerminalException) {
            Outcome(code = error.code, message = error.message)
        }
    },
    handler("resolve") { arg: Argument -> awakeableHandle(arg.id).resolve(arg.value) },
    handler("reject") { arg: Argument -> awakeableHandle(arg.id).reject(arg.reason) },
)
