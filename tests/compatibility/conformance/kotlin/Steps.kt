import dev.restate.sdk.common.TerminalException
import dev.restate.sdk.kotlin.awaitAll
import dev.restate.sdk.kotlin.endpoint.inactivityTimeout
import dev.restate.sdk.kotlin.retryPolicy
import dev.restate.sdk.kotlin.runAsync
import dev.restate.sdk.kotlin.runBlock
import kotlin.random.Random
import kotlin.time.Duration.Companion.milliseconds

private const val FIRST_ATTEMPT = "the first attempt fails"
private val RETRY_INTERVAL = 10.milliseconds

/** Durable steps: retries, errors, long journals, changed code. */
fun steps(ledger: Ledger) = listOf(
    handler("once") { arg: Argument ->
        runBlock("once") {
            ledger.add(arg.key)
            arg.value
        }
    },
    handler("retried") { arg: Argument ->
        runBlock("retried", retries()) { ledger.failFirst(arg.key, arg.times) }
    },
    handler("terminal_error") { arg: Argument ->
        try {
            runBlock<Unit>("terminal") {
                ledger.add(arg.key)
                throw TerminalException(arg.code, arg.message)
            }
            Outcome()
        } catch (error: TerminalException) {
            Outcome(code = error.code, message = error.message)
        }
    },
    handler("exhausted_retries") { arg: Argument ->
        try {
            runBlock<Unit>("exhausted", retries(arg.maxAttempts)) {
                error("attempt ${ledger.add(arg.key)} fails")
            }
            Outcome()
        } catch (error: TerminalException) {
            Outcome(code = error.code, attempts = ledger.count(arg.key))
        }
    },
    // Runs `count` steps of `size` characters, fails once, returns the total size.
    handler("many") { arg: Argument ->
        val sizes = List(arg.count) { index ->
            val text = runBlock("step $index") {
                ledger.add("${arg.key} step", "$index")
                "x".repeat(arg.size)
            }
            text.length
        }
        check(ledger.add("${arg.key} attempt") > 1) { FIRST_ATTEMPT }
        sizes.sum()
    },
    handler("parallel") { arg: Argument ->
        val pending = List(arg.count) { index ->
            runAsync("step $index") {
                ledger.add(arg.key, "$index")
                index * index
            }
        }
        pending.awaitAll()
    },
    // Sleeps in its second attempt only, so that the journal doesn't match the code.
    handler("changed_code") { key: String ->
        val attempt = ledger.add(key)
        if (attempt == 2) sleep(RETRY_INTERVAL)
        val value = runBlock("recorded") { "attempt $attempt" }
        check(attempt > 1) { FIRST_ATTEMPT }
        value
    },
    handler("random_values") { key: String ->
        val now = runBlock("now") { System.currentTimeMillis() }
        val values = "${random().nextUUID()} ${random().nextDouble()} $now"
        check(ledger.add(key, values) > 1) { FIRST_ATTEMPT }
        sleep(300.milliseconds)
        values
    }.configure { it.inactivityTimeout = SUSPEND_QUICKLY },
    handler("random_step") { key: String ->
        val value = runBlock("random") { Random.nextDouble() }
        ledger.add(key, "$value")
        runBlock("next") { ledger.add("$key next step") }
        check(ledger.count(key) > 1) { FIRST_ATTEMPT }
        value
    },
)

private fun retries(attempts: Int? = null) = retryPolicy {
    initialDelay = RETRY_INTERVAL
    exponentiationFactor = 1f
    maxAttempts = attempts
}
