// Builds parts of the page. Text enters as text nodes only, so nothing that a site or a person has named can become code.

const SVG = "http://www.w3.org/2000/svg";

function fill(made, properties, children) {
  for (const [name, value] of Object.entries(properties ?? {})) {
    if (value === undefined || value === null || value === false) continue;
    if (name.startsWith("on")) made.addEventListener(name.slice(2), value);
    else made.setAttribute(name, value === true ? "" : value);
  }
  made.append(...children.flat().filter((one) => one !== null && one !== undefined && one !== false));
  return made;
}

/** An HTML element: `element("button", {class: "quiet", onclick: stop}, "Stop")`. */
export const element = (tag, properties, ...children) =>
  fill(document.createElement(tag), properties, children);

/** The same for SVG. */
export const svg = (tag, properties, ...children) =>
  fill(document.createElementNS(SVG, tag), properties, children);

/** Change an attribute only if it differs: the browser would lay out anew otherwise. */
export function setAttribute(target, name, value) {
  const text = String(value);
  if (target.getAttribute(name) !== text) target.setAttribute(name, text);
}

/** The same for text. */
export function setText(target, value) {
  const text = value === null || value === undefined ? "" : String(value);
  if (target.textContent !== text) target.textContent = text;
}

/** The same for children. Those that are equal stay, and with them a selection, the focus, or a click that has begun. */
export function setChildren(target, children) {
  const before = [...target.childNodes];
  const wanted = children.map((one, index) => (before[index]?.isEqualNode(one) ? before[index] : one));
  const kept = new Set(wanted);
  const gone = before.filter((one) => !kept.has(one));
  if (gone.some((one) => one.contains(document.activeElement))) target.closest("[tabindex]")?.focus({ preventScroll: true });
  for (const one of gone) one.remove();
  wanted.forEach((one, index) => target.childNodes[index] === one || target.insertBefore(one, target.childNodes[index] ?? null));
}

/** Fills a `dl` with [name, value]. */
export const setFacts = (list, facts) => setChildren(list, facts.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]));

/** A failure in words: what happened, why, and how to mend it. Empty if there is none. */
export const explanation = (error) => [error?.message, error?.why, error?.mend].filter(Boolean).join(". ");

/**
 * Opens a modal dialog. When it closes, the browser gives the focus back to what opened it. If the dialog's action has
 * removed or disabled that, the focus goes to the table that it was in, or else to the view's heading.
 */
export function showDialog(dialog) {
  const region = document.activeElement.closest("[role=region]");
  dialog.addEventListener("close", () => {
    if (document.activeElement !== document.body && !dialog.contains(document.activeElement)) return;
    /** @type {HTMLElement} */
    const place = region?.isConnected ? /** @type {HTMLElement} */ (region) : (document.querySelector("main .item") ?? document.querySelector("main"));
    if (!place.hasAttribute("tabindex")) place.tabIndex = -1;
    place.focus({ preventScroll: true });
  });
  document.body.append(dialog);
  dialog.showModal();
}

/** A group of buttons of which one is chosen, such as Map, Latency, Table. A title may be a list of parts. */
export function choice(label, options, chosen, choose) {
  const buttons = options.map(([value, title]) =>
    element("button", { type: "button", "aria-pressed": String(value === chosen), onclick: () => pick(value) }, ...[title].flat()),
  );
  function pick(value) {
    options.forEach(([one], index) => setAttribute(buttons[index], "aria-pressed", one === value));
    choose(value);
  }
  return element("div", { class: "choice", role: "group", "aria-label": label }, buttons);
}

/** Fills a select with `every`, whose value is empty, and with names; what is chosen stays, and so do former names. */
export function offer(control, names, every) {
  const all = new Set([...[...control.options].map((one) => one.value).filter(Boolean), ...names]);
  if (all.size + 1 === control.options.length) return;
  const chosen = control.value;
  control.replaceChildren(element("option", { value: "" }, every), ...[...all].sort(byName).map((name) => element("option", { value: name }, name)));
  control.value = chosen;
}

/** A search field whose text the site searches for: `find(text)` is called once typing pauses. */
export function searchField(label, placeholder, find) {
  let timer = 0;
  const field = element("input", { type: "search", placeholder, "aria-label": label });
  field.addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(() => field.isConnected && find(field.value.trim().toLowerCase()), TYPING_MS);
  });
  return field;
}
const TYPING_MS = 250;

/**
 * `path` with those values of `query` that are not empty.
 * @template {string} Path
 * @param {Path} path
 * @returns {Path | `${Path}?${string}`}
 */
export function withQuery(path, query) {
  const text = new URLSearchParams(Object.entries(query).filter(([, value]) => value)).toString();
  return text ? `${path}?${text}` : path;
}

