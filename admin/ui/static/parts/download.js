// Saves text as a file on the user's computer.

// The browser reads the URL some time after the click.
const REVOKE_MS = 60_000;

/** @param {string} name @param {string} type  The media type. @param {string} text */
export function download(name, type, text) {
  const link = document.createElement("a");
  link.href = URL.createObjectURL(new Blob([text], { type }));
  link.download = name;
  link.click();
  setTimeout(() => URL.revokeObjectURL(link.href), REVOKE_MS);
}
