// Dialogs that confirm an action, and the message that reports its success.

import { messageOf } from "../lib/api.js";
import { Stale } from "../lib/changes.js";
import { h, patch } from "../lib/dom.js";
import { refusal } from "./states.js";

const TOAST_TIME = 5000;

/** The live region of the page. */
export const toasts = h("div", { class: "toasts", role: "status" });

/** @param {string} text */
export function toast(text) {
  const element = toasts.appendChild(h("p", {}, text));
  setTimeout(() => element.remove(), TOAST_TIME);
}

/**
 * Opens a dialog. `act` runs on confirmation and returns the message of its success; if it throws, the dialog stays open with the error.
 * Its signal aborts when the dialog is closed. `phrase` must be typed before an action that destroys much.
 * With `staysOpen` the message of success is shown in the dialog, below the results that the content holds.
 * The returned function withholds the confirmation while the content does not show what it would do.
 * @param {{title: string, verb: string, isDestructive?: boolean, phrase?: string, staysOpen?: boolean, act: (signal: AbortSignal) => Promise<string>}} action
 * @param {Child[]} content
 */
export function confirmAction({ title, verb, isDestructive, phrase, staysOpen, act }, ...content) {
  const closed = new AbortController();
  const error = h("div");
  const submit = h("button", { class: isDestructive ? "danger" : "primary", disabled: Boolean(phrase) }, verb);
  let [isRunning, isConfirmed] = [false, !phrase];
  let isShown = true;
  const updateSubmit = () => (submit.disabled = isRunning || !isConfirmed || !isShown);
  const oninput = (/** @type {Json} */ event) => {
    isConfirmed = event.target.value === phrase;
    updateSubmit();
  };
  const typed = phrase && h("input", { autocomplete: "off", autofocus: true, oninput });
  /** @param {SubmitEvent} event */
  const onsubmit = async (event) => {
    event.preventDefault();
    if (submit.disabled) return;
    isRunning = true;
    updateSubmit();
    patch(error);
    try {
      const message = await act(closed.signal);
      if (staysOpen && dialog.open) return conclude(h("div", { class: "notice good", role: "alert" }, message));
      toast(message);
      dialog.close();
    } catch (failure) {
      if (!dialog.open) return toast(messageOf(failure));
      if (failure instanceof Stale) return conclude(refusal(failure));
      patch(error, refusal(failure));
      isRunning = false;
      updateSubmit();
      if (staysOpen) cancel.textContent = "Close";
    }
  };
  /** @param {Child} outcome */
  const conclude = (outcome) => {
    patch(error, outcome);
    for (const element of [submit, confirmation]) if (element) element.remove();
    cancel.textContent = "Close";
    cancel.focus();
  };
  const onclose = () => {
    closed.abort();
    dialog.remove();
  };
  // The focus starts on Cancel, so that a stray Enter destroys nothing.
  const cancel = h("button", { type: "button", autofocus: isDestructive && !phrase, onclick: () => dialog.close() }, "Cancel");
  const confirmation = typed && h("label", { class: "stacked" }, h("span", {}, "Type ", h("code", {}, phrase), " to confirm"), typed);
  const form = h("form", { onsubmit }, h("h2", { id: "dialog-title" }, title), content, confirmation, error, h("div", { class: "buttons" }, cancel, submit));
  /** @type {HTMLDialogElement} */
  const dialog = h("dialog", { "aria-labelledby": "dialog-title", onclose }, form);
  document.body.append(dialog);
  dialog.showModal();
  return (/** @type {boolean} */ isWithheld) => {
    isShown = !isWithheld;
    updateSubmit();
  };
}
