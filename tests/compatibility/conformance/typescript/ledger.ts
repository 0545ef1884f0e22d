// Append-only file in which services record what they execute. The format is that of ledger.py.
import { appendFileSync, readFileSync } from "node:fs";

export class Ledger {
  readonly #path: string;

  constructor(path: string) {
    this.#path = path;
  }

  /** Appends an entry and returns the number of entries that `key` then has. */
  add(key: string, text = ""): number {
    appendFileSync(this.#path, `${key}\t${text}\n`);
    return this.count(key);
  }

  count(key: string): number {
    const start = `${key}\t`;
    return readFileSync(this.#path, "utf8")
      .split("\n")
      .filter((line) => line.startsWith(start)).length;
  }
}
