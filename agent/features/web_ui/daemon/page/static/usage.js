// The usage of applications in a month, and how they meet their latency targets. The address is #/usage/APPLICATION.

import { request } from "./connection.js";
import { grouped, tiles } from "./count_charts.js";
import { asOfNow, badge, choice, element, explanation, instant, number, offer, setChildren, setText, someNames, table, unansweredWhy, withQuery } from "./elements.js";
import { lineChart } from "./plots.js";
import { saveTable } from "./table_files.js";

/** @typedef {{name: string, rows: Api.UsageRow[]}} Part */

const MONTHS = 15;
const RELOAD_MS_MIN = 5_000;
const RELOAD_MS_MAX = 300_000; // a page that is left open must not keep all sites busy
const LINES_MAX = 5; // with one more for all others
const GROUPS = { application: "Application", model: "Model", requested_model: "Requested model", site: "Site", served_by: "Served by" };

/**
 * @param {Api.UsageRow[]} rows
 * @param {NumberKey<Api.UsageRow>} key
 */
const sum = (rows, key) => rows.reduce((all, row) => all + row[key], 0);
/** @param {Api.UsageRow[]} rows */
const ended = (rows, ...outcomes) => rows.filter((row) => outcomes.includes(row.outcome));
/** @param {Api.UsageRow[]} rows */
const count = (rows, ...outcomes) => sum(ended(rows, ...outcomes), "requests");
/**
 * @param {Api.UsageRow[]} rows
 * @param {NumberKey<Api.UsageRow>} key
 */
const used = (rows, key) => sum(ended(rows, "completed", "stopped", "rejected"), key);
/** @param {Api.UsageRow[]} rows */
const tokens = (rows) => used(rows, "prompt_tokens") + used(rows, "answer_tokens");
/** @param {Api.UsageRow[]} rows */
const marked = (rows, value) => (used(rows, "estimated_tokens") || used(rows, "unmeasured") ? "~" : "") + number(value);

/**
 * Rounded down, so that a miss never looks like 100 %.
 * @param {Api.UsageRow[]} rows
 */
function percentMet(rows) {
  const judged = sum(rows, "target_met") + sum(rows, "target_missed");
  return judged ? Math.floor((100_000 * sum(rows, "target_met")) / judged) / 1000 : null;
}
/** @param {Api.UsageRow[]} rows */
const metText = (rows) => (percentMet(rows) === null ? "–" : `${percentMet(rows)} %`);

const CHARTS = [
  { title: "Completed requests", figure: (rows) => count(rows, "completed") },
  { title: "Tokens", figure: tokens },
  { title: "Compute time, s", figure: (rows) => used(rows, "compute_s") },
  { title: "Latency target met, %", figure: percentMet, rank: (rows) => sum(rows, "target_missed"), low: undefined, high: 100, empty: "No requests with a target" },
  { title: "Failed and refused requests", figure: (rows) => count(rows, "failed", "refused") },
  { title: "Requests over a limit", figure: (rows) => count(rows, "limited") },
];

function listMonths() {
  const now = new Date();
  return Array.from({ length: MONTHS }, (_, back) => new Date(Date.UTC(now.getUTCFullYear(), now.getUTCMonth() - back)).toISOString().slice(0, 7));
}

