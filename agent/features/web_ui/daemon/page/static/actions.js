// The dialog of an action: it says the consequence, asks for what it needs, and shows warnings, progress and the outcome.

import { element, explanation, setText, showDialog } from "./elements.js";

const OUTPUT_CHARS_MAX = 100_000;
const COPIED_MS = 3_000;
export const TIERS = ["edge", "regional", "core"];

/** A button that opens the dialog of `describe()`. `label` tells it from the same button of other rows. */
export const actionButton = (title, describe, label = title, look = null) =>
  element("button", { type: "button", class: look, "data-action": label, "aria-label": label, onclick: () => openAction(describe()) }, title);

/** A button that copies `read()`. `label` tells it from others on the page. */
export function copyButton(read, label = "Copy") {
  async function copy() {
    try {
      await navigator.clipboard.writeText(read());
      setText(button, "Copied");
      setTimeout(() => setText(button, "Copy"), COPIED_MS);
    } catch {
      setText(button, "Select it to copy it"); // without TLS, a page of another machine has no clipboard
    }
  }
  const button = element("button", { type: "button", "aria-label": label, "aria-live": "polite", onclick: copy }, "Copy");
  return button;
}

/** A secret or a command, with a button that copies it. */
export const copyable = (text, label) =>
  element("div", { class: "copyable" }, element("pre", { class: "token", tabindex: "0" }, text), copyButton(() => text, label));

/** A checkbox if `value` is a boolean, a select if there are `options`, else text. `mustBe`: what has to be typed. */
function field({ name, title, value = "", options, hint, placeholder, inputmode, isOptional, mustBe }) {
  const help = hint && element("span", { class: "hint" }, hint);
  if (typeof value === "boolean") return element("label", { class: "check" }, element("input", { type: "checkbox", name, checked: value }), title, help);
  const control = options
    ? element("select", { name }, options.map((one) => element("option", { selected: one === value }, one)))
    : element("input", { type: "text", name, value, placeholder, inputmode, required: !isOptional, autocomplete: "off", autocapitalize: "none", spellcheck: "false" });
  if (mustBe) control.addEventListener("input", () => control.setCustomValidity(control.value.trim() === mustBe ? "" : `Type ${mustBe}`));
  return element("label", {}, title, control, help);
}

/** Fields side by side, for `fields` of an action. */
export const fieldGrid = (fields) => element("div", { class: "field-grid" }, fields.map(field));

/** The same for fields that few people need, folded away unless `isOpen`. */
export const moreFields = (title, fields, isOpen) => element("details", { open: isOpen }, element("summary", {}, title), fieldGrid(fields));

/**
 * A command's error in the words of the form: `{text, control}`, with the fields' titles in place of their options.
 * `control` is the first field that it names, if any.
 */
function errorOfForm(error, inputs) {
  const named = [];
  const mend = error.mend?.includes("--help") ? "" : error.mend;
  const text = explanation({ message: error.message, why: error.why, mend }).replace(/(?:argument )?(?<![\w-])--([a-z][a-z-]*)/g, (option, name) => {
    const control = [...inputs.elements].find((one) => one.name.replaceAll("_", "-") === name);
    if (!control) return option;
    named.push(control);
    return `“${[...control.labels[0].childNodes].find((one) => one instanceof Text).data}”`;
  });
  return { text, control: named[0] };
}

/**
 * Opens the dialog. `run(values, progress)` does the work, and may return text or elements to show at its end. `progress`
 * has print(text), note(text), warn(texts), which resolves once the person goes on, and a signal that closing aborts.
 * Without `run`, the dialog only shows `consequence` and `more`. `equals(values)` returns the commands that do the same.
 * @param {Record<string, any>} action
 */
export function openAction({ title, consequence, more, answer, isDangerous, fields = [], run, equals, onClose }) {
  const closing = new AbortController();
  const inputs = element("fieldset", { class: "stack" }, fields.map((one) => (one instanceof Node ? one : field(one))));
  const readValues = () => Object.fromEntries([...inputs.elements].map((one) => [one.name, one.type === "checkbox" ? one.checked : one.value.trim()]));
  const commands = element("pre", {}, equals?.(readValues()));
  const same = element("div", { class: "equals" }, element("p", { class: "hint" }, "In a terminal"), element("div", { class: "copyable" }, commands, copyButton(() => commands.textContent, "Copy the command")));
  if (equals) inputs.addEventListener("input", () => setText(commands, equals(readValues())));
  const output = element("pre", { class: "output", role: "log", tabindex: "0" });
  const warnings = element("div", { class: "message warning", role: "alert" });
  const status = element("div", { class: "stack", role: "status" });
  const problem = element("p", { class: "problem", role: "alert" });
  const submit = element("button", { type: "submit", class: isDangerous ? "danger" : "primary" });
  const close = element("button", { type: "button", class: "close", onclick: () => dialog.close() });
  const form = element("form", { class: "stack" }, element("h2", {}, title), element("p", {}, consequence), more, inputs, equals && same, output, warnings, status, problem, element("div", { class: "answers" }, close, submit));
  const dialog = element("dialog", { class: "action", "aria-label": title, onclose: () => (closing.abort(), onClose?.(), dialog.remove()) }, form);
  let goOn = null;

  function enter(state) {
    dialog.dataset.state = state;
    inputs.disabled = state === "running" || state === "warned";
    inputs.hidden = submit.hidden = state === "done";
    submit.disabled = state === "running";
    setText(submit, state === "warned" ? `${answer} anyway` : answer);
    setText(close, { running: "Stop", done: "Close", failed: "Close" }[state] ?? "Cancel");
    status.replaceChildren(...(state === "running" ? [element("progress", { "aria-label": "Under way" }), element("p", { class: "hint" }, "Keep this open. If you stop, what is done stays done.")] : []));
    if (state !== "warned") warnings.replaceChildren();
    if (state !== "running") close.focus(); // a second Enter must neither stop it nor pass over a warning
  }

  function print(text) {
    setText(output, (output.textContent + text).slice(-OUTPUT_CHARS_MAX));
    output.scrollTop = output.scrollHeight;
  }

  function warn(texts) {
    warnings.replaceChildren(...texts.map((one) => element("p", {}, one)));
    enter("warned");
    return new Promise((resolve) => (goOn = resolve)).then(() => enter("running"));
  }

  async function begin() {
    const values = readValues();
    for (const one of [output, problem]) setText(one, "");
    for (const one of inputs.elements) one.ariaInvalid = null;
    enter("running");
    try {
      const result = await run(values, { print, note: print, warn, signal: closing.signal });
      enter("done");
      status.append(...[result ?? []].flat());
      status.querySelector(".copyable button")?.focus(); // a second Enter must not close what is shown only once
    } catch (error) {
      enter("failed");
      const { text, control } = errorOfForm(error, inputs);
      setText(problem, text);
      if (control) {
        control.ariaInvalid = "true";
        control.closest("details")?.setAttribute("open", "");
        control.focus();
      }
      problem.scrollIntoView({ block: "nearest" });
    }
  }

  form.addEventListener("submit", (event) => (event.preventDefault(), dialog.dataset.state === "warned" ? goOn() : begin()));
  enter(run ? "form" : "done");
  showDialog(dialog);
  if (equals && !fields.length) close.focus(); // the first control would be the one that copies the command
}
