// A window that follows the log of a site.

import { element, explanation, instant, setText, showDialog } from "./elements.js";

const LINES_MAX = 1_000;
const FIRST_LINES = 200;
const FOLLOW_MS = 2_000;

/** @param {Site} site */
export async function openLog(site, name) {
  let [lines, after] = [[], ""];
  const title = `Log of ${name}`;
  const find = element("input", { type: "search", placeholder: "Filter", "aria-label": "Show only records with this text", oninput: draw });
  const follow = element("input", { type: "checkbox", checked: true });
  const text = element("pre", { tabindex: "0", autofocus: true, "aria-label": title }, "…");
  const problem = element("p", { class: "problem", role: "alert" });
  const close = element("div", { class: "answers" }, element("button", { type: "button", onclick: () => dialog.close() }, "Close"));
  const controls = element("div", { class: "bar" }, find, element("label", {}, follow, " Follow"));
  const dialog = element("dialog", { class: "wide log", "aria-label": title, onclose: () => dialog.remove() }, element("h2", {}, title), controls, text, problem, close);

  function draw() {
    const isAtEnd = text.scrollTop + text.clientHeight >= text.scrollHeight - 2;
    setText(text, lines.filter((one) => one.toLowerCase().includes(find.value.toLowerCase())).join("\n") || "No records");
    if (isAtEnd) text.scrollTop = text.scrollHeight;
  }

  async function read() {
    try {
      const answer = await site.ask(name, "log", after ? { lines: LINES_MAX, after } : { lines: FIRST_LINES });
      lines = [...(after ? lines : []), ...answer.records.map((one) => `${instant(one.at)} ${one.level} ${one.text}`)].slice(-LINES_MAX);
      after = answer.after;
      setText(problem, "");
      draw();
    } catch (error) {
      setText(problem, explanation(error));
      if (error.status === undefined) follow.checked = false; // the admin gave no key, and is not asked again and again
    }
  }

  showDialog(dialog);
  while (dialog.open) {
    if (follow.checked && !document.hidden) await read();
    await new Promise((resolve) => setTimeout(resolve, FOLLOW_MS));
  }
}
