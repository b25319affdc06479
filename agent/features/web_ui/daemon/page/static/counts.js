// Counts: the totals of lines and zones at all sites, by each site's own day or hour.

import { HOURS, METERED, countChart, gapsText, grouped, periodOf, periodTitle, tiles, timeSpan, total } from "./count_charts.js";
import { byName, choice, element, explanation, number, offer, setChildren, setText, someNames, unansweredWhy, withQuery } from "./elements.js";
import { saveTable } from "./table_files.js";

/** @typedef {Api.CountRow & {site: string}} Row */

const FIGURES = { in: "In", out: "Out", occupancy_mean: "Inside on average", stay_s: "Mean stay" };
/** The columns of `atoll stream counts --csv`. */
const COLUMNS = "site stream source kind name day start in out occupancy occupancy_mean spent_s stay_s seen_s blind_s state".split(" ");

const daysAgo = (days) => new Date(Date.now() - 86_400_000 * days - 60_000 * new Date().getTimezoneOffset()).toISOString().slice(0, 10);
/** @param {Row} row */
const shapeOf = (row) => row.source !== "*" && `${row.stream}: ${row.kind} ${row.name}`;
/** @param {Row} row */
const linesOf = (row) => row.kind === "line" && `${row.stream}: all lines`;
/** @type {(answer: Api.FleetListing) => Row[]} */
const rowsOf = ({ totals }) => totals.flatMap(({ site, rows }) => rows.map((row) => ({ ...row, site })));
/**
 * @param {Api.FleetListing} listing
 * @param {(part: Api.CountPage) => unknown} test
 */
const sitesWith = ({ totals }, test) => totals.filter(test).map((part) => part.site);

/**
 * Sites without figures have a row too, so that nobody takes a part for the whole.
 * @param {Api.FleetListing} answer
 */
function csvLines(answer) {
  /** @param {Row} row */
  const stateOf = (row) => (row.in === null ? "blind" : row.blind_s ? "partial" : "complete");
  return [
    ...rowsOf(answer).map((row) => ({ ...row, day: periodOf(row, "day"), state: stateOf(row) })),
    ...answer.totals.flatMap(({ site, withheld }) => withheld.map((source) => ({ site, source, state: "withheld" }))),
    ...answer.missing.map((site) => ({ site, state: "no answer" })),
    ...sitesWith(answer, (part) => part.is_left_out).map((site) => ({ site, state: "not asked" })),
    ...(answer.asked < answer.site_count ? [{ site: `${answer.site_count - answer.asked} further sites`, state: "not asked" }] : []),
  ].sort((a, b) => byName(a.site, b.site)).map((row) => COLUMNS.map((key) => row[key] ?? ""));
}

/** @param {Api.FleetListing} answer */
function omissions(answer) {
  const reasons = [
    ...(answer.unanswered ?? []).filter((group) => group.reason !== "not_asked").map((group) => [unansweredWhy(group), group.sites]),
    ["withheld by a residency", answer.totals.flatMap(({ site, withheld }) => withheld.map((source) => `${source} at ${site}`))],
    ["too many rows, so choose fewer days", sitesWith(answer, (part) => part.is_left_out)],
    ["atoll stream counts --fleet asks all", answer.asked < answer.site_count ? [`${answer.site_count - answer.asked} further sites`] : []],
  ];
  return reasons.filter(([, names]) => names.length).map(([why, names]) => `Not included: ${someNames(names)} (${why}).`);
}

