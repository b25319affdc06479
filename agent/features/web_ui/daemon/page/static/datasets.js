// Data sets: the statistics of one over all sites, with a plot for each column. Sites are asked only at a click, because each
// reads its data and writes to its audit log. Below are the privacy ledgers of this site.

import { requestLines } from "./connection.js";
import { element, explanation, plural, setFacts, setText, svg, table } from "./elements.js";
import { ledgerPanel } from "./privacy.js";
import { shareBar } from "./plots.js";

/** @typedef {Api.ColumnStatistics & {name: string}} NamedColumn */

const HIDDEN = "hidden";
const NAMED_MAX = 8;
const ASKED_MAX = 200; // as many sites as the other views list
const ASKED_TOGETHER = 16;
const PLOTS_MAX = 120;
const [WIDTH, HEIGHT, AXIS, SIDE] = [320, 150, 128, 8];
const DAY_MS = 86_400_000;
const DIGITS = new Intl.NumberFormat("en", { maximumSignificantDigits: 4, useGrouping: "min2" }); // a year has no comma

/** @param {Site} site */
export function mount(root, site) {
  const name = element("input", { type: "text", id: "dataset", value: site.item, required: true, autocomplete: "off" });
  const columns = element("input", { type: "text", id: "dataset-columns", placeholder: "all", autocomplete: "off" });
  const button = element("button", { type: "submit", class: "primary" }, "Describe");
  const state = element("p", { class: "hint", role: "status" }, "The statistics of a dataset, over all sites whose operators allow them.");
  const problem = element("p", { class: "problem", role: "alert" });
  const result = element("div", { class: "stack" });
  let listed = { dataset: "", classes: new Map() };

  async function describe(column, names) {
    if (button.disabled) return;
    const dataset = name.value.trim();
    if (listed.dataset !== dataset) listed = { dataset, classes: new Map() };
    if (names?.length) listed.classes.set(column, names);
    else listed.classes.delete(column);
    button.disabled = true;
    setText(problem, "");
    setText(state, "The sites are reading their data …");
    try {
      const wanted = parts(columns.value);
      const found = await site.statistics({ dataset, columns: wanted.length ? wanted : ["*"], classes: Object.fromEntries(listed.classes) });
      if (!root.isConnected) return;
      site.show(dataset);
      setText(state, summary(found));
      result.replaceChildren(...panels(found, describe));
      [...result.querySelectorAll("form input")].find((one) => one.name === column)?.focus();
    } catch (error) {
      setText(state, "");
      setText(problem, explanation(error));
      result.replaceChildren();
    } finally {
      button.disabled = false;
    }
  }

  const form = element(
    "form",
    { class: "bar", onsubmit: (event) => (event.preventDefault(), describe()) },
    element("span", { class: "choose" }, element("label", { for: name.id }, "Dataset"), name),
    element("span", { class: "choose" }, element("label", { for: columns.id }, "Columns"), columns),
    button,
  );
  const ledgers = ledgerPanel(site.name);
  const names = namesPanel(site, (chosen) => button.disabled || ((name.value = chosen), name.focus(), describe()));
  root.append(element("div", { class: "stack" }, element("section", { class: "panel stack" }, form, state, problem), result, names, ledgers.element));
  site.onItem((item) => (name.value = item));
  return site.follow("/1/privacy", (answer) => answer && ledgers.update(answer.datasets));
}

/**
 * The sites' data sets by name. No site reads its data for this.
 * @param {Site} site
 */
