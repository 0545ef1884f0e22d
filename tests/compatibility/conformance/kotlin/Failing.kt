import dev.restate.sdk.common.TerminalException
import dev.restate.sdk.endpoint.definition.InvocationRetryPolicy.OnMaxAttempts
import dev.restate.sdk.kotlin.endpoint.exponentiationFactor
import dev.restate.sdk.kotlin.endpoint.initialInterval
import dev.restate.sdk.kotlin.endpoint.invocationRetryPolicy
import dev.restate.sdk.kotlin.endpoint.maxAttempts
import dev.restate.sdk.kotlin.endpoint.onMaxAttempts
import kotlin.time.Duration.Companion.milliseconds

/** Handlers with terminal and with other errors. */
fun failing(ledger: Ledger) = listOf(
    handler<Argument, Unit>("terminal_error") { failure ->
        throw TerminalException(failure.code, failure.message)
    },
    handler("first_attempts") { arg: Argument -> ledger.failFirst(arg.key, arg.times) },
    handler("pause_after_retries") { key: String -> ledger.failUntilFixed(key) }
        .configure { it.invocationRetryPolicy = threeAttempts(OnMaxAttempts.PAUSE) },
    handler("kill_after_retries") { key: String -> ledger.failUntilFixed(key) }
        .configure { it.invocationRetryPolicy = threeAttempts(OnMaxAttempts.KILL) },
)

private fun Ledger.failUntilFixed(key: String): Int {
    val attempt = add(key)
    check(count("$key fixed") > 0) { "not fixed yet" }
    return attempt
}

private fun threeAttempts(last: OnMaxAttempts) = invocationRetryPolicy {
    initialInterval = 10.milliseconds
    exponentiationFactor = 1.0
    maxAttempts = 3
    onMaxAttempts = last
}
