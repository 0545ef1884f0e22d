import dev.restate.common.Target
import dev.restate.sdk.common.TerminalException
import dev.restate.sdk.kotlin.awakeable
import dev.restate.sdk.kotlin.invocationId

/** Handlers that notice their cancellation. */
fun cancellation(prefix: String, ledger: Ledger) = listOf(
    handler("callee") { key: String ->
        val awakeable = awakeable<String>()
        ledger.add("$key callee", "${request().invocationId} ${awakeable.id}")
        try {
            awakeable.await()
        } catch (error: TerminalException) {
            ledger.add("$key callee failed", "${error.code}")
            throw error
        }
    },
    handler("caller") { key: String ->
        val target = Target.service("${prefix}Cancellation", "callee")
        try {
            call(requestOf<_, String>(target, key)).await()
        } catch (error: TerminalException) {
            ledger.add("$key caller failed", "${error.code}")
            throw error
        }
    },
    // Catches a cancellation and continues with a second awakeable.
    handler("catch_cancellation") { key: String ->
        val first = awakeable<String>()
        ledger.add(key, first.id)
        try {
            first.await()
        } catch (error: TerminalException) {
            val second = awakeable<String>()
            ledger.add(key, second.id)
            "${error.code} ${second.await()}"
        }
    },
)
