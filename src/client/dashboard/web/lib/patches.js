// The differences between two states of an object.

import { LAST_APPLIED } from "./secrets.js";

/** An object without what the server maintains, which people neither edit nor compare. @param {Item} object @returns {Json} */
export function editable(object) {
  /** @type {Item} */
  const copy = { ...object, metadata: { ...object.metadata } };
  for (const key of ["managedFields", "resourceVersion", "generation", "uid", "creationTimestamp"]) delete copy.metadata[key];
  delete copy.status;
  // It would repeat the whole object in one line. A patch leaves it as it is.
  const annotations = Object.entries(object.metadata.annotations ?? {}).filter(([key]) => key !== LAST_APPLIED);
  copy.metadata.annotations = annotations.length ? Object.fromEntries(annotations) : undefined;
  return copy;
}

/** @param {Json} value */
const isMap = (value) => Boolean(value) && Object.getPrototypeOf(value) === Object.prototype;
/** @param {Json} map @param {string} key */
const member = (map, key) => (Object.hasOwn(map, key) ? map[key] : undefined);

/** The fields that two merge patches set to different values. @param {Json} one @param {Json} other @param {string[]} path @returns {string[]} */
export function collisions(one, other, path = []) {
  if (one === undefined || other === undefined) return [];
  if (!isMap(one) || !isMap(other)) return JSON.stringify(one) === JSON.stringify(other) ? [] : [path.join(".")];
  return Object.keys(one).flatMap((key) => collisions(one[key], member(other, key), [...path, key]));
}

/** The JSON merge patch (RFC 7386) from one value to another; undefined if they are equal. @param {Json} before @param {Json} after @returns {Json} */
export function mergePatchOf(before, after) {
  if (!isMap(before) || !isMap(after)) return JSON.stringify(before) === JSON.stringify(after) ? undefined : (after ?? null);
  const changes = Object.keys({ ...before, ...after }).map((key) => [key, mergePatchOf(member(before, key), member(after, key))]);
  const changed = changes.filter(([, change]) => change !== undefined);
  return changed.length ? Object.fromEntries(changed) : undefined;
}
