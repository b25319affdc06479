// A small map of all sites with a mark for each: a row of words for few sites, a field of symbols for many.

import { badge, element, svg } from "./elements.js";

const FEW = 8;
const roomy = matchMedia("(min-width: 760px)");
const WORDS = {
  r: ["good", "ready"],
  o: ["good", "another version"],
  l: ["off", "loading"],
  u: ["off", "unloaded"],
  f: ["bad", "failing"],
  x: ["bad", "refused"],
  a: ["bad", "offline"], // "unreachable" does not fit into a column
};
const SIZES = [[40, 12], [120, 9], [Infinity, 7]]; // up to so many sites: the size of a cell
const COLUMNS = 50;

const square = (x, y, size) => `M${x} ${y}h${size}v${size}h${-size}z`;
const SHAPES = {
  r: square,
  o: (x, y, size) => `M${x} ${y + size}h${size}v${-size}z`,
  l: (x, y, size) => square(x + size / 4, y + size / 4, size / 2),
  u: (x, y, size) => `M${x} ${y + size / 2 - 1}h${size}v2h${-size}z`,
  f: (x, y, size) => `M${x} ${y}h${size}l${-size / 2} ${size}z`,
  x: (x, y, size) => `M${x + size / 2} ${y}l${size / 2} ${size / 2}l${-size / 2} ${size / 2}l${-size / 2} ${-size / 2}z`,
  a: (x, y, size) => `${square(x, y, size)}M${x + 1.5} ${y + 1.5}v${size - 3}h${size - 3}v${-(size - 3)}z`,
  ".": (x, y, size) => square(x + size / 2 - 0.5, y + size / 2 - 0.5, 1),
};

/**
 * `letters` has one for each of `sites`; `name`: whose map it is, for those who cannot see it; `versions`: what the sites
 * serve instead where the letter is "o".
 * @param {Api.SiteColumn[]} sites
 */
export function siteMap(letters, sites, name, versions = {}) {
  const words = inWords(letters, sites);
  if (siteMap.isInWords(sites)) {
    const cells = [...letters].map((letter, index) => {
      const [kind, word] = WORDS[letter] ?? ["none", ""];
      const text = versions[index] ? `version ${versions[index]}` : word;
      return element("span", {}, text ? badge(kind, text) : element("span", { class: "none" }, "–"));
    });
    return element("div", { class: `few-sites n${sites.length}` }, cells);
  }
  const cell = SIZES.find(([count]) => sites.length <= count)[1];
  const columns = Math.min(COLUMNS, sites.length);
  const width = columns * cell;
  const height = Math.ceil(sites.length / columns) * cell;
  const paths = {};
  [...letters].forEach((letter, index) => {
    const [x, y] = [(index % columns) * cell, Math.floor(index / columns) * cell];
    paths[letter] = (paths[letter] ?? "") + (SHAPES[letter] ?? SHAPES.l)(x, y, cell - 1.5);
  });
  const picture = svg(
    "svg",
    { class: "many-sites", role: "img", "aria-label": `${name}: ${words}`, width, height, viewBox: `0 0 ${width} ${height}` },
    Object.entries(paths).map(([letter, d]) => svg("path", { class: letter === "." ? "cell-mark none" : `cell-mark ${letter}`, d })),
    svg("title", {}, words),
  );
  picture.addEventListener("pointermove", (event) => {
    const shown = (cell * picture.clientWidth) / width; // smaller on a phone
    const index = Math.floor(event.offsetX / shown) + Math.floor(event.offsetY / shown) * columns;
    const one = sites[index];
    if (one) picture.querySelector("title").textContent = `${one.name} (${one.jurisdiction}): ${WORDS[letters[index]]?.[1] ?? "does not serve it"}`;
  });
  return picture;
}

/** Few sites on a wide screen have words instead of symbols. */
siteMap.isInWords = (/** @type {Api.SiteColumn[]} */ sites) => sites.length <= FEW && roomy.matches;

/** Calls `draw` when that changes; returns what ends it. */
siteMap.onChange = (draw) => {
  roomy.addEventListener("change", draw);
  return () => roomy.removeEventListener("change", draw);
};

siteMap.heading = (/** @type {Api.SiteColumn[]} */ sites) =>
  !siteMap.isInWords(sites)
    ? ""
    : element(
        "div",
        { class: `few-sites n${sites.length}` },
        sites.map((one) => element("span", { title: one.name }, one.name, element("small", {}, one.jurisdiction))),
      );

/**
 * What the symbols mean; `unit`: what each of `sites` stands for.
 * @param {Api.SiteColumn[]} sites
 */
export function legend(sites, unit) {
  if (siteMap.isInWords(sites)) return [];
  const places = new Map();
  for (const one of sites) places.set(one.jurisdiction, (places.get(one.jurisdiction) ?? 0) + 1);
  const order = [...places].slice(0, 12).map(([place, count]) => `${place || "unknown"} ${count}`).join(", ");
  const key = element(
    "div",
    { class: "bar map-legend" },
    Object.entries(WORDS).map(([letter, [, text]]) =>
      element("span", {}, svg("svg", { width: 10, height: 10, "aria-hidden": "true" }, svg("path", { class: `cell-mark ${letter}`, d: SHAPES[letter](0.5, 0.5, 9) })), text),
    ),
    element("span", { class: "hint" }, `One mark per ${unit}, by jurisdiction: ${order}${places.size > 12 ? ", ..." : ""}`),
  );
  return [key];
}

/** @param {Api.SiteColumn[]} sites */
function inWords(letters, sites) {
  const groups = {};
  [...letters].forEach((letter, index) => WORDS[letter] && (groups[letter] ??= []).push(sites[index].name));
  const told = Object.entries(groups).map(([letter, names]) => {
    const shown = names.slice(0, 5).join(", ");
    return `${WORDS[letter][1]} at ${names.length}: ${shown}${names.length > 5 ? " and others" : ""}`;
  });
  return told.join("; ") || "served nowhere";
}
