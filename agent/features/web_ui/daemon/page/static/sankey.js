// A Sankey diagram: bands between columns of nodes, as thick as what flows.

import { element, svg } from "./elements.js";

const NODE = 10;
const GAP = 5;
const SLOT = 15; // a line of text
const THIN = 1.5;
const NODES = 14; // in a column; the smallest further ones are drawn as one
const NARROW = 620; // a phone shows the first and the last column that matter
const NAMES = [130, 210]; // pixels right of the last column, on a phone and elsewhere
const LETTER = 6.6; // pixels, at most
const OTHERS = "others";

export function sankey(title) {
  let [links, show, measure, width] = [null, String, "bytes", 0];
  const picture = svg("svg", { role: "img", "aria-label": title, class: "sankey" });
  const place = element("div", { class: "drawing" }, picture);

  function draw() {
    if (!width || !links) return;
    if (!links.length) {
      picture.setAttribute("viewBox", `0 0 ${width} 80`);
      picture.replaceChildren(svg("text", { class: "empty", x: width / 2, y: 44 }, "Nothing was sent in this period"));
      return;
    }
    const chosen = width < NARROW ? [2, 4] : [0, 1, 2, 3, 4];
    const columns = chosen.map((column) => nodesOf(links, column, measure));
    const most = Math.max(...columns.map((one) => one.size));
    const height = 180 + (SLOT + GAP) * most;
    const total = links.reduce((sum, one) => sum + one[measure], 0) || 1;
    const scale = 170 / total;
    const names = NAMES[width < NARROW ? 0 : 1];
    const across = (width - NODE - names) / (chosen.length - 1);
    columns.forEach((nodes, index) => arrange(nodes, index * across, height, scale));
    const bands = [];
    for (let index = 0; index + 1 < chosen.length; index += 1) bands.push(...bandsOf(links, columns[index], columns[index + 1], chosen[index], chosen[index + 1], measure, scale));
    picture.setAttribute("viewBox", `0 0 ${width} ${height}`);
    picture.setAttribute("height", height);
    picture.replaceChildren(
      ...bands.map((one) => svg("path", { class: `band ${one.kind.replace(/\W/g, "")}`, d: one.d, "stroke-width": one.thickness }, svg("title", {}, `${one.from} → ${one.to}: ${show(one.value)}`))),
      ...columns.flatMap((nodes, index) =>
        [...nodes.values()].flatMap((node) => {
          const room = index === columns.length - 1 ? names : across - NODE;
          const limit = Math.floor(room / LETTER) - 1;
          const whole = `${node.name} · ${show(node.value)}`;
          const short = node.name.length > limit ? `${node.name.slice(0, Math.max(3, limit - 1))}…` : node.name;
          const name = whole.length <= limit ? whole : short;
          return [
            svg("rect", { class: "node", x: node.x, y: node.y, width: NODE, height: node.height, rx: 2 }, svg("title", {}, `${node.name}: ${show(node.value)}`)),
            svg("text", { class: "name", x: node.x + NODE + 6, y: node.y + node.height / 2 + 4 }, name),
          ];
        }),
      ),
    );
  }

  new ResizeObserver(([entry]) => {
    const found = Math.round(entry.contentRect.width);
    if (found === width) return;
    width = found;
    draw();
  }).observe(place);

  return {
    element: place,
    /** `given`: [{path: [node of each column], kind, ...values}]; `measure` names the value that counts. */
    update(given, format, wanted) {
      [links, show, measure] = [given.filter((one) => one[wanted]), format, wanted];
      draw();
    },
  };
}

function nodesOf(links, column, measure) {
  const sums = new Map();
  for (const one of links) sums.set(one.path[column], (sums.get(one.path[column]) ?? 0) + one[measure]);
  // However small a forbidden flow is, it must not vanish among the others.
  const forbidden = new Set(links.filter((one) => one.kind === "forbidden").map((one) => one.path[column]));
  // @ts-expect-error: booleans subtract as 0 and 1
  const sorted = [...sums].sort(([one, a], [other, b]) => forbidden.has(other) - forbidden.has(one) || b - a);
  /** @type {Map<string, any> & {find?: (name: string) => any}} */
  const nodes = new Map();
  sorted.forEach(([name, value], index) => {
    const key = index < NODES || sorted.length === NODES + 1 ? name : OTHERS;
    if (!nodes.has(key)) nodes.set(key, { name: key, value: 0, members: [] });
    const node = nodes.get(key);
    node.value += value;
    node.members.push(name);
  });
  if (nodes.has(OTHERS)) nodes.get(OTHERS).name = `${nodes.get(OTHERS).members.length} others`;
  nodes.find = (name) => nodes.get(name) ?? nodes.get(OTHERS);
  return nodes;
}

function arrange(nodes, x, height, scale) {
  const heights = [...nodes.values()].map((node) => Math.max(THIN, node.value * scale));
  const slots = heights.map((one) => Math.max(SLOT, one) + GAP);
  let top = (height - slots.reduce((a, b) => a + b, 0) + GAP) / 2;
  [...nodes.values()].forEach((node, index) => {
    const y = top + (slots[index] - GAP - heights[index]) / 2;
    Object.assign(node, { x, y, height: heights[index], out: y, in: y, order: index });
    top += slots[index];
  });
}

function bandsOf(links, left, right, from, to, measure, scale) {
  const found = new Map();
  for (const one of links) {
    const [source, target] = [left.find(one.path[from]), right.find(one.path[to])];
    const key = `${source.order} ${target.order} ${one.kind}`;
    if (!found.has(key)) found.set(key, { source, target, kind: one.kind, value: 0 });
    found.get(key).value += one[measure];
  }
  const bands = [...found.values()];
  for (const one of bands) one.thickness = Math.max(THIN, one.value * scale);
  bands.sort((a, b) => a.source.order - b.source.order || a.target.order - b.target.order);
  for (const one of bands) {
    one.start = one.source.out + one.thickness / 2;
    one.source.out += one.value * scale;
  }
  bands.sort((a, b) => a.target.order - b.target.order || a.source.order - b.source.order);
  for (const one of bands) {
    one.end = one.target.in + one.thickness / 2;
    one.target.in += one.value * scale;
  }
  return bands.map(({ source, target, start, end, thickness, kind, value }) => {
    const [x1, x2] = [source.x + NODE, target.x];
    const middle = (x1 + x2) / 2;
    return { d: `M${x1} ${start}C${middle} ${start} ${middle} ${end} ${x2} ${end}`, thickness, kind, value, from: source.name, to: target.name };
  });
}
