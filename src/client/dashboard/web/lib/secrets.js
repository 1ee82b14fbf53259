// The values of Secrets stay off the screen until the user requests them.

/** kubectl stores a copy of the whole object here. */
export const LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration";
const HIDDEN = "(hidden)";

/** @param {Item | null} object */
export const isSecret = (object) => object?.apiVersion === "v1" && object.kind === "Secret";

/**
 * A copy without values. Those that differ from `before` are marked, so that a diff still shows the change.
 * @param {Item} object @param {Item | null} [before] @returns {Item}
 */
export function conceal(object, before) {
  if (!isSecret(object)) return object;
  /** @param {Labels | undefined} values @param {Labels | undefined} old */
  const mask = (values, old) =>
    values && Object.fromEntries(Object.entries(values).map(([key, value]) => [key, old && Object.hasOwn(old, key) && old[key] !== value ? "(hidden, changed)" : HIDDEN]));
  // Other deployment tools keep copies in annotations of their own.
  const isCopy = (/** @type {string} */ value) => /"(data|stringData)"\s*:/.test(value);
  const annotations = object.metadata.annotations && Object.fromEntries(Object.entries(object.metadata.annotations).map(([key, value]) => [key, isCopy(value) ? HIDDEN : value]));
  return { ...object, metadata: { ...object.metadata, annotations }, data: mask(object.data, before?.data), stringData: mask(object.stringData, undefined) };
}

/** @param {string} text */
export const encode = (text) => btoa(Array.from(new TextEncoder().encode(text), (byte) => String.fromCharCode(byte)).join(""));

/** The text of a value, with its byte order mark; null if it is not UTF-8. @param {string} base64 */
export function decode(base64) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(Uint8Array.from(atob(base64), (character) => character.charCodeAt(0)));
  } catch {
    return null;
  }
}
