import com.fasterxml.jackson.databind.PropertyNamingStrategies.SnakeCaseStrategy;
import com.fasterxml.jackson.databind.annotation.JsonNaming;

/** The fields of all arguments that are JSON objects. Each handler uses some of them. */
@JsonNaming(SnakeCaseStrategy.class)
public record Argument(
    String key,
    Object value,
    int times,
    int count,
    int size,
    int amount,
    int ms,
    int delayMs,
    int maxAttempts,
    String id,
    String name,
    String reason,
    int code,
    String message,
    String idempotencyKey) {
  static Argument step(String key, Object value) {
    return new Argument(key, value, 0, 0, 0, 0, 0, 0, 0, "", "", "", 0, "", "");
  }

  static Argument failure(int code, String message) {
    return new Argument("", null, 0, 0, 0, 0, 0, 0, 0, "", "", "", code, message, "");
  }
}
