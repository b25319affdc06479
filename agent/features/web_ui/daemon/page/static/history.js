// Curves of the last hour, day or month, for one site or all, and one model or all. The address is #/history/SITE/MODEL.

import { choice, clock, day, duration, element, explanation, number, offer, percent, plural, setChildren, setText, table, withQuery } from "./elements.js";
import { lineChart } from "./plots.js";

const PERIODS = [["hour", "Hour"], ["day", "Day"], ["month", "Month"]];
const STEPS_MIN = 10; // of a history that has only just begun
const NAMED_MAX = 20;

// Lines are [curve, name, kind]. Those of the kind "received" are about requests that other sites have forwarded; they are
// left out where there are none, and of all sites together, where they would count twice.
const CHARTS = [
  { title: "Requests", unit: "per second", lines: [["own_per_s", "from applications"], ["received_per_s", "from other sites", "received"]] },
  {
    title: "Latency", unit: "ms", empty: "No successful requests",
    lines: [["own_p50_ms", "median"], ["own_p99_ms", "p99"], ["received_p50_ms", "median, for other sites", "received"], ["received_p99_ms", "p99, for other sites", "received"]],
  },
  {
    title: "Errors", unit: "% of requests", empty: "No requests",
    lines: [["own_failed_percent", "5xx"], ["own_rejected_percent", "4xx"], ["received_failed_percent", "5xx, to other sites", "received"], ["received_rejected_percent", "4xx, to other sites", "received"]],
  },
  { title: "Load", unit: "%", high: 100, ofAll: "busiest site", lines: [["cpu_percent", "processors"], ["slots_percent", "inference slots"]] },
  { title: "Memory", unit: "% in use", high: 100, ofAll: "fullest site", lines: [["memory_percent", "peak of the machine"]] },
  { title: "Temperature", unit: "°C", ofAll: "hottest site", empty: "Not measured", lines: [["temperature_c", "peak of the hottest sensor"]] },
  { title: "Traffic between sites", unit: "KiB/s", factor: 1 / 1024, lines: [["sent_bytes_per_s", "sent"], ["received_bytes_per_s", "received"]] },
  { title: "Sites with metrics", unit: "number", isOnlyOfAll: true, lines: [["sites", "running, and responding now"]] },
];

