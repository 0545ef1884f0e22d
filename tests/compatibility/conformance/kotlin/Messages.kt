import kotlinx.serialization.SerialName
import kotlinx.serialization.Serializable
import kotlinx.serialization.json.JsonElement
import kotlinx.serialization.json.JsonNull

/** The fields of all arguments that are JSON objects. Each handler uses some of them. */
@Serializable
data class Argument(
    val key: String = "",
    val value: JsonElement = JsonNull,
    val times: Int = 0,
    val count: Int = 0,
    val size: Int = 0,
    val amount: Int = 0,
    val ms: Int = 0,
    @SerialName("delay_ms") val delayMs: Int = 0,
    @SerialName("max_attempts") val maxAttempts: Int = 0,
    val id: String = "",
    val reason: String = "",
    val code: Int = 0,
    val message: String = "",
    @SerialName("idempotency_key") val idempotencyKey: String = "",
)

/** What handlers return as a JSON object. It has only the fields that are set. */
@Serializable
data class Outcome(
    val value: JsonElement? = null,
    val code: Int? = null,
    val message: String? = null,
    val attempts: Int? = null,
)
