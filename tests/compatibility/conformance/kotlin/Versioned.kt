import dev.restate.sdk.kotlin.awakeable
import dev.restate.sdk.kotlin.runBlock

/** A service that knows the version of its code. */
fun versioned(ledger: Ledger, version: String) = listOf(
    // Returns the code's version in the first and in the last attempt.
    handler("pinned") { key: String ->
        val firstVersion = runBlock("version") { version }
        val awakeable = awakeable<String>()
        ledger.add(key, awakeable.id)
        awakeable.await()
        listOf(firstVersion, version)
    },
)