function namesPanel(site, open) {
  const note = element("p", { class: "hint", role: "status" }, "Asking the sites for their datasets …");
  const list = table({
    caption: "Datasets",
    key: ([name]) => name,
    open: ([name]) => open(name),
    columns: [
      { title: "Dataset", value: ([name]) => name },
      { title: "At", value: ([, sites]) => some(sites.toSorted()) },
    ],
  });
  const panel = element("section", { class: "panel long stack dataset-names" }, list.element, note);
  async function read() {
    const all = [...new Set([site.name, ...(await site.get("/data/site-names")).names])];
    const [waiting, unheard, found] = [all.slice(0, ASKED_MAX), new Set(all), new Map()];
    while (waiting.length && panel.isConnected) {
      for (const one of await requestLines("/1/questions/dataset-names", { sites: waiting.splice(0, ASKED_TOGETHER), arguments: "{}" })) {
        if (!Array.isArray(one.answer?.names)) continue;
        unheard.delete(one.site);
        for (const name of one.answer.names) found.set(name, [...(found.get(name) ?? []), one.site]);
      }
      list.update([...found], true);
    }
    if (unheard.size) return `The datasets of ${some([...unheard])} are not listed. You can enter their names above.`;
    return found.size ? "" : "No site has a dataset. A site's operator adds one with [datasets.NAME].";
  }
  read().catch(explanation).then((text) => setText(note, text));
  return panel;
}

const parts = (text) => text.split(",").map((one) => one.trim()).filter(Boolean);
const some = (names) => names.slice(0, NAMED_MAX).join(", ") + (names.length > NAMED_MAX ? ` and ${names.length - NAMED_MAX} more` : "");
const count = (rows) => (rows === null ? HIDDEN : rows.toLocaleString("en"));

/** Quantiles and bars of dates are known to the month. */
function value(given, kind) {
  if (given === undefined) return "–";
  if (given === null) return HIDDEN;
  return kind === "dates" ? (new Date(given * DAY_MS).toJSON()?.slice(0, 7) ?? "–") : DIGITS.format(given);
}

/** @param {Api.Statistics} statistics */
function summary({ dataset, rows, sites, left_out: leftOut, labels }) {
  if (!sites.length) return `No site ${leftOut.length ? "gives statistics of" : "has"} the dataset ${dataset}.`;
  const within = labels.map((label) => ` Keep these numbers within ${label.join(", ")}.`).join("");
  return `${plural(rows, "row")} at ${plural(sites.length, "site")} (${some(sites)}). Values based on fewer than 10 rows are hidden.${within}`;
}

/** @param {Api.Statistics} found */
function panels(found, describe) {
  const reasons = new Map();
  for (const { site, why } of found.left_out) reasons.set(why, [...(reasons.get(why) ?? []), site]);
  const lines = [...reasons].map(([why, sites]) => element("li", {}, element("strong", {}, some(sites)), `: ${why}`));
  const columns = Object.entries(found.columns).map(([name, column]) => ({ name, ...column }));
  const plotted = columns.filter((one) => "mean" in one || ["text", "classes"].includes(one.kind));
  const plots = plotted.slice(0, PLOTS_MAX).map((one) => ("mean" in one ? histogram(one) : classes(one, describe)));
  return [
    lines.length && element("section", { class: "panel left-out" }, element("h2", {}, "Left out"), element("ul", {}, lines)),
    columns.length && element("section", { class: "panel long" }, overview(found, columns)),
    plots.length && element("div", { class: "column-plots" }, plots),
    plotted.length > PLOTS_MAX && element("p", { class: "hint" }, "Name columns above to see the plots of the others."),
  ].filter(Boolean);
}

/**
 * @param {Api.Statistics} found
 * @param {NamedColumn[]} columns
 */
function overview(found, columns) {
  /** @type {(title: string, read: (row: NamedColumn) => number) => Column<NamedColumn>} */
  const figure = (title, read) => ({ title, numeric: true, value: read, show: (row) => value(read(row), row.kind) });
  /** @param {NamedColumn} row */
  const others = (row) => Object.entries(row.other_kinds).map(([kind, sites]) => `; ${kind} at ${sites}`).join("");
  /** @type {Table<NamedColumn>} */
  const made = table({
    caption: `Columns of ${found.dataset}`,
    key: (row) => row.name,
    columns: [
      { title: "Column", value: (row) => row.name },
      { title: "Type", value: (row) => (row.sites < found.sites.length ? `${row.kind} at ${row.sites} of ${found.sites.length} sites${others(row)}` : row.kind) },
      { title: "Missing", numeric: true, value: (row) => row.missing, show: (row) => (row.kind === "unclear" ? "–" : count(row.missing)) },
      figure("Mean", (row) => row.mean),
      { ...figure("Deviation", (row) => row.deviation), show: (row) => value(row.deviation) + (row.kind === "dates" && row.deviation !== null ? " days" : "") },
      figure("25 %", (row) => row.quantiles?.["0.25"]),
      figure("Median", (row) => row.median),
      figure("75 %", (row) => row.quantiles?.["0.75"]),
    ],
  });
  made.update(columns);
  return made.element;
}

