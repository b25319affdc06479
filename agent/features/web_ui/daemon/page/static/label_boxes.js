// Draws and edits the boxes of one picture, with a pointer or with the keyboard alone. Boxes are in the picture's pixels.

import { element } from "./elements.js";

const STEPS = 160; // presses of an arrow key across the picture
const DRAG_MIN_PX = 4; // less is a click
const COLOURS = 8;
const HELP = [
  ["Drag", "draw a box; move or resize the selected one"],
  ["N", "new box"],
  ["Space", "select the next box"],
  ["Arrows", "move it; with Shift, resize it"],
  ["X", "remove it"],
];

/** Returns {element, boxes(), name(label), keys, help}. `name` sets the class of the selected box and of new ones. */
export function boxEditor(picture, /** @type {Api.ListedSample} */ { width, height }, given, classes) {
  const size = [width, height, width, height];
  const clip = (box) => box.map((edge, side) => Math.max(0, Math.min(size[side], edge)));
  const isVisible = ([left, top, right, bottom]) => right - left >= 2 && bottom - top >= 2;
  const boxes = given.map(({ label, box }) => ({ label, box: clip(box) })).filter((one) => isVisible(one.box));
  const layer = element("div");
  const frame = element("div", { class: "boxes", onpointerdown: press }, picture, layer);
  frame.style.setProperty("--ratio", width / height);
  let selected = null;
  let label = classes[0] ?? "object";

  function draw() {
    layer.replaceChildren(
      ...boxes.map((one) => {
        const kind = `box s${Math.max(0, classes.indexOf(one.label)) % COLOURS}${one === selected ? " selected" : ""}`;
        const drawn = element("div", { class: kind }, element("span", {}, one.label), element("i"));
        const [left, top, right, bottom] = one.box.map((edge, side) => (100 * edge) / size[side]);
        drawn.style.inset = `${top}% ${100 - right}% ${100 - bottom}% ${left}%`;
        return drawn;
      }),
    );
  }

  function select(one) {
    selected = one ?? null;
    draw();
  }

  /** Gives the selected box these edges, or adds a box with them. */
  function place(box) {
    if (!isVisible(clip(box))) return;
    if (!selected) boxes.push((selected = { label }));
    selected.box = clip(box);
    draw();
  }

  function shift([left, top, right, bottom], x, y, isResized) {
    if (isResized) return place([left, top, right + x, bottom + y]);
    const [across, down] = [Math.max(-left, Math.min(width - right, x)), Math.max(-top, Math.min(height - bottom, y))];
    return place([left + across, top + down, right + across, bottom + down]);
  }

  function press(down) {
    if (down.button) return;
    const area = frame.getBoundingClientRect();
    const point = (event) => [((event.clientX - area.left) * width) / area.width, ((event.clientY - area.top) * height) / area.height];
    const [x, y] = point(down);
    const grabbed = down.target.closest(".selected") && selected.box;
    const isResized = down.target.matches("i");
    let isDragged = false;
    if (!grabbed) selected = null;
    frame.setPointerCapture(down.pointerId);
    frame.onpointermove = (event) => {
      isDragged ||= Math.hypot(event.clientX - down.clientX, event.clientY - down.clientY) >= DRAG_MIN_PX;
      const [toX, toY] = point(event);
      if (isDragged && grabbed) shift(grabbed, toX - x, toY - y, isResized);
      else if (isDragged) place([Math.min(x, toX), Math.min(y, toY), Math.max(x, toX), Math.max(y, toY)]);
    };
    frame.onpointerup = frame.onpointercancel = () => {
      frame.onpointermove = frame.onpointerup = frame.onpointercancel = null;
      const hit = boxes.filter(({ box }) => box[0] <= x && x <= box[2] && box[1] <= y && y <= box[3]);
      const narrowest = hit.sort((a, b) => a.box[2] - a.box[0] - (b.box[2] - b.box[0]))[0];
      select(isDragged ? selected : narrowest);
    };
  }

  function remove() {
    const index = boxes.indexOf(selected);
    if (selected) boxes.splice(index, 1);
    select(boxes[index]);
  }

  const stride = Math.max(1, Math.round(width / STEPS));
  const arrow = (x, y) => (event) => selected && shift(selected.box, x * stride, y * stride, event.shiftKey);
  draw();
  return {
    element: frame,
    help: HELP,
    boxes: () => boxes,
    name(chosen) {
      label = chosen;
      if (selected) selected.label = chosen;
      draw();
    },
    keys: {
      n: () => (select(null), place([0.45 * width, 0.4 * height, 0.55 * width, 0.6 * height])),
      " ": () => select(boxes[(boxes.indexOf(selected) + 1) % boxes.length]),
      Escape: () => select(null),
      x: remove,
      Delete: remove,
      Backspace: remove,
      ArrowLeft: arrow(-1, 0),
      ArrowRight: arrow(1, 0),
      ArrowUp: arrow(0, -1),
      ArrowDown: arrow(0, 1),
    },
  };
}