export const plural = (count, word) => `${count.toLocaleString("en")} ${word}${count === 1 ? "" : "s"}`;

const NAMED_MAX = 8;
export const someNames = (names) => names.slice(0, NAMED_MAX).join(", ") + (names.length > NAMED_MAX ? ` and ${names.length - NAMED_MAX} more` : "");

/**
 * Names the sites that an answer about the fleet lacks, and says why; empty if it lacks none.
 * @param {{unanswered?: Api.Unanswered[]}} answer
 */
export const unansweredText = ({ unanswered = [] }) => unanswered.map((group) => `No response from ${someNames(group.sites)}: ${unansweredWhy(group)}.`).join(" ");
/** @param {Pick<Api.Unanswered, "sites" | "why">} unanswered */
export const unansweredWhy = ({ sites, why }) => (sites.length > 1 ? why.replace(/^it /, "each ") : why);

/** A state with its symbol: colour alone would not tell it to everyone. `kind`: good, warning, bad, off or unknown. */
export function badge(kind, text) {
  return element("span", { class: `badge ${kind}` }, text);
}

/**
 * What an empty page shows: what would be here, and the next step. That is a `command` to run, a `link` as [text, address]
 * for admins, or both; `guide` is a page of the manual, such as "train/index".
 * @param {{title: string, text: string, command?: string, link?: string[], guide: string}} step
 */
export function nextStep({ title, text, command, link, guide }) {
  const links = [link && element("a", { class: "button primary for-admins", href: link[1] }, link[0]), element("a", { href: `docs/${guide}.html`, target: "_blank" }, "Read the guide")];
  return element("div", { class: "empty next-step", hidden: true }, element("h2", {}, title), element("p", {}, text), command && element("code", {}, command), element("div", { class: "bar" }, links));
}

const touched = matchMedia("(pointer: coarse)");
const LOOKING_MS = 3_000;
let shownAt = 0;
document.addEventListener("visibilitychange", () => (shownAt = performance.now()));

/**
 * Whether parts of `area` may change their places by themselves: not below a mouse or where the keyboard is. On a touch
 * screen, where a finger comes without notice, only while somebody who comes back to the page still looks.
 */
export const mayMove = (area) => (touched.matches ? performance.now() - shownAt < LOOKING_MS : !area.matches(":hover, :has(:focus-visible)"));

/** `wanted` in the order of `before`, with new ones at the end, where they may not move. */
export const inPlace = (before, wanted, area) => (mayMove(area) ? wanted : [...new Set([...before, ...wanted])]);

/**
 * Mounts a view of all items, or of the one in the address. Both functions fill a place and return what ends them.
 * @param {Site} site
 */
export function mountItems(root, site, showAll, showOne) {
  const place = element("div", { class: "stack" });
  root.append(place);
  let end = () => {};
  const draw = () => {
    end();
    place.replaceChildren();
    end = site.item ? showOne(place, site, site.item) : showAll(place, site);
  };
  site.onItem(() => {
    draw();
    scrollTo(0, 0);
    const heading = place.querySelector(".item") ?? place;
    heading.tabIndex = -1;
    heading.focus(); // what had the focus is gone
  });
  draw();
  return () => end();
}

// --- numbers -----------------------------------------------------------------------------------
const DASH = "–";
const isNumber = (value) => typeof value === "number" && Number.isFinite(value);

// Made once: making one takes longer than using it a hundred times.
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en", { maximumSignificantDigits: 3 });

/** Compares names as people do: shop-2 comes before shop-10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Three digits are enough to compare by eye; a loss of 0.002 has them, too. */
export function number(value, unit = "") {
  if (!isNumber(value)) return DASH;
  const text = (Math.abs(value) >= 100 ? WHOLE : SHORT).format(value);
  return unit ? `${text} ${unit}` : text;
}

export const percent = (share) => (isNumber(share) ? number(100 * share, "%") : DASH);

export function bytes(value) {
  if (!isNumber(value)) return DASH;
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  let step = 0;
  while (value >= 1024 && step < units.length - 1) {
    value /= 1024;
    step += 1;
  }
  return number(value, units[step]);
}

export function duration(seconds) {
  if (!isNumber(seconds)) return DASH;
  if (seconds < 60) return number(Math.round(seconds), "s");
  if (seconds < 3600) return number(Math.round(seconds / 60), "min");
  if (seconds < 172800) return number(Math.round(seconds / 3600), "h");
  return number(Math.round(seconds / 86400), "days");
}