/** @param {Api.HistogramBar} bar */
function range({ from, to }, kind) {
  if (from === null) return `below ${value(to, kind)}`;
  return to === null ? `${value(from, kind)} or more` : `${value(from, kind)} to below ${value(to, kind)}`;
}

/**
 * The outer bars are paler, because they have no end. A hidden bar is a question mark.
 * @param {NamedColumn} column
 */
function histogram({ name, kind, histogram: bars, quantiles }) {
  const facts = element("dl", { class: "facts" });
  setFacts(facts, [
    ...bars.map((bar) => [range(bar, kind), count(bar.rows)]),
    // @ts-expect-error: the key is a number as text
    ...Object.entries(quantiles).map(([share, one]) => [`${Math.round(100 * share)} % quantile`, value(one, kind)]),
  ]);
  const most = Math.max(1, ...bars.map((bar) => bar.rows));
  const step = (WIDTH - 2 * SIDE) / bars.length;
  const every = Math.ceil(bars.length / (kind === "dates" ? 4 : 6));
  const marks = bars.flatMap((bar, at) => {
    const [x, height] = [SIDE + at * step, ((AXIS - 16) * bar.rows) / most];
    const title = svg("title", {}, `${range(bar, kind)}: ${count(bar.rows)}`);
    return [
      bar.rows === null
        ? svg("text", { class: "hidden-bar", x: x + step / 2, y: AXIS - 4 }, "?", title)
        : svg("rect", { class: bar.from === null || bar.to === null ? "outer" : null, x: x + 0.5, y: AXIS - height, width: step - 1, height }, title),
      bar.rows === most && bars.findIndex((one) => one.rows === most) === at && svg("text", { x: x + step / 2, y: 12 }, count(most)),
      at % every === Math.ceil(every / 2) % every && at > 0 && [svg("line", { x1: x, x2: x, y1: AXIS, y2: AXIS + 4 }), svg("text", { x, y: AXIS + 16 }, value(bar.from, kind))],
    ].flat();
  });
  const axis = svg("line", { x1: SIDE, x2: WIDTH - SIDE, y1: AXIS, y2: AXIS });
  const picture = bars.length
    ? svg("svg", { class: "histogram", role: "img", "aria-label": `Histogram of ${name}`, viewBox: `0 0 ${WIDTH} ${HEIGHT}` }, marks, axis)
    : element("p", { class: "empty" }, "No histogram: too few rows differ, or too many columns were asked for.");
  return element("figure", { class: "panel plot" }, element("figcaption", {}, name), picture, element("details", {}, element("summary", {}, "Values"), facts));
}

/**
 * Sites tell no texts, so a person lists those to count.
 * @param {NamedColumn} column
 */
function classes({ name, classes: counts = {}, others }, describe) {
  const names = Object.keys(counts);
  /** @type {[string, number][]} */
  const cells = names.length ? [...Object.entries(counts), ["(others)", others]] : [];
  const most = Math.max(1, ...cells.map(([, rows]) => rows));
  const lines = cells.map(([text, rows]) => element("li", {}, element("span", {}, text), shareBar(rows / most), element("span", {}, count(rows))));
  const field = element("input", { type: "text", name, value: names.join(", "), placeholder: "yes, no", "aria-label": `Values of ${name} to count` });
  return element(
    "figure",
    { class: "panel plot" },
    element("figcaption", {}, name),
    lines.length ? element("ul", { class: "bars" }, lines) : element("p", { class: "hint" }, "Sites tell no texts. List the values to count."),
    element("form", { class: "bar", onsubmit: (event) => (event.preventDefault(), describe(name, parts(field.value))) }, field, element("button", { type: "submit" }, "Count")),
  );
}
