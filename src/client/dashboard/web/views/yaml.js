// An object as YAML.

import { own } from "../lib/api.js";
import { h, patch, throttle } from "../lib/dom.js";
import { conceal, isSecret } from "../lib/secrets.js";
import { checkbox, failure, loading } from "../parts/states.js";

/** Beyond so many lines, keys are not set off, which would take an element each. */
const HIGHLIGHTED_MAX = 5000;

/** @param {string} text */
function highlight(text) {
  const lines = text.split(/(?<=\n)/);
  if (lines.length > HIGHLIGHTED_MAX) return text;
  return lines.map((line) => {
    const [, indent, key, rest] = /^([ -]*)([\w./-]+)(:(?: .*)?\n)$/.exec(line) ?? [];
    return key ? [indent, h("span", { class: "key" }, key), rest] : line;
  });
}

/** @param {Subject} subject */
export function yamlTab(subject) {
  const content = h("div", { class: "fill" }, loading("YAML"));
  let isRevealed = false;
  let latest = 0;
  const draw = throttle(300, async () => {
    const turn = ++latest;
    const shown = (/** @type {string} */ text) => h("pre", { class: "code fill", tabindex: 0 }, h("code", {}, highlight(text)));
    const view = await own("yaml", { body: isRevealed ? subject.object : conceal(subject.object) }).then(shown, failure);
    if (turn === latest) patch(content, view);
  });
  subject.observe(draw);
  const reveal = checkbox("Reveal the values", false, (checked) => {
    isRevealed = checked;
    draw();
  });
  return h("div", { class: "fill" }, isSecret(subject.object) && h("div", { class: "toolbar" }, reveal), content);
}
