// What the fleet is doing, below the map: its models, its streams with today's totals, and its jobs. Trouble comes first.

import { grouped, total } from "./count_charts.js";
import { hasSensorFault } from "./device_states.js";
import { badge, byName, element, explanation, inPlace, number, plural, setChildren, setText } from "./elements.js";
import { ENDED, KINDS as JOB_KINDS, measured } from "./training.js";

const LISTED_MAX = 4; // in each card, so that the map keeps its room
const URGENCY = ["bad", "warning", "good", "off"];

/** `update(items)` takes {name, kind, text, href}. */
function card(title, view, none) {
  const [list, note] = [element("ul"), element("span", { class: "hint" })];
  const heading = element("div", { class: "bar" }, element("h2", {}, element("a", { href: `#/${view}` }, title)), note);
  let shown = [];
  const line = (item) => element("li", {}, element("a", { href: item.href }, badge(item.kind, item.name)), element("span", { title: item.text }, item.text));
  return {
    element: element("section", { class: "panel", "data-activity": view }, heading, list),
    fail: (error) => setText(note, explanation(error)),
    update(items, remark = "") {
      const byUrgency = items.sort((a, b) => URGENCY.indexOf(a.kind) - URGENCY.indexOf(b.kind) || byName(a.name, b.name));
      const named = new Map(byUrgency.map((item) => [item.name, item]));
      shown = inPlace(shown, [...named.keys()], list).filter((name) => named.has(name)).slice(0, LISTED_MAX);
      setChildren(list, items.length ? shown.map((name) => line(named.get(name))) : [element("li", { class: "hint" }, none)]);
      setText(note, [items.length > LISTED_MAX && `${LISTED_MAX} of ${number(items.length)}`, remark].filter(Boolean).join("; "));
    },
  };
}

/** @param {Api.ModelOverview} overview */
function modelItems({ models, sites, unit }) {
  return [...grouped(models.filter((model) => !model.is_retired), (model) => model.name)].map(([name, versions]) => {
    const count = (letter) => sites.filter((_, index) => versions.some((version) => version.sites[index] === letter)).length;
    const [ready, refused, loading, failing] = [..."rxlf"].map(count);
    const text = [ready ? `ready at ${plural(ready, unit ?? "site")}` : "ready nowhere", loading && `loading at ${loading}`, refused && `refused at ${refused}`, failing && `failing at ${failing}`];
    const kind = refused || failing ? (ready ? "warning" : "bad") : ready ? "good" : "off";
    return { name, kind, text: text.filter(Boolean).join(", "), href: `#/models/${encodeURIComponent(name)}` };
  });
}

/**
 * Whoever crosses a line also enters zones, so zones count only for a stream without lines.
 * @param {Api.CountRow[]} rows
 */
function today(rows) {
  const lines = rows.filter((row) => row.kind === "line");
  const sum = total(lines.length ? lines : rows);
  return sum.in === null ? "not counted today" : `today ${number(sum.in)} in, ${number(sum.out)} out${sum.blind_s ? ", with gaps" : ""}`;
}

/** @param {Api.FleetStream} run */
function streamState(run) {
  if (hasSensorFault(run)) return "with a sensor fault";
  return run.state === "running" && run.delivery?.problem ? "not delivering" : run.state;
}

/**
 * @param {Api.FleetStream[]} streams
 * @param {Api.CountPage[]} totals
 */
function streamItems(streams, totals) {
  const counted = grouped(totals.flatMap((site) => site.rows), (row) => row.stream);
  return [...grouped(streams, (row) => row.stream)].map(([name, runs]) => {
    const states = grouped(runs, streamState);
    const isTroubled = runs.some((run) => run.problem || run.delivery?.problem);
    const kind = states.get("failing")?.length === runs.length ? "bad" : isTroubled ? "warning" : states.has("running") ? "good" : "off";
    const figures = counted.has(name) ? today(counted.get(name)) : runs.some((run) => run.events !== null) && plural(runs.reduce((sum, run) => sum + run.events, 0), "event");
    const text = [figures, [...states].map(([state, same]) => `${same.length} ${state}`).sort().join(", ")];
    return { name, kind, text: text.filter(Boolean).join("; "), href: counted.has(name) && !isTroubled ? "#/counts" : "#/streams" };
  });
}

/** @param {Api.JobRow} job */
function jobItem(job) {
  const isOver = ENDED.includes(job.state);
  const text = [job.state, !isOver && `round ${job.round} of ${job.rounds}`, Object.keys(job.metrics ?? {}).length && measured(job.metrics, job)];
  return { name: job.id, kind: isOver ? "off" : (JOB_KINDS[job.state] ?? "off"), text: text.filter(Boolean).join(", "), href: `#/training/${encodeURIComponent(job.id)}` };
}

/**
 * Returns the cards, which follow the fleet until the view ends. `onFailing` gets the failing streams by site.
 * @param {Site} site
 */
export function fleetActivity(site, onFailing) {
  const [models, streams, jobs] = [card("Models", "models", "None is published."), card("Streams", "streams", "None runs."), card("Jobs", "training", "None was submitted.")];
  site.follow("/data/models", (answer, error) => (answer ? models.update(modelItems(answer)) : models.fail(error)));
  site.follow("/1/jobs", (answer, error) => (answer ? jobs.update(answer.jobs.map(jobItem)) : jobs.fail(error)));

  /** @type {[Api.FleetListing, Api.FleetListing]} */
  let [fleet, counts] = [null, null];
  function showStreams() {
    const absent = new Set([...fleet.missing, ...(counts?.missing ?? [])]).size + fleet.site_count - fleet.asked;
    streams.update(streamItems(fleet.streams, counts?.totals ?? []), absent && `without ${plural(absent, "site")}`);
  }
  site.follow("/1/streams/fleet", (answer, error) => {
    if (!answer?.streams) return streams.fail(error);
    fleet = answer;
    onFailing(grouped(fleet.streams.filter((run) => streamState(run) === "failing"), (run) => run.site));
    if (!counts && fleet.streams.length) {
      counts = {};
      site.follow("/1/streams/totals?by=day&since=today", (found) => ((counts = found ?? {}), showStreams()));
    }
    return showStreams();
  });
  return element("div", { class: "activity" }, models.element, streams.element, jobs.element);
}
