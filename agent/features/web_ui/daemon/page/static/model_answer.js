// Shows what a model has answered: a text and the thoughts before it as they are written, figures, the best classes, an image, or a file.

import { element, explanation, number, percent, table } from "./elements.js";
import { ExactNumber, parseExactly, writeExactly } from "./exact_json.js";
import { shareBar } from "./plots.js";

const BARS = 10;
const TEXT_CHARS = 20_000;
const ROWS = 200;

/** The value of a JSON text; null if it is none. */
export function parsed(text) {
  try {
    return JSON.parse(text ?? "null");
  } catch {
    return null;
  }
}

/** The failure that a gateway's answer tells. */
export function problemOf(text, status) {
  const error = parsed(text)?.error ?? `The site responded with status ${status}`;
  return new Error(typeof error === "string" ? error : explanation({ message: error.what, ...error }));
}

/** Fills `place` with the answer; `tell(more)` is called as soon as there is something. */
export async function showAnswer(place, response, metadata, tell) {
  const type = (response.headers.get("Content-Type") ?? "").split(";")[0];
  if (type === "text/event-stream") return stream(place, response, metadata, tell);
  if (type.startsWith("text/") || type === "application/json") {
    const text = await response.text();
    tell();
    const value = type === "application/json" ? parseExactly(text) : text;
    place.append(...shown(value ?? text, metadata));
    return undefined;
  }
  const file = await response.blob();
  tell();
  const url = URL.createObjectURL(file);
  if (type.startsWith("image/")) place.append(element("img", { src: url, alt: "The model's response" }));
  place.append(element("p", {}, element("a", { href: url, download: `${metadata.name}.${type.split("/").at(-1)}` }, "Save the response")));
  return undefined;
}

/** Server-sent events: pieces of a text, or one answer each. */
async function stream(place, response, metadata, tell) {
  const thoughts = element("p", { class: "text hint" });
  const text = element("p", { class: "text" });
  place.append(thoughts, text);
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return;
    if (!value.includes("\n")) {
      rest += value; // searching it again and again would make a large event take quadratic time
      continue;
    }
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events) {
      const lines = event.split("\n");
      const data = lines.filter((line) => line.startsWith("data: ")).map((line) => line.slice(6)).join("\n");
      if (lines.includes("event: error")) throw problemOf(data, response.status);
      const piece = parseExactly(data);
      const written = textOf(piece);
      thoughts.append(thoughtsOf(piece));
      const whole = written === "" && parseExactly(piece.written);
      if (whole && !whole.choices) place.append(...shown(whole, metadata)); // a server's embeddings or ranks
      else if (written !== null) text.append(written);
      else if (piece !== null) text.append(`${typeof piece === "string" ? piece : writeExactly(piece)}\n`);
      const tokens = piece?.usage?.completion_tokens;
      tell([tokens && `${tokens} tokens`, piece?.finish_reason === "length" && "cut off at this form's limit"].filter(Boolean).join(", "));
    }
  }
}

/** The text in a piece of a language model's answer; null if it is none. */
export function textOf(piece) {
  if (typeof piece?.written !== "string") return typeof piece?.text === "string" ? piece.text : null;
  return messagesOf(piece.written).map((one) => one.content ?? one.text ?? "").join("");
}

/** What the model thought in a piece of its answer. */
export function thoughtsOf(piece) {
  const messages = typeof piece?.written === "string" ? messagesOf(piece.written) : [piece];
  return messages.map((one) => one?.reasoning_content ?? one?.reasoning ?? "").join(""); // servers differ
}

/** The messages, or parts of one, that a server beside the site has written in OpenAI's form. */
function messagesOf(written) {
  const whole = parsed(written);
  const parts = whole ? [whole] : written.split("\n").map((line) => parsed(line.replace(/^data: ?/, "") || null));
  return parts.map((one) => one?.choices?.[0]).map((one) => one?.message ?? one?.delta ?? one ?? {});
}

