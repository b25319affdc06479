// Streams: each one at each site, and for one of them today's counts, its picture or devices, its events and its curves.

import { HOURS, METERED, countChart, gapsText, grouped, tiles, timeSpan, total } from "./count_charts.js";
import { showDevice } from "./device.js";
import { hasSensorFault } from "./device_states.js";
import { badge, choice, element, explanation, mountItems, nextStep, number, plural, setChildren, setFacts, setText, someNames, table, unansweredText, withQuery } from "./elements.js";
import { lineChart, sparkline } from "./plots.js";
import { livePanels } from "./stream_live.js";

export const FLEET = "/1/streams/fleet"; // the site names its events by this path
export const KINDS = { running: "good", failing: "bad", paused: "warning" };
const CURVES = [
  { title: "Rate", y: "inputs per second", value: (point) => point[1] },
  { title: "Lag", y: "ms", value: (point) => 1000 * point[2] || null },
  { title: "Events", y: "per 30 s", value: (point) => point[3] },
];

/** @param {Site} site */
export const mount = (root, site) => mountItems(root, site, showAll, showOne);

/** @param {Api.FleetStream} row */
export const key = (row) => [row.stream, row.site, row.source].join(":");
/** @param {Api.FleetStream} row */
const problemOf = (row) => [row.problem, row.delivery?.problem && `sink ${row.sink}: ${row.delivery.problem}`].filter(Boolean).join(". ");
/** @param {Api.FleetStream} row */
const isWithheld = (row) => row.state === "withheld";
const WITHHELD = "A source with a residency shows its state and metrics only at sites within it.";
/** @param {Api.FleetStream} row */
const recent = (row) => row.history.reduce((sum, point) => sum + point[3], 0);

/** @param {Api.FleetStream} row */
function state(row) {
  if (hasSensorFault(row)) return badge("sensor", "sensor fault");
  return row.state === "running" && problemOf(row) ? badge("warning", "not delivering") : badge(KINDS[row.state] ?? "off", row.state);
}

/** @param {Api.FleetListing} listing */
function summary({ streams, unanswered, metered, asked, site_count: count }) {
  /** @param {keyof Api.FleetStream} part */
  const distinct = (part) => new Set(streams.map((row) => row[part])).size;
  return [
    `${plural(distinct("stream"), "stream")} at ${plural(distinct("site"), "site")}.`,
    asked < count && `Only ${asked} of ${count} sites are shown; atoll stream list --fleet asks all.`,
    streams.some(isWithheld) && WITHHELD,
    metered.length && `${METERED}: ${someNames(metered)}.`,
    unansweredText({ unanswered }),
  ].filter(Boolean).join(" ");
}

/** @param {Site} site */
function showAll(place, site) {
  const hint = element("p", { class: "hint", role: "status" }, "Asking the sites …");
  const problem = element("p", { class: "problem", role: "alert" });
  /** @type {Table<Api.FleetStream>} */
  const list = table({
    caption: "Streams at each site",
    key,
    open: (row) => site.show(key(row)),
    empty: nextStep({ title: "No stream runs", text: "A stream runs a model on a camera or on sensors. Give a site a [sources.NAME] in its settings, and apply a file with a [stream.NAME] that reads it.", command: "atoll apply FILE", guide: "streams/index" }),
    columns: [
      { title: "Stream", value: key, show: (row) => row.stream },
      { title: "Site", value: (row) => row.site },
      { title: "Source", value: (row) => row.source },
      { title: "State", value: (row) => row.state, show: state },
      { title: "Rate", numeric: true, value: (row) => row.fps, show: (row) => number(row.fps, "/s") },
      { title: "Lag", numeric: true, value: (row) => row.lag_s, show: (row) => number(row.fps ? 1000 * row.lag_s : null, "ms") },
      { title: "Events", numeric: true, value: (row) => row.events, show: (row) => number(row.events) },
      { title: "Last 10 min", value: recent, show: (row) => (isWithheld(row) ? "–" : sparkline(row.history.map((point) => point[3]), plural(recent(row), "event"))) },
      { title: "Problem", value: problemOf },
    ],
  });
  place.append(hint, problem, element("section", { class: "panel" }, list.element));
  return site.follow(FLEET, (answer, error) => {
    setText(problem, explanation(error));
    if (!answer?.streams) return;
    setText(hint, summary(answer));
    list.update(answer.streams);
  });
}

/**
 * Hidden unless the stream counts: {element, stop()}.
 * @param {Site} site
 */