/** @param {Site} site */
export function mount(root, site) {
  let period = PERIODS.find(([name]) => name === localStorage.getItem("history"))?.[0] ?? "hour";
  let stop = () => {};
  const go = (name, model) => site.show(name || model ? `${name}/${model}` : "");
  const [sites, models] = ["site", "model"].map((id) => element("select", { id: `history-${id}`, onchange: () => go(sites.value, models.value) }));
  const labelled = (title, control) => element("span", { class: "choose" }, element("label", { for: control.id }, title), control);
  const summary = element("p", { class: "hint", role: "status" });
  const problem = element("p", { class: "problem", role: "alert" });
  const unheard = element("ul", { class: "unheard" });
  const charts = CHARTS.map((one) => ({ ...one, plot: lineChart({ title: `${one.title}, ${one.unit}`, x: "Time", y: one.unit, low: 0, high: one.high, height: 150, isTime: true, empty: one.empty ?? "No metrics" }) }));
  for (const { plot } of charts) plot.element.classList.add("panel");
  const grid = element("div", { class: "curves" }, charts.map(({ plot }) => plot.element));
  /** @type {(title: string, key: NumberKey<Api.SiteTotal>) => Column<Api.SiteTotal>} */
  const share = (title, key) => ({ title, numeric: true, value: (row) => row[key] / (row.requests || 1), show: (row) => percent(row[key] / row.requests) });
  /** @type {(title: string, key: NumberKey<Api.SiteTotal>, unit?: string) => Column<Api.SiteTotal>} */
  const figure = (title, key, unit) => ({ title, numeric: true, value: (row) => row[key], show: (row) => number(row[key], unit) });
  /** @type {Table<Api.SiteTotal>} */
  const bySite = table({
    caption: "Each site in this period",
    key: (row) => row.name,
    open: (row) => go(row.name, models.value),
    columns: [
      { title: "Site", value: (row) => row.name },
      figure("From applications", "requests"), share("5xx", "failed"), share("4xx", "rejected"),
      figure("Median", "p50_ms", "ms"), figure("p99", "p99_ms", "ms"), figure("From other sites", "received"),
    ],
  });
  const totals = element("section", { class: "panel long" }, bySite.element);
  const periods = choice("Period", PERIODS, period, (one) => (localStorage.setItem("history", (period = one)), follow()));
  root.append(element("div", { class: "stack" }, element("div", { class: "bar" }, labelled("Site", sites), labelled("Model", models), periods), summary, problem, unheard, grid, totals));

  function follow() {
    stop();
    const [name = "", model = ""] = site.item.split("/");
    offer(sites, name ? [name] : [], "all sites");
    offer(models, model ? [model] : [], "all models");
    [sites.value, models.value] = [name, model];
    grid.hidden = totals.hidden = unheard.hidden = true;
    setText(summary, "Reading …");
    setText(problem, "");
    stop = site.follow(withQuery("/data/history", { period, site: name, model }), (/** @type {Partial<Api.FleetHistory> & Api.HistoryProgress} */ answer, error) => {
      setText(problem, explanation(error));
      if (answer?.curves) show(answer, name, model);
      else setText(summary, answer && `Asking: ${answer.answered} of ${plural(answer.asked, "site")} have responded …`);
    });
  }

  /** @param {Partial<Api.FleetHistory>} answer */
  function show(answer, name, model) {
    offer(sites, answer.sites, "all sites");
    offer(models, answer.models, "all models");
    const notes = notesOf(answer);
    setChildren(unheard, notes.map((text) => element("li", {}, text)));
    unheard.hidden = !notes.length;
    const { curves, first_at, step_s } = answer;
    const begin = curves.sites.findIndex((count) => count !== null);
    grid.hidden = begin < 0;
    totals.hidden = begin < 0 || Boolean(name);
    setText(summary, begin < 0 ? (answer.by_site.length ? "Nothing has been recorded in this period." : "") : inWords(answer, begin, model));
    if (begin < 0) return;
    const from = Math.min(begin, curves.sites.length - STEPS_MIN);
    const hasReceived = name && curves.received_per_s.some(Boolean);
    for (const { plot, title, unit, lines, ofAll, isOnlyOfAll, factor = 1 } of charts) {
      plot.element.hidden = Boolean(isOnlyOfAll && name);
      setText(plot.element.querySelector("figcaption"), [title, unit, !name && ofAll].filter(Boolean).join(", "));
      const points = (key) => curves[key].map((value, index) => [first_at + index * step_s, value === null ? null : value * factor]).slice(from);
      plot.update(lines.filter(([, , kind]) => !kind || hasReceived).map(([key, line]) => ({ name: line, points: points(key) })));
    }
    bySite.update(answer.by_site);
  }

  site.onItem(follow);
  follow();
  return () => stop();
}

/** @param {Partial<Api.FleetHistory>} history */
function inWords({ total, by_site, first_at, step_s, asked, site_count }, begin, model) {
  const at = first_at + begin * step_s;
  const latency = total.p50_ms === null ? "" : `, median ${number(total.p50_ms, "ms")}, p99 ${number(total.p99_ms, "ms")}`;
  return [
    by_site.some((row) => row.requests !== null) && `${plural(total.requests, "request")} from applications, ${number(total.failed + total.rejected)} with errors${latency}.`,
    `One point for ${duration(step_s)}${begin ? `; none before ${day(at)}, ${clock(at)}` : ""}.`,
    asked < site_count && `These are the metrics of a sample of ${asked} of ${plural(site_count, "site")}.`,
    model && "Load, memory, temperature and traffic are those of whole machines.",
  ].filter(Boolean).join(" ");
}

/**
 * The sites that are missing from the curves, by reason, and those with wrong clocks.
 * @param {Partial<Api.FleetHistory>} history
 */
function notesOf({ missing, by_site }) {
  /** @param {(Api.MissingSite | Api.SiteTotal)[]} rows */
  const named = (rows) => rows.slice(0, NAMED_MAX).map((one) => one.name).join(", ") + (rows.length > NAMED_MAX ? ` and ${rows.length - NAMED_MAX} more` : "");
  const notes = [...Map.groupBy(missing, (one) => one.why)].map(([why, rows]) => `No metrics from ${named(rows)} (${why}).`);
  const closed = by_site.filter((row) => row.requests === null);
  if (closed.length) notes.push(`The requests of ${named(closed)} are withheld because of a residency or a minimum privacy level.`);
  const wrong = by_site.filter((one) => one.clock_ahead_s);
  return wrong.length ? [...notes, `The clock differs from this site's at ${named(wrong)}; the curves follow this site's.`] : notes;
}
