import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;

/** Append-only file in which services record what they execute. Its format is that of ledger.py. */
record Ledger(Path path) {
  /** Appends an entry and returns the number of entries that the key then has. */
  int add(String key, String text) {
    try {
      Files.writeString(path, key + "\t" + text + "\n", StandardOpenOption.APPEND);
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
    return count(key);
  }

  int add(String key) {
    return add(key, "");
  }

  int count(String key) {
    try (var lines = Files.lines(path)) {
      return (int) lines.filter(line -> line.startsWith(key + "\t")).count();
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  /** Adds an entry and fails if the key then has at most this many. */
  int failFirst(String key, int times) {
    int attempt = add(key);
    if (attempt <= times) throw new IllegalStateException("attempt " + attempt + " fails");
    return attempt;
  }
}