const DAY = { day: "numeric", month: "short", year: "numeric" }; // 1/7/27 would be another day in each country
const TIME = { hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23" };
const local = (seconds, parts) => (isNumber(seconds) ? new Date(seconds * 1000).toLocaleString("en-GB", parts) : DASH);

/** Unix seconds as local time. */
export const instant = (seconds) => local(seconds, { ...DAY, ...TIME });

/** For figures that were just read, and that do not follow changes by themselves. */
export const asOfNow = () => `As of ${instant(Date.now() / 1000)}.`;

/** An instant without the day and the seconds. */
export const clock = (seconds) => local(seconds, { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });

/** Unix seconds as a date. */
export const day = (seconds) => local(seconds, DAY);

// --- tables ------------------------------------------------------------------------------------
/**
 * A table whose rows are updated in place. Columns: {title, value(row), show(row)?, numeric?}; `value` sorts, `show`
 * returns text or an element (default: the value). `key(row)` identifies a row; `open(row)` is called for a click on its
 * first cell, which then is a button. `empty` is shown instead of no rows: a text, or a `nextStep`, which replaces the headings too.
 *
 * `update(rows, isAsked)`: unless a person has asked for other rows, they keep their places while somebody may aim at one.
 * @template [Row=any]
 * @param {TableOptions<NoInfer<Row>>} options
 * @returns {Table<Row>}
 */
export function table({ caption, columns, key, open, sortBy = 0, empty = "" }) {
  let rows = [];
  let shown = []; // keys
  let order = { column: sortBy, isDown: false };
  const known = new Map();
  const heads = columns.map((column, index) =>
    element(
      "th",
      { scope: "col", class: column.numeric ? "numeric" : null },
      element("button", { type: "button", onclick: () => sort(index) }, column.title),
    ),
  );
  const body = element("tbody");
  const whole = element(
    "table",
    { class: columns.length > 1 ? "cards" : null },
    element("caption", {}, caption),
    element("thead", {}, element("tr", {}, heads)),
    body,
  );
  const nothing = typeof empty === "string" ? element("p", { class: "empty", hidden: true }, empty) : empty;

  // Rows that kept their places follow now; the next news may be far off.
  for (const name of ["pointerleave", "focusout"]) whole.addEventListener(name, () => setTimeout(draw));

  function sort(index) {
    order = { column: index, isDown: order.column === index && !order.isDown };
    draw(true);
  }

  function make(row) {
    const cells = columns.map((column) => element("td", { class: column.numeric ? "numeric" : null, "data-title": column.title }));
    const line = { row, cells, element: element("tr", {}, cells) };
    if (open) {
      line.button = element("button", { type: "button", class: "link", onclick: () => open(line.row) });
      cells[0].append(line.button);
    }
    return line;
  }

  function draw(isAsked) {
    const { column, isDown } = order;
    heads.forEach((head, index) =>
      index === column ? setAttribute(head, "aria-sort", isDown ? "descending" : "ascending") : head.removeAttribute("aria-sort"),
    );
    const value = columns[column].value;
    const sorted = rows.map((row) => [value(row), row]).sort(([a], [b]) => compare(a, b) * (isDown ? -1 : 1));
    const found = new Map(sorted.map(([, row]) => [key(row), row]));
    shown = isAsked ? [...found.keys()] : inPlace(shown, [...found.keys()], whole);
    let previous = null;
    for (const id of shown) {
      const row = found.get(id);
      let line = known.get(id);
      line?.element.classList.toggle("gone", !row);
      if (!row) {
        previous = line.element;
        continue;
      }
      if (!line) known.set(id, (line = make(row)));
      line.row = row;
      columns.forEach((one, index) => {
        const shown = one.show ? one.show(row) : one.value(row);
        const cell = index === 0 && line.button ? line.button : line.cells[index];
        if (shown instanceof Node) setChildren(cell, [shown]);
        else setText(cell, shown);
        if (cell === line.button) setAttribute(cell, "title", cell.textContent); // it may be cut
      });
      const following = previous ? previous.nextSibling : body.firstChild;
      if (following !== line.element) body.insertBefore(line.element, following);
      previous = line.element;
    }
    const kept = new Set(shown);
    for (const [id, line] of known) {
      if (kept.has(id)) continue;
      line.element.remove();
      known.delete(id);
    }
    nothing.hidden = !empty || shown.length > 0;
    whole.hidden = nothing === empty && !nothing.hidden;
  }

  return {
    element: element("div", { class: "scrolling", tabindex: "0", role: "region", "aria-label": caption }, whole, nothing),
    update(given, isAsked = false) {
      rows = given;
      draw(isAsked);
    },
  };
}

function compare(a, b) {
  if (a === b) return 0;
  if (a === null || a === undefined) return 1;
  if (b === null || b === undefined) return -1;
  return typeof a === "number" && typeof b === "number"
    ? a - b
    : byName(String(a), String(b));
}
