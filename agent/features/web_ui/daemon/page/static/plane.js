// Marks on a plane that can be moved and zoomed by mouse, finger and keyboard; the map and the latency graph are planes.
// Marks keep their distance on the screen: sites of one town lie beside each other at every scale.

import { element, mayMove, setAttribute, setText, svg } from "./elements.js";

const GAP = 15; // between the middles of two marks, pixels
const ROUNDS = 24; // of pushing apart; more change nothing that one sees
const ZOOM_STEP = 1.5;
const EDGE = 30; // pixels that the active mark keeps from the border
const LINE = 13;
const NAME_CHARS = 24; // longer names are cut, except the chosen one
const NAMED_MAX = 80; // of more sites only some names would fit, by chance
const DRAG_MIN = 4; // a click may tremble
const GOLDEN = Math.PI * (3 - Math.sqrt(5));
const IMPORTANCE = { bad: 3, warning: 2, off: 1, unknown: 0, good: 0 };

const SHAPES = {
  good: "M-5 0a5 5 0 1 0 10 0a5 5 0 1 0 -10 0z",
  warning: "M0 -6.5L6.5 5.5L-6.5 5.5z",
  bad: "M0 -6.5L6.5 0L0 6.5L-6.5 0z",
  off: "M-5 0a5 5 0 1 0 10 0a5 5 0 1 0 -10 0zM-2.5 0a2.5 2.5 0 1 1 5 0a2.5 2.5 0 1 1 -5 0z",
  unknown: "M-4 -4h8v8h-8z",
};

const ruler = document.createElement("canvas").getContext("2d");
ruler.font = "11px system-ui, sans-serif";
const widths = new Map();

/** Width of a label, pixels. */
function widthOf(text) {
  if (!widths.has(text)) widths.set(text, ruler.measureText(text).width);
  return widths.get(text);
}

/**
 * `update(marks, isAsked)` takes {key, x, y, kind, name, group, about}: a place on the plane, a state, a name, that of its region, and
 * a sentence for screen readers. Unless a person has asked for other marks, they keep their places while somebody may aim
 * at one. Options: label, background (an SVG element in the plane's units), fitMax(marks)
 * and scaleMax (pixels for a unit, to show all marks and at most), drifts (marks move all the time, and the picture does not
 * follow them), open(key), and
 * drawLines({lines, camera, at}), which draws into an SVG group behind the marks, in pixels; at(key) is where a mark is.
 * @param {Record<string, any>} options
 */
