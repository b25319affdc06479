// The menu: the views in their groups. Those of features that the cluster does not use wait behind "More".

import { element, setAttribute, setText, svg } from "./elements.js";

const ring = (x, y, radius) => `M${x - radius} ${y}a${radius} ${radius} 0 1 0 ${2 * radius} 0a${radius} ${radius} 0 1 0 ${-2 * radius} 0`;
/** By the name of a view, lines in a square of 16. */
const ICONS = {
  overview: "M2 2h5v7H2zM9 2h5v3H9zM9 7h5v7H9zM2 11h5v3H2z",
  models: "M8 1.5l5.5 3v7L8 14.5l-5.5-3v-7zM2.5 4.5L8 7.5l5.5-3M8 7.5v7",
  applications: "M2 3h12v10H2zM2 6h12M4.5 8.2l1.5 1.3-1.5 1.3M8 10.8h3",
  usage: "M3 14V9M6.3 14V3M9.7 14V6.5M13 14v-3",
  limits: "M3 13a6 6 0 1 1 10 0M8 10l3-3.5",
  streams: "M1.5 4h9v8h-9zM10.5 7l4-2v6l-4-2",
  counts: "M6.5 2L5 14M11 2L9.5 14M2.5 5.8H14M2 10.2h11.5",
  training: "M2 2v12h12M4.5 4C5.5 9 8 11 14 11",
  datasets: "M2 3h12v10H2zM2 6.3h12M2 9.7h12M6 3v10",
  label: `M2 2h6l6 6-6 6-6-6z${ring(5.5, 5.5, 0.6)}`,
  learning: "M13.5 8a5.5 5.5 0 1 1-2-4.2M12 1.2v3H9",
  sites: "M2 2.5h12v4.5H2zM2 9h12v4.5H2zM4.5 4.7h.5M4.5 11.2h.5",
  add: `${ring(8, 8, 6)}M8 5.3v5.4M5.3 8h5.4`,
  history: `${ring(8, 8, 6)}M8 4.5V8l2.5 1.5`,
  settings: `M2 4.5h6M12 4.5h2M2 11.5h2M8 11.5h6${ring(10, 4.5, 1.8)}${ring(6, 11.5, 1.8)}`,
  upgrades: "M8 11V2.5M4.5 6L8 2.5 11.5 6M3 14h10",
  backups: "M1.5 3h13v3h-13zM3 6v7.5h10V6M6.5 9h3",
  code: "M5.5 4L1.5 8l4 4M10.5 4l4 4-4 4",
  flows: "M2 5h11.5M11 2.5L13.5 5 11 7.5M14 11H2.5M5 8.5L2.5 11 5 13.5",
  people: `${ring(8, 5, 2.8)}M2.5 14c0-5 11-5 11 0`,
};
const icon = (path) => svg("svg", { class: "icon", width: 16, height: 16, viewBox: "0 0 16 16", "aria-hidden": "true" }, svg("path", { d: path }));

const top = document.getElementById("top");
const navigation = top.querySelector("nav");
const opener = document.getElementById("menu");
const moreText = element("span");
const more = element("button", { type: "button", id: "more", onclick: toggleMore }, icon("M4 6l4 4 4-4"), moreText);

let links = new Map(); // by the name of the view
let unused = new Set();
let current = "";
let showsAll = localStorage.getItem("menu") === "all";

function draw() {
  for (const [name, link] of links) {
    link.hidden = unused.has(name) && !showsAll && name !== current;
    if (name === current) setAttribute(link, "aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  const count = [...links.keys()].filter((name) => unused.has(name) && name !== current).length;
  more.hidden = !count;
  setAttribute(more, "aria-expanded", showsAll);
  setText(moreText, showsAll ? "Hide unused features" : `More features (${count})`);
}

function toggleMore() {
  const hidden = [...links.values()].filter((link) => link.hidden);
  showsAll = !showsAll;
  localStorage.setItem("menu", showsAll ? "all" : "used");
  draw();
  hidden[0]?.focus(); // they appear above the button, where the Tab key would not lead
}

/** @param {Api.MenuEntry[]} entries */
export function fillMenu(entries) {
  links = new Map();
  const groups = [...Map.groupBy(entries, (one) => one.group)].map(([group, members]) => {
    for (const { name, title } of members) links.set(name, element("a", { href: `#/${name}` }, icon(ICONS[name] ?? ring(8, 8, 3)), title));
    const heading = group && element("span", { "aria-hidden": "true" }, group);
    return element("div", group ? { role: "group", "aria-label": group } : {}, heading || null, members.map(({ name }) => links.get(name)));
  });
  navigation.replaceChildren(...groups, more);
  draw();
}

/** @param {string[]} names of the views whose features are not in use */
export function markUnused(names) {
  unused = new Set(names);
  draw();
}

export function markCurrent(name) {
  current = name;
  draw();
}

// On a narrow screen, the menu opens over the view.
const isOpen = () => opener.getAttribute("aria-expanded") === "true";
const close = () => setAttribute(opener, "aria-expanded", false);
opener.addEventListener("click", () => setAttribute(opener, "aria-expanded", !isOpen()));
top.addEventListener("keydown", (event) => {
  if (event.key !== "Escape" || !isOpen()) return;
  close();
  opener.focus();
});
document.addEventListener("focusin", (event) => top.contains(/** @type {Node} */ (event.target)) || close());
top.addEventListener("click", (event) => {
  if (!(/** @type {Element} */ (event.target).closest("a[href^='#']"))) return;
  close();
  document.getElementById("main").focus({ preventScroll: true }); // the keyboard goes on in the view
});
