import dev.restate.sdk.common.TerminalException;
import java.util.HashMap;
import java.util.Map;

/** JSON objects that handlers return. */
final class Results {
  private Results() {}

  static Map<String, Object> value(Object value) {
    Map<String, Object> result = new HashMap<>();
    result.put("value", value);
    return result;
  }

  static Map<String, Object> code(TerminalException error) {
    return Map.of("code", error.getCode());
  }

  static Map<String, Object> failure(TerminalException error) {
    return Map.of("code", error.getCode(), "message", error.getMessage());
  }
}