/** @param {Site} site */
export function mount(root, site) {
  /** @type {[string, NumberKey<Api.CountRow>, Api.FleetListing, () => void]} */
  let [by, figure, answer, stop] = ["day", "in", null, () => {}];
  const date = (id, value) => element("input", { type: "date", id, value, onchange: ask });
  const [since, until, day] = [date("counts-since", daysAgo(6)), date("counts-until", daysAgo(0)), date("counts-day", daysAgo(0))];
  const fields = { day: [element("label", {}, "From ", since), element("label", {}, "to ", until)], hour: [element("label", {}, "Day ", day)] };
  const sites = element("select", { "aria-label": "Site", onchange: ask });
  const shapes = element("select", { "aria-label": "Line or zone", onchange: draw });
  const steps = element("div");
  const showSteps = () => steps.replaceChildren(choice("Totals", [["day", "By day"], ["hour", "By hour"]], by, (chosen) => ((by = chosen), ask())));
  const joined = element("input", { type: "checkbox", id: "counts-sum", onchange: ask });
  const join = element("label", { title: "For a shop with several doors" }, joined, " Add up each site's lines");
  const download = (isWorkbook) => saveTable(`counts-${by === "day" ? `${since.value}-to-${until.value}` : day.value}`, COLUMNS, csvLines(answer), isWorkbook);
  const save = element("button", { type: "button", id: "counts-csv", onclick: () => download(false) }, "Download CSV");
  const saveSheet = element("button", { type: "button", onclick: () => download(true) }, "Excel workbook");
  const [dates, status] = [element("div", { class: "bar" }), element("p", { class: "hint", role: "status" })];
  const warnings = element("div", { class: "count-warnings", role: "alert" });
  const summary = element("section", { class: "panel stack" });
  const grid = element("div", { class: "scrolling", tabindex: "0", role: "region", "aria-label": "Totals of each site" });
  const figures = choice("Metric", Object.entries(FIGURES), figure, (chosen) => ((figure = chosen), draw()));
  const key = element("p", { class: "hint" }, "Each site has its own local time. * and hatching: some of the time could not be counted.");
  const details = element("section", { class: "panel stack" }, element("div", { class: "bar" }, element("h2", {}, "By site"), figures), grid, key);
  root.append(element("div", { class: "stack" }, element("div", { class: "bar" }, steps, dates, sites, shapes, join, save, saveSheet), warnings, summary, details, status));

  function ask() {
    stop();
    answer = null;
    setChildren(dates, fields[by]);
    summary.hidden = details.hidden = save.disabled = saveSheet.disabled = true;
    warnings.replaceChildren();
    const [first, last] = by === "day" ? [since.value, until.value] : [day.value, day.value];
    // A year that is being typed begins with zeros.
    if (first < "2000" || first > last) return setText(status, "Choose the days, the earlier one first.");
    setText(status, "Asking the sites …");
    stop = site.follow(withQuery("/1/streams/totals", { site: sites.value, by, since: first, until: last, sum: joined.checked && "*" }), (found, error) => {
      if (error) setText(status, explanation(error));
      if (!found?.totals) return;
      answer = found;
      draw();
    });
  }

  function draw() {
    if (!answer) return;
    const all = rowsOf(answer);
    const [names, chosen] = [[...new Set(all.flatMap((row) => [linesOf(row), shapeOf(row)]).filter(Boolean))].sort(byName), shapes.value];
    setChildren(shapes, names.map((name) => element("option", { value: name }, name)));
    shapes.value = names.includes(chosen) ? chosen : names[0];
    offer(sites, sitesWith(answer, (part) => part.rows.length || part.is_left_out), "All sites");
    setChildren(warnings, omissions(answer).map((text) => element("p", {}, text)));
    summary.hidden = details.hidden = shapes.hidden = save.disabled = saveSheet.disabled = !all.length;
    if (!all.length) return setText(status, 'Nothing was counted then. A stream with events = "tracks" counts once its source has a line or a zone: draw one under Streams.');
    setText(status, answer.metered.length ? `${METERED}: ${someNames(answer.metered)}.` : "");
    const rows = all.filter((row) => [linesOf(row), shapeOf(row)].includes(shapes.value));
    const sums = [...grouped(rows, (row) => periodOf(row, by))].map(([period, group]) => [period, total(group).in]);
    const periods = sums.map(([period]) => period).sort();
    const [sum, [busiest, most]] = [total(rows), sums.sort((a, b) => b[1] - a[1])[0]];
    const counted = sum.blind_s ? Math.min(99.9, Math.floor(1000 * (1 - sum.blindShare)) / 10) : 100;
    setChildren(summary, [
      tiles([["In", number(sum.in)], ["Out", number(sum.out)], ["Mean stay", timeSpan(sum.stay_s)], [`Busiest ${by}`, most ? periodTitle(busiest) : "–"], ["Time counted", `${counted} %`]]),
      countChart(rows, by === "hour" ? HOURS : periods, by),
    ]);
    setChildren(grid, [siteTable(rows, periods)]);
  }

  /** @param {Row[]} rows */
  function siteTable(rows, periods) {
    const series = [...grouped(rows, (row) => [row.site, row.source, row.name].join(" "))].sort(([a], [b]) => byName(a, b));
    const top = Math.max(...rows.map((row) => row[figure])) || 1;
    /**
     * @param {Row[]} group
     * @param {boolean} [isSum]
     */
    function cell(group, isSum) {
      if (!group) return element("td");
      const sum = total(group);
      const text = sum.in === null ? "gap" : (figure === "stay_s" ? timeSpan : number)(sum[figure]) + (sum.blind_s ? "*" : "");
      const title = sum.blind_s > 0 && `Not counted for ${timeSpan(sum.blind_s)}${isSum ? "" : `: ${gapsText(group)}`}`;
      const made = element("td", { class: isSum ? "sum" : title && "blind", title }, text);
      if (!isSum) made.style.setProperty("--heat", `${Math.round(30 * Math.min(1, sum[figure] / top))}%`);
      return made;
    }
    const showHours = (period) => ((day.value = period), (by = "hour"), showSteps(), ask(), day.focus());
    const head = (period) => (by === "day" ? element("button", { type: "button", class: "link", value: period, onclick: () => showHours(period) }, periodTitle(period)) : period);
    const lines = series.map(([, group]) => {
      const [{ stream, site: at, source, name }, cells] = [group[0], grouped(group, (row) => periodOf(row, by))];
      const names = source === "*" ? at : [element("a", { href: `#/streams/${stream}:${at}:${source}` }, at), element("small", {}, `${source}, ${name}`)];
      const title = element("th", { scope: "row" }, names);
      return element("tr", {}, title, cell(group, true), periods.map((period) => cell(cells.get(period))));
    });
    const heads = ["Site", "Overall", ...periods.map(head)].map((title) => element("th", { scope: "col" }, title));
    return element("table", { class: "count-table" }, element("thead", {}, element("tr", {}, heads)), element("tbody", {}, lines));
  }

  function showSite(name) {
    offer(sites, [name].filter(Boolean), "All sites");
    sites.value = name;
    ask();
  }
  showSteps();
  site.onItem(showSite);
  showSite(site.item);
  return () => stop();
}
