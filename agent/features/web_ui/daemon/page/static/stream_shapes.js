// A source's current picture and boxes, on which an admin draws lines and zones: by clicks, taps, or arrow keys and Enter.

import { fromBase64 } from "./admin_key.js";
import { choice, element, setChildren, setText, svg } from "./elements.js";

const POINTS_MIN = { lines: 2, zones: 3 };
const HINTS = { lines: "Click the two ends of a line on the floor; its arrow must point inside.", zones: "Click the corners of the zone." };
const STEPS = { ArrowLeft: [-0.02, 0], ArrowRight: [0.02, 0], ArrowUp: [0, -0.02], ArrowDown: [0, 0.02] };
const SIDES = { left: [-1, 0], right: [1, 0], up: [0, -1], down: [0, 1] };
const OPPOSITE = { left: "right", right: "left", up: "down", down: "up" };
const EDGE = 0.015; // nearer than this means the edge itself, which a finger cannot hit

const share = (value) => (value < EDGE ? 0 : value > 1 - EDGE ? 1 : Math.round(1000 * value) / 1000);
const percent = (value) => `${100 * value}%`;
export const button = (title, onclick, more) => element("button", { type: "button", onclick, ...more }, title);
/**
 * @param {number[]} points
 * @param {string} [kind]
 */
const dot = ([x, y], kind) => svg("circle", { cx: percent(x), cy: percent(y), r: 5, class: kind });
/** @param {Api.Shapes} shapes */
const toml = (shapes) =>
  ["lines", "inside", "zones"]
    .map((kind) => `${kind} = {${Object.entries(shapes[kind]).map(([name, points]) => ` "${name}" = ${JSON.stringify(points).replaceAll(",", ", ")}`)} }`)
    .join("\n");

export const jpegImage = (jpeg, alt) =>
  element("img", { alt, src: URL.createObjectURL(new Blob([fromBase64(jpeg)], { type: "image/jpeg" })), onload: ({ target }) => URL.revokeObjectURL(target.src) });

/** @param {Api.FoundObject | Api.ShownEvent} object */
export function boxFigure({ box: [left, top, right, bottom], class: name }) {
  const corner = { x: percent(left), y: percent(top) };
  return svg("g", { class: "found" }, svg("rect", { ...corner, width: percent(right - left), height: percent(bottom - top) }), svg("text", { ...corner, dy: -4 }, name));
}

function figure(points, name, kind) {
  const place = (axis) => percent(Math.min(0.92, Math.max(0.08, 0.85 * points[0][axis] + 0.15 * points[1][axis]))); // clear of the arrow
  const outline = svg("svg", { viewBox: "0 0 1 1", preserveAspectRatio: "none" }, svg("polygon", { points: points.join(" ") }));
  return svg("g", { class: kind }, outline, points.map((one) => dot(one)), name && svg("text", { x: place(0), y: place(1) }, name));
}

/**
 * An arrow across the middle of a line, towards its inside.
 * @param {number[][]} points
 */
function arrow([[x0, y0], [x1, y1]], side, aspect) {
  const normal = [y0 - y1, (x1 - x0) * aspect];
  const sign = Math.sign(normal[0] * SIDES[side][0] + normal[1] * SIDES[side][1]);
  const angle = Math.atan2(sign * normal[1], sign * normal[0]);
  return svg(
    "svg",
    { class: "lines inside", x: percent((x0 + x1) / 2), y: percent((y0 + y1) / 2) },
    svg("path", { d: "M-14-2H16V-8L30 0 16 8V2H-14Z", transform: `rotate(${(180 * angle) / Math.PI})` }),
    svg("text", { x: 44 * Math.cos(angle), y: 44 * Math.sin(angle) + 5 }, "in"),
  );
}

/**
 * Returns {element, show({jpeg, boxes, shapes}), saves()}. `store(shapes)` saves them at the source's site.
 * @param {Site} site
 */
