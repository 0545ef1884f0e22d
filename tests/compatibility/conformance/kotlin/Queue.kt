import dev.restate.sdk.kotlin.awakeable
import dev.restate.sdk.kotlin.get
import dev.restate.sdk.kotlin.runBlock
import dev.restate.sdk.kotlin.set

/** Exclusive handlers of one key. */
fun queue(ledger: Ledger) = listOf(
    // Adds its start and its end to the ledger, so that tests can detect overlaps.
    exclusive("process") { label: String ->
        val key = "queue ${key()}"
        ledger.add(key, "start $label")
        val processed = (get<Int>("processed") ?: 0) + 1
        set("processed", processed)
        runBlock("end") { ledger.add(key, "end $label") }
        processed
    },
    // Keeps the key locked until its awakeable is resolved.
    exclusive("hold") { key: String ->
        val awakeable = awakeable<String>()
        ledger.add(key, awakeable.id)
        awakeable.await()
    },
    shared("processed") { _: Unit -> get<Int>("processed") ?: 0 },
)
