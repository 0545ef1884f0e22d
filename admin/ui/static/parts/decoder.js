// Decrypts values with the user's decoder service. The browser calls it directly, so the node never
// sees the plaintext.

import { signal } from "../vendor/libraries.js";
import { session } from "./session.js";

/** Whether displayed values are decoded. This choice isn't persisted. */
export const isDecoding = signal(false);

/** @typedef {{ size: number, value?: string, value_base64?: string, is_cut?: boolean, is_hidden?: boolean }} Payload */

/** Returns the decoded value. @param {Payload} payload @param {string} [href]  The URL of the untruncated value. @returns {Promise<Payload>} */
export async function decode({ value, value_base64: base64 = "", is_cut: isCut }, href) {
  const shown = value === undefined ? Uint8Array.from(atob(base64), (each) => each.charCodeAt(0)) : new TextEncoder().encode(value);
  const body = isCut && href ? await (await fetch(new URL(href, document.baseURI))).arrayBuffer() : shown;
  const headers = { "content-type": "application/octet-stream" };
  const response = await fetch(session.value.decoder_url, { method: "POST", credentials: "include", headers, body }).catch(() => {
    throw new Error("The decoder isn't responding, or doesn't allow requests from this origin.");
  });
  if (!response.ok) throw new Error(`The decoder returned status ${response.status}.`);
  const found = new Uint8Array(await response.arrayBuffer());
  try {
    return { size: found.length, value: new TextDecoder("utf-8", { fatal: true }).decode(found) };
  } catch {
    return { size: found.length, value_base64: btoa([...found].map((each) => String.fromCharCode(each)).join("")) };
  }
}