/** @param {Site} site */
export function mount(root, site) {
  let group = "application";
  /** @type {Api.UsageReport} */
  let shown = null;
  let asked = 0;
  const select = (id, values, onchange) => element("select", { id: `usage-${id}`, onchange }, values.map((value) => element("option", { value }, value)));
  const labelled = (title, control) => element("span", { class: "choose" }, element("label", { for: control.id }, title), control);
  const applications = select("application", [], () => site.show(applications.value));
  const months = select("month", ["today", "yesterday", ...listMonths()], load);
  if (new Date().getUTCDate() > 1) months.value = listMonths()[0]; // one day makes no curve
  const zones = select("zone", [...new Set(["UTC", ...Intl.supportedValuesOf("timeZone")])], load);
  zones.value = localStorage.getItem("usage-zone") ?? "UTC";
  const groups = choice("Group by", Object.entries(GROUPS), group, (chosen) => {
    group = chosen;
    load();
  });
  const refresh = element("button", { class: "quiet", onclick: load }, "Refresh");
  const save = element("button", { class: "quiet", onclick: () => download(shown, false) }, "Download CSV");
  const saveSheet = element("button", { class: "quiet", onclick: () => download(shown, true) }, "Excel workbook");
  const summary = element("p", { class: "hint", role: "status" });
  const problem = element("p", { class: "problem", role: "alert" });
  const result = element("div", { class: "stack" });
  const bar = element("div", { class: "bar" }, labelled("Application", applications), labelled("Period", months), labelled("Time zone", zones), groups, refresh, save, saveSheet);
  root.append(element("div", { class: "stack" }, bar, summary, problem, result));

  // A report asks every site, also over metered links, so it is made only on request.
  async function load() {
    const mine = ++asked;
    offer(applications, site.item ? [site.item] : [], "all");
    applications.value = site.item;
    localStorage.setItem("usage-zone", zones.value);
    const period = months.value.endsWith("day") ? { since: months.value, until: months.value, by: `${group},hour` } : { month: months.value, by: `${group},day` };
    save.disabled = saveSheet.disabled = true;
    result.replaceChildren();
    setText(summary, "Asking all sites …");
    setText(problem, "");
    try {
      const report = await site.get(withQuery("/1/usage", { ...period, time_zone: zones.value, application: site.item }));
      if (mine === asked) show(report);
    } catch (error) {
      if (mine !== asked) return;
      setText(summary, "");
      setText(problem, explanation(error));
    }
  }

  /** @param {Api.UsageReport} report */
  function show(report) {
    shown = report;
    const { rows } = report;
    save.disabled = saveSheet.disabled = !rows.length;
    setText(problem, gapsText(report));
    setText(summary, `${asOfNow()} ${rows.length ? notesText(report) : "No requests were counted in this period."}`);
    if (!rows.length) return;
    const parts = [...grouped(rows, (row) => row[group] || "(none)")].map(([name, its]) => ({ name, rows: its }));
    if (group === "application") offer(applications, parts.map((part) => part.name), "all");
    const figures = [
      ["Completed requests", number(count(rows, "completed"))],
      ["Tokens", marked(rows, tokens(rows))],
      ["Compute time", number(used(rows, "compute_s"), "s")],
      ["Latency target met", metText(rows)],
    ];
    setChildren(result, [tiles(figures), drawCharts(report, parts), listParts(report, parts, site)]);
  }

  site.onItem(load);
  load();
  return () => ++asked;
}

/**
 * This month's totals of one application: `{element, load(), follow(use)}`. `follow` loads them again if `use`, a text
 * that changes with them, has changed. Each report asks every site, so the pauses between such loads grow.
 */
export function monthSummary(application) {
  const totals = element("div", {}, element("p", { class: "hint" }, "Asking all sites …"));
  const problem = element("p", { class: "problem" });
  const asOf = element("p", { class: "hint as-of" });
  let [shownUse, nextAt, pauseMs, asked] = [null, 0, RELOAD_MS_MIN, 0];
  function follow(use) {
    shownUse ??= use;
    if (use === shownUse || performance.now() < nextAt) return;
    [shownUse, nextAt, pauseMs] = [use, performance.now() + pauseMs, Math.min(2 * pauseMs, RELOAD_MS_MAX)];
    load();
  }
  async function load() {
    const mine = ++asked;
    try {
      const report = await request("GET", withQuery("/1/usage", { application, by: "application" }));
      if (mine !== asked) return;
      const { rows } = report;
      const figures = [
        ["Completed requests", number(count(rows, "completed"))],
        ["Over a limit", number(count(rows, "limited"))],
        ["Failed or refused", number(count(rows, "failed", "refused"))],
        ["Model tokens", marked(rows, tokens(rows))],
      ];
      setChildren(totals, [tiles(figures)]);
      setText(asOf, asOfNow());
      setText(problem, gapsText(report));
    } catch (error) {
      if (mine !== asked) return;
      setChildren(totals, []);
      setText(asOf, "");
      setText(problem, explanation(error));
    }
  }
  return { element: element("div", { class: "stack" }, totals, asOf, problem), load, follow };
}

/** @param {Api.UsageReport} report */
function gapsText({ unanswered, problems }) {
  const gaps = [...unanswered.map((group) => [someNames(group.sites), unansweredWhy(group)]), ...Object.entries(problems)];
  return gaps.length ? `Incomplete. ${gaps.map(([sites, why]) => `${sites}: ${why}.`).join(" ")}` : "";
}

/** @param {Api.UsageReport} report */
function notesText({ rows, copied_until }) {
  const copies = Object.entries(copied_until).map(([name, at]) => `${name} (until ${instant(at)})`);
  const estimated = used(rows, "estimated_tokens");
  const unmeasured = used(rows, "unmeasured");
  return [
    "Tokens and compute time are those of completed requests, and of those that the client has stopped or a model's code has rejected.",
    estimated && `Estimated tokens (~): ${number(estimated)}.`,
    unmeasured && `Requests whose metrics are missing, wholly or in part (~): ${number(unmeasured)}.`,
    copies.length && `From copies: ${someNames(copies)}.`,
  ].filter(Boolean).join(" ");
}

