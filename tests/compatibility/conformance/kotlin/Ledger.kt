import java.io.File

/** Append-only file in which services record what they execute. Its format is that of ledger.py. */
class Ledger(private val file: File) {
    /** Appends an entry and returns the number of entries that the key then has. */
    fun add(key: String, text: String = ""): Int {
        file.appendText("$key\t$text\n")
        return count(key)
    }

    fun count(key: String) = file.useLines { lines -> lines.count { it.startsWith("$key\t") } }

    /** Adds an entry and fails if the key then has at most this many. */
    fun failFirst(key: String, times: Int) =
        add(key).also { attempt -> check(attempt > times) { "attempt $attempt fails" } }
}
