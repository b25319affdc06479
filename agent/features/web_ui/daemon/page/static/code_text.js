// Shows source code to somebody who must not be fooled by it, and the difference between two versions.
//
// Lines end where Python ends them, and none hides beyond the right edge. Characters that are invisible or change the direction of text are
// replaced by their numbers (Boucher and Anderson 2023, "Trojan Source"), and all others outside ASCII are marked, as they may look alike.

import { element } from "./elements.js";

const INVISIBLE = /[\p{C}\p{Z}\p{M}\p{Default_Ignorable_Code_Point}\u2800]/u;
const UNUSUAL = /([^\t\x20-\x7e])/u;
const CELLS_MAX = 16_000_000; // of the table that compares two files: a tenth of a second. Beyond it, all lines between the first and last change differ
const CONTEXT = 3;
const ROWS = 2_000; // at a time; a file may have millions of lines
const MARKS_MAX = 500; // in one line, for the same reason; further characters are plain numbers
const SIGNS = { same: " ", added: "+", removed: "−" };

const numberOf = (character) => `U+${character.codePointAt(0).toString(16).toUpperCase().padStart(4, "0")}`;

/** Text as nodes in which every character can be seen. */
export function visible(text) {
  const parts = text.split(UNUSUAL);
  const marked = parts.slice(0, 2 * MARKS_MAX).map((part, index) => {
    if (index % 2 === 0) return part;
    return INVISIBLE.test(part) ? element("mark", { class: "invisible" }, numberOf(part)) : element("span", { class: "unusual", title: numberOf(part) }, part);
  });
  const rest = parts.slice(2 * MARKS_MAX).map((part, index) => (index % 2 ? `⟨${numberOf(part)}⟩` : part));
  return [...marked, rest.join("")].filter(Boolean);
}

export const hasInvisible = (line) => INVISIBLE.test(line.replace(/[ \t]/g, ""));

/** The lines of a file; null if it is no text. Python files always have lines, so that no invalid byte can hide one. */
export function linesOf(path, data, isMain) {
  const isPython = isMain || path.endsWith(".py");
  try {
    const text = new TextDecoder("utf-8", { fatal: !isPython, ignoreBOM: true }).decode(data);
    return !isPython && path.endsWith(".safetensors") ? null : text.replace(/(\r\n|\r|\n)$/, "").split(/\r\n|\r|\n/);
  } catch {
    return null;
  }
}

/** Rows {kind, text, former, number} that lead from one list of lines to another, by their longest common subsequence. */
export function compared(before, after) {
  let [first, last] = [0, 0];
  const shorter = Math.min(before.length, after.length);
  while (first < shorter && before[first] === after[first]) first += 1;
  while (last < shorter - first && before.at(-1 - last) === after.at(-1 - last)) last += 1;
  const [a, b] = [before.slice(first, before.length - last), after.slice(first, after.length - last)];
  const width = b.length + 1;
  const common = (a.length + 1) * width <= CELLS_MAX ? new Uint16Array((a.length + 1) * width) : null;
  for (let i = a.length - 1; common && i >= 0; i -= 1) {
    for (let j = b.length - 1; j >= 0; j -= 1) {
      const at = i * width + j;
      common[at] = a[i] === b[j] ? common[at + width + 1] + 1 : Math.max(common[at + width], common[at + 1]);
    }
  }
  const rows = [];
  let [former, number] = [0, 0];
  const add = (kind, text) => rows.push({ kind, text, former: kind === "added" ? "" : (former += 1), number: kind === "removed" ? "" : (number += 1) });
  for (const text of after.slice(0, first)) add("same", text);
  for (let [i, j] = [0, 0]; i < a.length || j < b.length; ) {
    if (common && i < a.length && a[i] === b[j]) add("same", a[((j += 1), i++)]);
    else if (j === b.length || (i < a.length && (!common || common[(i + 1) * width + j] >= common[i * width + j + 1]))) add("removed", a[i++]);
    else add("added", b[j++]);
  }
  for (const text of after.slice(after.length - last)) add("same", text);
  return rows;
}

/** Only the changes, with some lines around each; a row of the kind `gap` stands for the others. */
export function changesIn(rows) {
  const isNear = (index) => rows.slice(Math.max(0, index - CONTEXT), index + CONTEXT + 1).some((one) => one.kind !== "same");
  const kept = [];
  rows.forEach((row, index) => {
    if (isNear(index)) kept.push(row);
    else if (kept.at(-1)?.kind === "gap") kept.at(-1).count += 1;
    else kept.push({ kind: "gap", count: 1 });
  });
  return kept;
}

/** The rows with their numbers. A button says how many are not shown yet. */
export function listing(rows) {
  const lines = element("div", { class: "listing" });
  const more = element("button", { type: "button", onclick: show });
  const cell = (name, ...content) => element("span", { class: name }, ...content);
  const line = (row) =>
    row.kind === "gap"
      ? element("div", { class: "gap" }, `${row.count.toLocaleString("en")} unchanged`)
      : element("div", { class: row.kind }, cell("number", String(row.former ?? "")), cell("number", String(row.number)), cell("sign", SIGNS[row.kind]), element("code", {}, visible(row.text)));
  function show() {
    lines.append(...rows.slice(lines.children.length, lines.children.length + ROWS).map(line));
    more.hidden = lines.children.length === rows.length;
    more.textContent = `Show more: ${(rows.length - lines.children.length).toLocaleString("en")} lines are not shown yet`;
  }
  show();
  return element("div", {}, lines, more);
}