function shown(value, metadata) {
  if (typeof value === "string") return [element("p", { class: "text" }, abridged(value))];
  if (Array.isArray(value?.outputs) && value.outputs.length && value.outputs.every((output) => output?.name && output.data)) {
    return value.outputs.flatMap((one) => {
      const row = [one.data].flat(Infinity);
      const name = value.outputs.length > 1 ? [element("h4", {}, one.name)] : [];
      const classes = (one.shape ?? [1])[0] === 1 ? bars(row, metadata) : null;
      return [...name, classes, json(one.data)].filter(Boolean);
    });
  }
  if (Array.isArray(value) && value.length && value.every((one) => isRecord(one?.box))) {
    return [records(value.map(({ box, ...rest }) => ({ ...rest, ...box })), rounded), json(value, false)];
  }
  if (Array.isArray(value)) {
    const classes = bars(value.length === 1 ? [value].flat(Infinity) : value, metadata);
    const isRecords = value.length > 1 && value.every(isRecord);
    return [classes, isRecords && records(value), json(value, !isRecords)].filter(Boolean);
  }
  return isRecord(value) ? [facts(value), json(value, false)] : [json(value)];
}

const abridged = (text) => (text.length > TEXT_CHARS ? `${text.slice(0, TEXT_CHARS)} … (${number(text.length - TEXT_CHARS)} more characters)` : text);
const isFigure = (value) => typeof value === "number" || value instanceof ExactNumber;
const isScalar = (value) => value === null || typeof value !== "object" || isFigure(value);
const isRecord = (value) => !isScalar(value) && !Array.isArray(value) && Object.values(value).every(isScalar);
const rounded = (value) => (typeof value === "number" && !Number.isInteger(value) ? number(value) : String(value));

const facts = (value) => element("dl", { class: "facts" }, Object.entries(value).flatMap(([name, one]) => [element("dt", {}, name), element("dd", {}, String(one))]));

/** @param {(value: any) => string} inWords */
function records(values, inWords = String) {
  const names = [...new Set(values.flatMap(Object.keys))];
  const isNumeric = (name) => values.every((one) => isFigure(one[name]));
  const made = table({
    caption: `The model's response${values.length > ROWS ? `: the first ${ROWS} of ${number(values.length)} rows` : ""}`,
    key: (row) => row.index,
    sortBy: names.length, // as the model wrote them
    columns: [...names.map((name) => ({ title: name, numeric: isNumeric(name), value: (row) => row.one[name], show: (row) => inWords(row.one[name] ?? "") })), { title: "Row", numeric: true, value: (row) => row.index }],
  });
  made.update(values.slice(0, ROWS).map((one, index) => ({ one, index: index + 1 })));
  return made.element;
}

function json(value, isOpen = true) {
  const text = writeExactly(value);
  const isShort = text.length < 400;
  const written = isShort ? text : abridged(writeExactly(value, 1));
  return element("details", { open: isOpen && isShort }, element("summary", {}, "Values"), element("pre", { tabindex: "0" }, written));
}

/** The highest shares of a classifier; null for other figures, as those of a regression say something else. */
function bars(values, metadata) {
  if (values.length < 2 || values.length > 10_000 || !values.every((each) => typeof each === "number")) return null;
  const labels = parsed(metadata.parameters?.labels) ?? parsed(metadata.parameters?.names);
  const isShare = values.every((value) => value >= 0) && Math.abs(values.reduce((a, b) => a + b, 0) - 1) < 0.01;
  if (!isShare && Object.keys(labels ?? {}).length !== values.length) return null;
  const highest = Math.max(...values);
  const exps = values.map((value) => Math.exp(value - highest));
  const sum = exps.reduce((a, b) => a + b, 0);
  const best = values.map((value, index) => [isShare ? value : exps[index] / sum, index]).sort(([a], [b]) => b - a).slice(0, BARS);
  return element(
    "ol",
    { class: "bars" },
    best.map(([share, index]) => element("li", {}, element("span", {}, String(labels?.[index] ?? index)), shareBar(share), element("span", { class: "numeric" }, percent(Math.round(100 * share) / 100)))),
  );
}
