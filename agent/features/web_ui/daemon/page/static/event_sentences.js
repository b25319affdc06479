// Says a stream's event in a sentence. Viewers get only its kind, line, zone and seconds, and older sites no `json`.

import { timeSpan } from "./count_charts.js";
import { badge, element, number, percent } from "./elements.js";

const PARTS_MAX = 6; // of an answer; its JSON has the rest
const TEXT_CHARS_MAX = 120;
const DEPTH_MAX = 2;

export const quoted = (text) => `“${text.length > TEXT_CHARS_MAX ? `${text.slice(0, TEXT_CHARS_MAX)}…` : text}”`;
const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);

/** "a, b and c" */
export function listed(parts) {
  const shown = parts.length > PARTS_MAX ? [...parts.slice(0, PARTS_MAX - 1), `${parts.length - PARTS_MAX + 1} more`] : parts;
  return shown.length > 1 ? `${shown.slice(0, -1).join(", ")} and ${shown.at(-1)}` : (shown[0] ?? "nothing");
}

function objectsInWords(objects) {
  const counts = new Map();
  for (const found of objects) counts.set(found.class, (counts.get(found.class) ?? 0) + 1);
  return listed([...counts].map(([name, count]) => `${count} × ${name}`));
}

/** Any answer of a model, without brackets. */
function inWords(value, depth = 0) {
  if (value === null || value === undefined) return "nothing";
  if (typeof value === "boolean") return value ? "yes" : "no";
  if (typeof value === "number") return Number.isInteger(value) ? String(value) : number(value);
  if (typeof value === "string") return quoted(value);
  const parts = Object.values(value);
  if (Array.isArray(value) && parts.every((part) => isObject(part) && "box" in part && "class" in part)) return objectsInWords(value);
  if (isObject(value) && "class" in value && "probabilities" in value) return inWords(value.class, depth);
  if (depth >= DEPTH_MAX) return `${parts.length} ${parts.length === 1 ? "value" : "values"}`;
  const words = listed(Object.entries(value).map(([name, part]) => (Array.isArray(value) ? "" : `${name.slice(0, TEXT_CHARS_MAX)} `) + inWords(part, depth + 1)));
  return depth && parts.length > 1 ? `(${words})` : words;
}

function parsed(text, otherwise) {
  try {
    return JSON.parse(text);
  } catch {
    return otherwise;
  }
}

/**
 * The whole event. Without it, the answer is a text that may be the beginning of JSON.
 * @param {Api.ShownEvent} event
 */
function unpacked(event) {
  const whole = parsed(event.json ?? "", null);
  if (whole || event.answer === undefined) return whole ?? event;
  return /^[[{]/.test(event.answer) && parsed(event.answer) === undefined ? { ...event, isLong: true } : { ...event, answer: parsed(event.answer, event.answer) };
}

/** @param {Api.ShownEvent & {previous?: any, score?: number, isLong?: boolean}} event */
function answerSentence({ event, answer, previous, class: name, score, zone, device, topic, isLong }) {
  const about = device || topic ? ` for ${device || topic}` : zone ? ` for the zone ${zone}` : "";
  const isChange = event === "changed";
  if (answer === undefined) return isChange ? `The prediction${about} changed.` : `The model made a prediction${about}.`;
  const said = name !== undefined ? quoted(name) : isLong ? "a long one" : inWords(answer);
  const sure = score === undefined ? "" : ` (${percent(score)} sure)`;
  if (!isChange) return `The prediction${about} was ${said}${sure}.`;
  return previous === undefined || previous === null ? `The prediction${about} is now ${said}${sure}.` : `The prediction${about} changed from ${inWords(previous)} to ${said}${sure}.`;
}

/**
 * The tone and the title of the badge, and the sentence.
 * @param {Api.ShownEvent} event
 */
function told(event) {
  const { way, line, zone, seconds, class: name } = event;
  const subject = name === undefined ? "Something" : /^\p{L}/u.test(name) ? `${/^[aeiou]/i.test(name) ? "An" : "A"} ${name}` : `An object of class ${name}`;
  const place = zone === undefined ? "the image" : `the zone ${zone}`;
  switch (event.event) {
    case "crossed":
      if (!way) return ["off", "Crossed", `${subject} crossed the line ${line}.`];
      return [way === "in" ? "good" : "off", way === "in" ? "In" : "Out", `${subject} went ${way} across the line ${line}.`];
    case "entered":
      return ["good", "Entered", `${subject} entered ${place}.`];
    case "left":
      return ["off", "Left", `${subject} left ${place}${seconds === undefined ? "" : ` after ${timeSpan(seconds)}`}.`];
    case "overstayed":
      return ["warning", "Stayed too long", `${subject} has been in ${place} for ${timeSpan(seconds)}.`];
    case "answer":
    case "changed":
      return ["off", "", answerSentence(event)];
    default: // from a later release
      return ["off", "", `The stream reported ${quoted(String(event.event))}.`];
  }
}

/**
 * The parts of a line or paragraph.
 * @param {Api.ShownEvent} event
 */
export function eventWords(event) {
  const [tone, title, sentence] = told(unpacked(event));
  return title ? [badge(tone, title), " ", sentence] : [sentence];
}

/** @param {Api.ShownEvent} event */
function asJson(event) {
  if (event.json === undefined) return JSON.stringify(event, null, 2);
  const whole = parsed(event.json, null);
  return whole ? JSON.stringify(whole, null, 2) : `${event.json}…\n\nThe rest is left out here. Sinks and server-sent events have all of it.`;
}

/**
 * An item of a `.stream-events` list; `more` are further buttons.
 * @param {Site} site
 * @param {Api.ShownEvent} event
 */
export function eventItem(site, event, time, ...more) {
  const open = () => site.open(`The event of ${time}`, () => asJson(event));
  const json = element("button", { type: "button", class: "link", "data-json": event.id, "aria-label": `JSON of the event of ${time}`, onclick: open }, "JSON");
  return element("li", {}, element("time", {}, time), element("span", {}, eventWords(event)), more, json);
}
