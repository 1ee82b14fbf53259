// Label selectors, as `kubectl -l` reads them.

const KEY = String.raw`\w[-\w./]*`;
const REQUIREMENT = String.raw`!\s*(${KEY})|(${KEY})(?:\s*(==?|!=|[<>])\s*([-\w.]*)|\s+(in|notin)\s*\(([-\w.,\s]*)\))?`;
/** A whole selector, which may contain spaces, or else any other word. */
const TERM = new RegExp(String.raw`(?<selector>(?:${REQUIREMENT})(?:\s*,\s*(?:${REQUIREMENT}))*)(?!\S)|\S+`, "g");
/** @type {Labels} */
const OPERATORS = { "=": "In", "==": "In", in: "In", "!=": "NotIn", notin: "NotIn", ">": "Gt", "<": "Lt" };

/** An order exists only between integers, and every comparison with NaN is false. @param {string | undefined} text */
const integerOf = (text = "") => (/^[+-]?\d+$/.test(text) ? BigInt(text) : NaN);

/** @param {Json} requirement @param {string | undefined} value */
export function holds({ operator, values = [] }, value) {
  switch (operator) {
    case "In": return values.includes(value);
    case "NotIn": return !values.includes(value);
    case "Exists": return value !== undefined;
    case "DoesNotExist": return value === undefined;
    case "Gt": return integerOf(value) > integerOf(values[0]);
    default: return integerOf(value) < integerOf(values[0]);
  }
}

/** @param {string} selector */
function requirementsOf(selector) {
  return [...selector.matchAll(new RegExp(REQUIREMENT, "g"))].map(([, absent, key, sign, value, word, set]) => ({
    key: absent ?? key,
    operator: absent ? "DoesNotExist" : (OPERATORS[sign ?? word] ?? "Exists"),
    values: (value ?? set)?.split(",").map((one) => one.trim()),
  }));
}

/**
 * Whether a row satisfies every term of a search. A term with an operator selects by labels only, and an invalid one selects nothing.
 * Any other word is a part of the row's text, or the key of one of its labels.
 * @param {string} search
 */
export function rowMatcher(search) {
  const terms = [...search.matchAll(TERM)].map(({ 0: term, groups }) => {
    const requirements = groups?.selector ? requirementsOf(term) : undefined;
    const isText = requirements?.every(({ operator }) => operator === "Exists") ?? !term.includes("=");
    return { requirements, words: isText ? term.toLowerCase().split(/\s+/) : undefined };
  });
  return (/** @type {string} */ lowerCase, /** @type {Labels} */ labels = {}) =>
    terms.every(({ requirements, words }) =>
      words?.every((word) => lowerCase.includes(word)) || requirements?.every((one) => holds(one, Object.hasOwn(labels, one.key) ? labels[one.key] : undefined)));
}