export function shapeEditor(site, source, store) {
  /** @type {[Api.FoundObject[], number, boolean]} */
  let [boxes, saves, isFlipped] = [[], 0, false];
  /** @type {Api.SourceShapes} */
  let shapes = null;
  let kind = "lines";
  let draft = [];
  let cursor = [0.5, 0.5];

  let picture = element("img", { alt: "" });
  const overlay = svg("svg", { "aria-hidden": "true" });
  const label = "Image. Arrow keys move, and Enter sets a point";
  const frame = element("div", { class: "source-picture", tabindex: "0", role: "application", "aria-label": label, onclick: clicked, onkeydown: pressed }, picture, overlay);
  const name = element("input", { type: "text", id: "shape-name", required: true, placeholder: "Name", "aria-label": "Name", autocomplete: "off", autocapitalize: "none" });
  const add = element("button", { type: "submit", class: "primary" }, "Save");
  const undo = button("Undo point", () => (draft.pop(), draw()));
  const flip = button("Flip inside", () => ((isFlipped = !isFlipped), draw()), { id: "draft-flip" });
  const warnings = element("div", { class: "count-warnings" });
  const reset = button("Use the settings again", () => saveIf("Discard all that was drawn here?", "Discard", shapes.configured), { id: "shapes-reset" });
  const [hint, origin] = [element("p", { class: "hint", role: "status" }), element("p", { class: "hint" })];
  const [list, text] = [element("div", { class: "bar", role: "group", "aria-label": "Saved shapes" }), element("pre")];
  const kinds = choice("Shape", [["lines", "Line"], ["zones", "Zone"]], kind, (chosen) => ((kind = chosen), (draft = []), draw()));
  const form = element("form", { class: "bar", onsubmit: submitted }, kinds, undo, flip, name, add);
  const tools = element("div", { class: "stack", hidden: true }, frame, hint, form, list, warnings, element("details", {}, element("summary", {}, "As settings"), origin, text));

  function draftInside() {
    const side = Math.abs(draft[1][1] - draft[0][1]) >= Math.abs(draft[1][0] - draft[0][0]) ? "right" : "down";
    return isFlipped ? OPPOSITE[side] : side;
  }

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
    const title = name.value.trim().toLowerCase().replaceAll(" ", "-");
    if (!/^[a-z0-9][a-z0-9._-]{0,63}$/.test(title)) return site.tell("Use a name of the letters a to z and digits, such as front-door.", "bad");
    save({ [kind]: { ...shapes[kind], [title]: draft }, inside: { ...shapes.inside, ...(kind === "lines" && { [title]: draftInside() }) } });
  }

  /** @param {Partial<Api.Shapes>} changes */
  const save = (changes) =>
    site.attempt(async () => {
      const { lines, zones, inside } = { ...shapes, ...changes };
      shapes = await store({ lines, zones, inside: Object.fromEntries(Object.keys(lines).map((title) => [title, inside[title]])) });
      [draft, name.value, isFlipped, saves] = [[], "", false, saves + 1];
      draw();
      site.tell(`Saved. The streams of ${source} now use these lines and zones.`);
    });
  /** @param {Partial<Api.Shapes>} changes */
  const saveIf = async (question, answer, changes) => (await site.confirm(question, answer)) && save(changes);

  function removal(group, title) {
    const others = () => Object.fromEntries(Object.entries(shapes[group]).filter(([other]) => other !== title));
    const words = `Remove ${group.slice(0, -1)} ${title}`;
    return button(words, () => saveIf(`${words}?`, "Remove", { [group]: others() }));
  }

  const flipping = (title) => button(`Flip inside of ${title}`, () => save({ inside: { ...shapes.inside, [title]: OPPOSITE[shapes.inside[title]] } }), { "data-flips": title });

  function draw() {
    const all = Object.keys(POINTS_MIN).flatMap((group) => Object.keys(shapes[group]).map((title) => [group, title]));
    const aspect = picture.naturalWidth / picture.naturalHeight || 1;
    flip.hidden = kind !== "lines" || draft.length < 2;
    overlay.replaceChildren(
      ...boxes.map(boxFigure),
      ...all.map(([group, title]) => figure(shapes[group][title], title, group)),
      ...Object.entries(shapes.lines).map(([title, line]) => arrow(line, shapes.inside[title], aspect)),
      figure(draft, null, "draft"),
      ...(flip.hidden ? [] : [arrow(draft, draftInside(), aspect)]),
      dot(cursor, "keyboard"),
    );
    setChildren(list, [...all.map((one) => removal(...one)), ...Object.keys(shapes.lines).map(flipping), reset]);
    setChildren(warnings, shapes.warnings.map((warning) => element("p", {}, warning)));
    add.disabled = draft.length < POINTS_MIN[kind];
    undo.disabled = !draft.length;
    reset.hidden = toml(shapes) === toml(shapes.configured);
    setText(hint, `${HINTS[kind]} Then name it and save.`);
    setText(origin, reset.hidden ? `From [sources.${source}] in the settings:` : `Drawn here, and used in place of those in [sources.${source}]:`);
    setText(text, toml(shapes));
  }

  /** @param {Partial<Api.SourceView>} found */
  async function show(found) {
    shapes = found.shapes;
    const next = jpegImage(found.jpeg, `The image of ${source}`);
    await next.decode().catch(() => null); // so that picture and boxes change together
    picture.replaceWith(next);
    [picture, boxes] = [next, found.boxes];
    draw();
  }
  return { element: tools, show, saves: () => saves };
}
