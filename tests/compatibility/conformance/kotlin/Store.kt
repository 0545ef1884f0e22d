import dev.restate.sdk.common.StateKey
import dev.restate.sdk.common.TerminalException
import dev.restate.sdk.kotlin.SharedObjectContext
import dev.restate.sdk.kotlin.get
import dev.restate.sdk.kotlin.set
import dev.restate.sdk.kotlin.stateKey
import kotlinx.serialization.json.JsonArray
import kotlinx.serialization.json.JsonElement
import kotlinx.serialization.json.JsonNull
import kotlinx.serialization.json.JsonPrimitive

/** All operations on state. */
fun store(ledger: Ledger) = listOf(
    exclusive("add") { amount: Int ->
        val total = (get<Int>("total") ?: 0) + amount
        set("total", total)
        total
    },
    shared("total") { _: Unit -> get<Int>("total") ?: 0 },
    exclusive("write") { entries: Map<String, JsonElement> ->
        for ((name, value) in entries) set(name, value)
    },
    shared("read") { name: String -> read(name) },
    shared("names") { _: Unit -> stateKeys().toList() },
    exclusive("clear") { name: String -> clear(stateKey<JsonElement>(name)) },
    exclusive("clear_all") { _: Unit -> clearAll() },
    // Uses all state operations in one invocation. The second attempt replays them.
    exclusive("all_operations") { key: String ->
        val results = mutableListOf(read("a"), sortedNames())
        set("a", 1)
        set("b", "two")
        results += listOf(read("a"), sortedNames())
        clear(stateKey<Int>("a"))
        results += listOf(read("a"), read("b"))
        clearAll()
        results += listOf(read("b"), sortedNames())
        set("c", listOf(3))
        check(ledger.add(key) > 1) { "the first attempt fails" }
        results.toList()
    },
    exclusive("write_empty") { _: Unit -> set(StateKey.bytes("empty"), ByteArray(0)) },
    shared("read_length") { name: String -> get(StateKey.bytes(name))?.size ?: -1 },
    exclusive<Int, Unit>("write_then_fail") { amount ->
        set("total", amount)
        throw TerminalException(418, "after the write")
    },
)

private suspend fun SharedObjectContext.read(name: String): JsonElement =
    get<JsonElement>(name) ?: JsonNull

private suspend fun SharedObjectContext.sortedNames(): JsonElement =
    JsonArray(stateKeys().sorted().map(::JsonPrimitive))
