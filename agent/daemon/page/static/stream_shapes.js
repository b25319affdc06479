// A source's current picture, on which an admin draws lines and zones: by clicks, taps, or arrow keys and Enter.

import { fromBase64 } from "./admin_key.js";
import { choice, element, setText, svg } from "./elements.js";

const POINTS_MIN = { lines: 2, zones: 3 };
const HINTS = { lines: "Click the two ends of the line.", zones: "Click the corners of the zone." };
const STEPS = { ArrowLeft: [-0.02, 0], ArrowRight: [0.02, 0], ArrowUp: [0, -0.02], ArrowDown: [0, 0.02] };
const EDGE = 0.015; // nearer than this means the edge itself, which a finger cannot hit

const share = (value) => (value < EDGE ? 0 : value > 1 - EDGE ? 1 : Math.round(1000 * value) / 1000);
const percent = (value) => `${100 * value}%`;
const button = (title, onclick, more) => element("button", { type: "button", onclick, ...more }, title);
const dot = ([x, y], kind) => svg("circle", { cx: percent(x), cy: percent(y), r: 5, class: kind });
const toml = (shapes) =>
  Object.keys(POINTS_MIN)
    .map((kind) => `${kind} = {${Object.entries(shapes[kind]).map(([name, points]) => ` "${name}" = ${JSON.stringify(points).replaceAll(",", ", ")}`)} }`)
    .join("\n");

function figure(points, name, kind) {
  const middle = (axis) => percent(Math.min(0.92, Math.max(0.08, (points[0][axis] + points[1][axis]) / 2))); // of the first edge
  const outline = svg("svg", { viewBox: "0 0 1 1", preserveAspectRatio: "none" }, svg("polygon", { points: points.join(" ") }));
  return svg("g", { class: kind }, outline, points.map((one) => dot(one)), name && svg("text", { x: middle(0), y: middle(1) }, name));
}

export function shapeEditor(site, source) {
  const path = `1/sources/${encodeURIComponent(source)}`;
  let shapes = null;
  let kind = "lines";
  let draft = [];
  let cursor = [0.5, 0.5];

  const picture = element("img", { alt: `The picture of ${source}`, onload: () => URL.revokeObjectURL(picture.src) });
  const overlay = svg("svg", { "aria-hidden": "true" });
  const label = "Picture. Arrow keys move, and Enter sets a point";
  const frame = element("div", { class: "source-picture", tabindex: "0", role: "application", "aria-label": label, onclick: clicked, onkeydown: pressed }, picture, overlay);
  const name = element("input", { type: "text", id: "shape-name", required: true, placeholder: "Name", "aria-label": "Name", autocomplete: "off", autocapitalize: "none" });
  const add = element("button", { type: "submit", class: "primary" }, "Save");
  const undo = button("Undo point", () => (draft.pop(), draw()));
  const reset = button("Use the settings again", () => saveIf("Discard all that was drawn here?", "Discard", shapes.configured), { id: "shapes-reset" });
  const [hint, origin] = [element("p", { class: "hint", role: "status" }), element("p", { class: "hint" })];
  const [list, text] = [element("div", { class: "bar", role: "group", "aria-label": "Saved shapes" }), element("pre")];
  const kinds = choice("Shape", [["lines", "Line"], ["zones", "Zone"]], kind, (chosen) => ((kind = chosen), (draft = []), draw()));
  const form = element("form", { class: "bar", onsubmit: submitted }, kinds, undo, name, add);
  const tools = element("div", { class: "stack", hidden: true }, hint, frame, form, list, origin, text);
  const nothing = element("p", { class: "empty", hidden: true }, "No picture: this source is a sensor, or sends no frames now.");

  function setPoint(point) {
    draft = [...(kind === "lines" ? draft.slice(0, 1) : draft), point];
    draw();
  }

  function clicked(event) {
    const box = picture.getBoundingClientRect();
    setPoint([(event.clientX - box.left) / box.width, (event.clientY - box.top) / box.height].map(share));
  }

  function pressed(event) {
    if (event.key === "Enter") setPoint(cursor);
    if (!STEPS[event.key]) return;
    event.preventDefault();
    cursor = cursor.map((value, axis) => share(value + STEPS[event.key][axis]));
    draw();
  }

  function submitted(event) {
    event.preventDefault();
    save({ [kind]: { ...shapes[kind], [name.value.trim()]: draft } });
  }

  const save = (changes) =>
    site.attempt(async () => {
      shapes = await site.post(`${path}/shapes`, { lines: shapes.lines, zones: shapes.zones, ...changes });
      [draft, name.value] = [[], ""];
      draw();
      site.tell(`Saved. The streams of ${source} now use these lines and zones.`);
    });
  const saveIf = async (question, answer, changes) => (await site.confirm(question, answer)) && save(changes);

  function removal(group, title) {
    const { [title]: _, ...others } = shapes[group];
    const words = `Remove ${group.slice(0, -1)} ${title}`;
    return button(words, () => saveIf(`${words}?`, "Remove", { [group]: others }));
  }

  function draw() {
    const all = Object.keys(POINTS_MIN).flatMap((group) => Object.keys(shapes[group]).map((title) => [group, title]));
    overlay.replaceChildren(...all.map(([group, title]) => figure(shapes[group][title], title, group)), figure(draft, null, "draft"), dot(cursor, "keyboard"));
    list.replaceChildren(...all.map((one) => removal(...one)), reset);
    add.disabled = draft.length < POINTS_MIN[kind];
    undo.disabled = !draft.length;
    reset.hidden = toml(shapes) === toml(shapes.configured);
    setText(hint, `${HINTS[kind]} Then name it and save.`);
    setText(origin, reset.hidden ? `From [sources.${source}] in the settings:` : `Drawn here, and used in place of those in [sources.${source}]:`);
    setText(text, toml(shapes));
  }

  const load = () =>
    site.attempt(async () => {
      shapes = await site.get(`${path}/shapes`);
      const { jpeg } = await site.post(`${path}/frame`, {});
      if (jpeg) picture.src = URL.createObjectURL(new Blob([fromBase64(jpeg)], { type: "image/jpeg" }));
      tools.hidden = !jpeg;
      nothing.hidden = !tools.hidden;
      draw();
    });
  load();
  const heading = element("div", { class: "bar" }, element("h2", {}, "Lines and zones"), button("New picture", load));
  return element("section", { class: "panel stack shapes" }, heading, nothing, tools);
}