function todayPanel(site, stream, at, source) {
  /** @type {[Map<string, Api.CountRow[]>, string]} */
  let [series, shown] = [new Map(), ""]; // until somebody chooses one, the busiest line is shown
  const [shapes, body, note] = [element("div"), element("div", { class: "stack" }), element("p", { class: "hint" })];
  const heading = element("div", { class: "bar" }, element("h2", {}, "Today"), shapes, element("a", { href: `#/counts/${at}` }, "Other days"));
  const panel = element("section", { class: "panel stack today", hidden: true }, heading, body, note);

  function draw(name) {
    const rows = series.get(name);
    const sum = total(rows);
    const figures = tiles([["In", number(sum.in)], ["Out", number(sum.out)], ["Inside now", number(rows.at(-1).occupancy)], ["Mean stay", timeSpan(sum.stay_s)]]);
    const gaps = element("p", { class: "count-warnings" }, sum.blind_s > 0 && `Not counted for ${timeSpan(sum.blind_s)}: ${gapsText(rows)}`);
    setChildren(body, [figures, countChart(rows, HOURS, "hour"), gaps]);
  }

  const stop = site.follow(withQuery("/1/streams/totals", { site: at, stream, by: "hour" }), (answer) => {
    if (!answer?.totals) return;
    const [found] = answer.totals;
    series = grouped((found?.rows ?? []).filter((row) => row.source === source), (row) => `${row.kind} ${row.name}`);
    if ((panel.hidden = !series.size)) return;
    const names = [...series.keys()];
    const entries = (name) => (name.startsWith("line") ? (total(series.get(name)).in ?? 0) : -1);
    const first = series.has(shown) ? shown : names.reduce((best, name) => (entries(name) > entries(best) ? name : best));
    draw(first);
    setChildren(shapes, [choice("Line or zone", names.map((name) => [name, name]), first, (name) => draw((shown = name)))]);
    setText(note, `Counts and events have the local time of ${at} (${found.time_zone}).${answer.metered.length ? ` ${METERED}.` : ""}`);
  });
  return { element: panel, stop };
}

/** @param {Site} site */
function showOne(place, site, item) {
  const [stream, at, source, ...device] = item.split(":"); // a device's name may have colons
  if (device.length) return showDevice(place, site, { stream, at, source, device: device.join(":") });
  const problem = element("p", { class: "problem", role: "alert" });
  const facts = element("dl", { class: "facts" });
  const plots = CURVES.map(({ title, y }) => lineChart({ title: `${title}, ${y}`, x: "Time", y, low: 0, height: 150, isTime: true }));
  for (const plot of plots) plot.element.classList.add("panel");
  const panels = [todayPanel, livePanels].map((make) => make(site, stream, at, source));
  const condition = element("span");
  place.append(
    element("p", {}, element("a", { href: "#/streams" }, "All streams")),
    element("div", { class: "bar" }, element("h2", { class: "item" }, `${stream} on ${source} at ${at}`), condition, problem),
    ...panels.map((panel) => panel.element),
    element("section", { class: "panel" }, element("h2", {}, "Operation"), facts),
    element("div", { class: "curves" }, plots.map((plot) => plot.element)),
  );
  const stop = site.follow(withQuery(FLEET, { site: at }), (answer, error) => {
    if (!answer?.streams) return setText(problem, explanation(error));
    const row = answer.streams.find((one) => key(one) === item);
    setText(problem, row ? problemOf(row) : `${at} ${answer.missing.length ? "does not respond" : "does not run this stream"}.`);
    setChildren(condition, row ? [state(row)] : []);
    if (!row) return setFacts(facts, []);
    for (const plot of plots) plot.element.hidden = isWithheld(row);
    if (isWithheld(row)) return setFacts(facts, [["Model", row.model], ["Metrics", WITHHELD]]);
    setFacts(facts, [
      ["Model", row.version ? `${row.model.split(":")[0]}:${row.version}` : row.model],
      ["Analysed", `${number(row.analysed)}, and ${number(row.skipped)} skipped`],
      ["Events", number(row.events)],
      ["Sink", row.delivery ? `${row.sink}: ${number(row.delivery.delivered)} delivered, ${number(row.delivery.waiting)} waiting` : row.sink || "none"],
      ["Dropped", row.dropped === null ? "withheld" : `${plural(row.dropped, "event")} at this site`],
    ]);
    CURVES.forEach(({ value }, index) => plots[index].update([{ name: source, points: row.history.map((point) => [point[0], value(point)]) }]));
  });
  return () => (stop(), panels.forEach((panel) => panel.stop()));
}
