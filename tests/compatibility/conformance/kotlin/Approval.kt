import dev.restate.sdk.common.TerminalException
import dev.restate.sdk.kotlin.durablePromiseKey
import dev.restate.sdk.kotlin.get
import dev.restate.sdk.kotlin.set

private val DECISION = durablePromiseKey<String>("decision")

/** A workflow whose run handler waits for a promise that other handlers complete. */
fun approval() = listOf(
    workflow { value: String ->
        set("status", "waiting")
        val decision = try {
            promise(DECISION).future().await()
        } catch (error: TerminalException) {
            "${error.code} ${error.message}"
        }
        set("status", "done")
        "$value $decision"
    },
    interaction("approve") { decision: String -> promiseHandle(DECISION).resolve(decision) },
    interaction("reject") { reason: String -> promiseHandle(DECISION).reject(reason) },
    interaction("peek") { _: Unit -> promise(DECISION).peek().orElse(null) },
    interaction("wait") { _: Unit -> promise(DECISION).future().await() },
    interaction("status") { _: Unit -> get<String>("status") },
)