export function plane({ label, background, fitMax, scaleMax, drifts = false, open, drawLines = () => {} }) {
  let marks = [];
  let latest = []; // as they were told last, while `marks` keep their places
  let places = new Map(); // key -> {mark, dx, dy, x, y, element, shape}
  let size = { width: 0, height: 0 };
  let camera = { scale: 1, x: 0, y: 0 }; // screen = plane * scale + (x, y)
  let isFitted = true;
  let active = null;
  let selected = null;
  let isWaiting = false;
  let isSought = false; // the active mark is to be in the picture at the next frame
  let isLate = false; // marks kept their places at the last update
  let isCrowded = true; // marks may cover each other since the scale or their places have changed

  const ground = svg("g", { class: "ground" }, background);
  const lines = svg("g", { class: "links" });
  const options = svg("g", { role: "listbox", "aria-label": label, tabindex: "0", class: "marks" });
  const names = svg("g", { class: "names", "aria-hidden": "true" });
  const picture = svg("svg", { class: "plane" }, ground, lines, options, names);
  const controls = element(
    "div",
    { class: "zoom" },
    element("button", { type: "button", "aria-label": "Zoom in", onclick: () => zoom(ZOOM_STEP) }, "+"),
    element("button", { type: "button", "aria-label": "Zoom out", onclick: () => zoom(1 / ZOOM_STEP) }, "−"),
    element("button", { type: "button", "aria-label": "Show all sites", onclick: fit }, "⤢"),
  );
  const whole = element("div", { class: "plane-frame" }, picture, controls);

  // --- where marks are -------------------------------------------------------------------------
  function fit() {
    isFitted = true;
    update(latest, true);
    camera = whereAllFit();
    isCrowded = true;
    schedule();
  }

  function whereAllFit() {
    if (!marks.length) return { scale: 1, x: size.width / 2, y: size.height / 2 };
    const xs = marks.map((one) => one.x);
    const ys = marks.map((one) => one.y);
    const [left, right, top, bottom] = [Math.min(...xs), Math.max(...xs), Math.min(...ys), Math.max(...ys)];
    const margin = Math.min(size.width, size.height) * 0.14 + 10;
    const scale = Math.min(
      (size.width - 2 * margin) / (right - left || 1e-9),
      (size.height - 2 * margin) / (bottom - top || 1e-9),
      fitMax(marks),
    );
    return { scale, x: size.width / 2 - (scale * (left + right)) / 2, y: size.height / 2 - (scale * (top + bottom)) / 2 };
  }

  /** Push marks apart that would cover each other at this scale. */
  function arrange() {
    isCrowded = false;
    const { scale } = camera;
    const towns = new Map();
    const all = marks.map((mark) => {
      const place = places.get(mark.key);
      const town = `${mark.x.toFixed(4)} ${mark.y.toFixed(4)}`;
      const index = towns.get(town) ?? 0;
      towns.set(town, index + 1);
      const away = 0.62 * GAP * Math.sqrt(index); // a sunflower's seeds: close, and none covered
      return { place, ax: mark.x * scale, ay: mark.y * scale, x: mark.x * scale + away * Math.cos(index * GOLDEN), y: mark.y * scale + away * Math.sin(index * GOLDEN) };
    });
    for (let round = 0; round < ROUNDS; round += 1) {
      all.sort((a, b) => a.x - b.x);
      let isMoved = false;
      for (let i = 0; i < all.length; i += 1) {
        const a = all[i];
        for (let j = i + 1; j < all.length && all[j].x - a.x < GAP; j += 1) {
          const b = all[j];
          const dx = b.x - a.x;
          const dy = b.y - a.y;
          const distance = Math.hypot(dx, dy);
          if (distance >= GAP) continue;
          const push = (GAP - distance) / 2 + 0.05;
          const [ux, uy] = distance > 0.01 ? [dx / distance, dy / distance] : [1, 0];
          a.x -= ux * push;
          a.y -= uy * push;
          b.x += ux * push;
          b.y += uy * push;
          isMoved = true;
        }
      }
      if (!isMoved) break;
    }
    for (const one of all) {
      one.place.dx = one.x - one.ax;
      one.place.dy = one.y - one.ay;
    }
  }

  // --- drawing ---------------------------------------------------------------------------------
  function schedule() {
    if (isWaiting) return;
    isWaiting = true;
    requestAnimationFrame(() => {
      isWaiting = false;
      draw();
    });
  }

  function draw() {
    if (!size.width) return;
    if (isCrowded) arrange();
    if (isSought) reveal();
    const { scale, x, y } = camera;
    setAttribute(ground, "transform", `translate(${x.toFixed(1)} ${y.toFixed(1)}) scale(${scale})`);
    for (const place of places.values()) {
      place.x = place.mark.x * scale + x + place.dx;
      place.y = place.mark.y * scale + y + place.dy;
      setAttribute(place.element, "transform", `translate(${place.x.toFixed(1)} ${place.y.toFixed(1)})`);
    }
    drawNames();
    drawLines({ lines, camera, at: (key) => places.get(key) ?? null });
  }

  /** Name what can be named without covering anything: chosen and troubled sites, then regions, then all others. */
  function drawNames() {
    const all = [...places.values()].filter(({ x, y }) => x > 0 && y > 0 && x < size.width && y < size.height);
    const taken = all.map(({ x, y }) => [x - 6, y - 6, x + 6, y + 6]);
    const found = [];
    const add = (text, x, y, width, kind) => {
      const box = [x, y - LINE / 2, x + width, y + LINE / 2];
      const isFree = kind === "chosen" || (box[0] > 0 && box[2] < size.width && taken.every((one) => box[0] > one[2] || box[2] < one[0] || box[1] > one[3] || box[3] < one[1]));
      if (!isFree) return false;
      taken.push(box);
      found.push([text, x, y + 4, kind]);
      return true;
    };
    const addSite = ({ mark, x, y }) => {
      const kind = mark.key === selected ? "chosen" : "site";
      const name = kind === "chosen" || mark.name.length <= NAME_CHARS ? mark.name : `${mark.name.slice(0, NAME_CHARS - 1)}…`;
      const width = widthOf(name);
      return add(name, x + 8, y, width, kind) || add(name, x - 8 - width, y, width, kind);
    };
    const groups = Map.groupBy(all, (place) => place.mark.group);
    all.sort((a, b) => rank(b) - rank(a));
    const important = all.filter((place) => rank(place) > 0);
    important.forEach(addSite);
    for (const [name, members] of groups) {
      if (members.length < 2 || !name) continue;
      const width = 1.15 * widthOf(name);
      const middle = members.reduce((sum, one) => sum + one.x, 0) / members.length;
      const [high, low] = [Math.min(...members.map((one) => one.y)), Math.max(...members.map((one) => one.y))];
      for (const y of [high - 16, low + 16]) if (add(name, middle - width / 2, y, width, "group")) break;
    }
    if (all.length <= NAMED_MAX) all.slice(important.length).forEach(addSite);
    while (names.childElementCount > found.length) names.lastChild.remove();
    found.forEach(([text, x, y, kind], index) => {
      const made = names.children[index] ?? names.appendChild(svg("text"));
      setText(made, text);
      setAttribute(made, "class", kind);
      setAttribute(made, "transform", `translate(${x.toFixed(1)} ${y.toFixed(1)})`);
    });
  }

  const rank = (place) =>
    (place.mark.key === selected ? 20 : 0) + (place.mark.key === active ? 10 : 0) + (place.mark.isHere ? 5 : 0) + IMPORTANCE[place.mark.kind];

  // --- marks -----------------------------------------------------------------------------------
  function update(given, isAsked = false) {
    latest = given;
    const isHeld = marks.length > 0 && !isAsked && !mayMove(whole);
    if (isHeld) {
      given = given.map((one) => {
        const before = places.get(one.key)?.mark;
        return before ? { ...one, x: before.x, y: before.y } : one;
      });
    }
    const isMoved =
      given.length !== marks.length ||
      given.some((one) => {
        const before = places.get(one.key)?.mark;
        return !before || before.x !== one.x || before.y !== one.y;
      });
    const isOther = given.length !== marks.length || given.some((one) => !places.has(one.key));
    const former = places;
    places = new Map();
    marks = given;
    for (const mark of marks) {
      const place = former.get(mark.key) ?? make(mark.key);
      former.delete(mark.key);
      place.mark = mark;
      places.set(mark.key, place);
      const classes = ["mark", mark.kind, mark.isHere && "here", mark.key === active && "active"];
      setAttribute(place.element, "class", classes.filter(Boolean).join(" "));
      setAttribute(place.element, "aria-label", `${mark.name}: ${mark.about}`);
      setAttribute(place.shape, "d", SHAPES[mark.kind]);
    }
    for (const place of former.values()) place.element.remove();
    if (!isHeld && (isMoved || isLate)) {
      if (isFitted && (isOther || isLate || !drifts)) camera = whereAllFit();
      isCrowded = true;
    }
    isLate = isHeld && (isMoved || isLate);
    schedule();
  }

  // Marks that kept their places follow now; the next news may be far off.
  for (const name of ["pointerleave", "focusout"]) whole.addEventListener(name, () => setTimeout(() => isLate && update(latest)));

  function make(key) {
    const shape = svg("path");
    const made = svg("g", { role: "option", id: `mark-${key}`, "aria-selected": "false", onclick: () => open(key) }, svg("circle", { class: "reach", r: 9 }), shape);
    options.append(made);
    return { element: made, shape, dx: 0, dy: 0, x: 0, y: 0 };
  }

  function select(key) {
    const former = places.get(selected);
    if (former) setAttribute(former.element, "aria-selected", "false");
    selected = key;
    const place = places.get(key);
    if (place) {
      setAttribute(place.element, "aria-selected", "true");
      options.append(place.element); // above the others
      activate(key);
    }
    schedule();
  }

  function activate(key) {
    places.get(active)?.element.classList.remove("active");
    active = key;
    const place = places.get(key);
    if (!place) return;
    place.element.classList.add("active");
    setAttribute(options, "aria-activedescendant", place.element.id);
    isSought = true;
    schedule();
  }

  function reveal() {
    isSought = false;
    const place = places.get(active);
    if (!place) return;
    const outside = (at, length) => Math.max(EDGE - at, 0) + Math.min(length - EDGE - at, 0);
    const dx = outside(place.mark.x * camera.scale + camera.x + place.dx, size.width);
    const dy = outside(place.mark.y * camera.scale + camera.y + place.dy, size.height);
    if (dx || dy) move(dx, dy);
  }

  // --- moving ----------------------------------------------------------------------------------
  function move(dx, dy) {
    camera = { ...camera, x: camera.x + dx, y: camera.y + dy };
    isFitted = false;
    schedule();
  }

  function zoom(factor, x = size.width / 2, y = size.height / 2) {
    const scale = Math.min(Math.max(camera.scale * factor, whereAllFit().scale / 4), scaleMax);
    const real = scale / camera.scale;
    camera = { scale, x: x + (camera.x - x) * real, y: y + (camera.y - y) * real };
    isFitted = false;
    isCrowded = true;
    schedule();
  }

  picture.addEventListener(
    "wheel",
    (event) => {
      event.preventDefault();
      zoom(1.0015 ** -event.deltaY, event.offsetX, event.offsetY);
    },
    { passive: false },
  );

  const pointers = new Map();
  let dragged = 0;
  picture.addEventListener("pointerdown", (event) => {
    pointers.set(event.pointerId, event);
    if (pointers.size === 1) dragged = 0;
  });
  picture.addEventListener("pointermove", (event) => {
    const before = pointers.get(event.pointerId);
    if (!before) return;
    const [dx, dy] = [event.clientX - before.clientX, event.clientY - before.clientY];
    const other = [...pointers].find(([id]) => id !== event.pointerId)?.[1];
    pointers.set(event.pointerId, event);
    dragged += Math.hypot(dx, dy);
    if (dragged < DRAG_MIN) return;
    if (!picture.hasPointerCapture(event.pointerId)) picture.setPointerCapture(event.pointerId);
    if (other) {
      const apart = (one) => Math.hypot(one.clientX - other.clientX, one.clientY - other.clientY) || 1;
      const box = picture.getBoundingClientRect();
      zoom(apart(event) / apart(before), other.clientX - box.x, other.clientY - box.y);
    } else move(dx, dy);
  });
  for (const name of ["pointerup", "pointercancel"]) {
    picture.addEventListener(name, (event) => pointers.delete(event.pointerId));
  }
  picture.addEventListener("click", (event) => dragged >= DRAG_MIN && event.stopPropagation(), { capture: true });

  const DIRECTIONS = { ArrowRight: [1, 0], ArrowLeft: [-1, 0], ArrowDown: [0, 1], ArrowUp: [0, -1] };
  // Only for the keyboard: a mouse would move the picture away below its own click.
  options.addEventListener("focus", () => pointers.size || activate(places.has(active) ? active : (marks[0]?.key ?? null)));
  options.addEventListener("keydown", (event) => {
    if (event.key === "Enter" || event.key === " ") {
      if (active !== null) open(active);
    } else if (event.key === "+" || event.key === "-") zoom(event.key === "+" ? ZOOM_STEP : 1 / ZOOM_STEP);
    else if (DIRECTIONS[event.key]) activate(nearest(DIRECTIONS[event.key]) ?? active);
    else return;
    event.preventDefault();
  });

  /** The next mark in a direction; one straight ahead is preferred to a nearer one aside. */
  function nearest([toX, toY]) {
    const from = places.get(active);
    if (!from) return marks[0]?.key ?? null;
    let best = null;
    let least = Infinity;
    for (const [key, place] of places) {
      const ahead = (place.x - from.x) * toX + (place.y - from.y) * toY;
      const aside = Math.abs((place.x - from.x) * toY) + Math.abs((place.y - from.y) * toX);
      if (ahead < 1 || ahead + 2 * aside >= least) continue;
      least = ahead + 2 * aside;
      best = key;
    }
    return best;
  }

  const observer = new ResizeObserver(([entry]) => {
    const { width, height } = entry.contentRect;
    if (!width || (width === size.width && height === size.height)) return;
    const [dx, dy] = [(width - size.width) / 2, (height - size.height) / 2];
    size = { width, height };
    camera = isFitted ? whereAllFit() : { ...camera, x: camera.x + dx, y: camera.y + dy };
    isCrowded = true;
    draw();
  });
  observer.observe(picture);

  return { element: whole, update, select, close: () => observer.disconnect() };
}