/**
 * The days or hours of the report that have begun, in its own time zone.
 * @param {Api.UsageReport} report
 */
function listSteps({ by, until, time_zone }) {
  const now = new Date().toLocaleString("sv", { timeZone: time_zone }); // like 2026-03-29 14:00:00
  const last = now < `${until} 24` ? now : `${until} 23`;
  const first = by[1] === "day" ? 1 : 0;
  return Array.from({ length: stepOf(last, by[1]) - first + 1 }, (_, index) => first + index);
}
const stepOf = (time, period) => Number(period === "day" ? time.slice(8, 10) : time.slice(11, 13));

/**
 * @param {Api.UsageReport} report
 * @param {Part[]} parts
 */
function drawCharts(report, parts) {
  const period = report.by[1];
  const steps = listSteps(report);
  const charts = CHARTS.map(({ figure, rank = figure, ...options }) => {
    const size = parts.length > LINES_MAX + 1 ? rank : (rows) => sum(rows, "requests"); // a few keep their colours in all charts
    const ranked = parts.map((part) => ({ ...part, size: size(part.rows) })).toSorted((a, b) => b.size - a.size);
    const others = { name: "all others", rows: ranked.slice(LINES_MAX).flatMap((part) => part.rows) };
    const drawn = ranked.length > LINES_MAX + 1 ? [...ranked.slice(0, LINES_MAX), others] : ranked;
    const lines = drawn.map(({ name, rows }) => ({ name, byStep: grouped(rows, (row) => stepOf(row[period], period)) }));
    const plot = lineChart({ x: period === "day" ? "Day" : "Hour", y: options.title, low: 0, height: 170, ...options });
    plot.element.classList.add("panel");
    plot.update(lines.map(({ name, byStep }) => ({ name, points: steps.map((step) => [step, figure(byStep.get(step) ?? [])]) })));
    return plot.element;
  });
  return element("div", { class: "curves" }, charts);
}

/**
 * @param {Api.UsageReport} report
 * @param {Part[]} parts
 * @param {Site} site
 */
function listParts({ by: [group], targets }, parts, site) {
  const goals = new Map(targets.map((target) => [target[group] || "(none)", target.target_share]));
  /** @type {(title: string, figure: (rows: Api.UsageRow[]) => number, spell?: Function) => Column<Part>} */
  const column = (title, figure, spell = (_, value) => number(value)) => ({ title, numeric: true, value: ({ rows }) => figure(rows), show: ({ rows }) => spell(rows, figure(rows)) });
  /** @param {Part} part */
  function verdict({ name, rows }) {
    const goal = goals.get(name);
    if (!goal) return metText(rows);
    const met = sum(rows, "target_met");
    const isMet = met / (met + sum(rows, "target_missed")) >= goal;
    return badge(isMet ? "good" : "bad", `${metText(rows)}, needs ${Number((100 * goal).toFixed(4))} %`);
  }
  /** @type {Table<Part>} */
  const list = table({
    caption: "Usage in this period",
    key: (part) => part.name,
    open: group === "application" ? (part) => site.show(part.name) : undefined,
    columns: [
      { title: GROUPS[group], value: (part) => part.name },
      ...["Completed", "Stopped", "Rejected", "Failed", "Refused", "Limited", "Invalid"].map((title) => column(title, (rows) => count(rows, title.toLowerCase()))),
      // @ts-expect-error: the keys are the titles in lower case
      ...["Fallbacks", "Calls"].filter((title) => parts.some((part) => sum(part.rows, title.toLowerCase()))).map((title) => column(title, (rows) => sum(rows, title.toLowerCase()))),
      column("Prompt tokens", (rows) => used(rows, "prompt_tokens"), marked),
      column("Response tokens", (rows) => used(rows, "answer_tokens"), marked),
      column("Compute, s", (rows) => used(rows, "compute_s")),
      { title: "Target met", value: ({ rows }) => percentMet(rows), show: verdict },
    ],
  });
  list.update(parts);
  return element("section", { class: "panel long" }, list.element);
}

/** @param {Api.UsageReport} report */
function download({ rows, since, until, is_complete }, isWorkbook) {
  saveTable(`usage-${since}-to-${until}${is_complete ? "" : "-INCOMPLETE"}`, Object.keys(rows[0]), rows.map(Object.values), isWorkbook);
}
