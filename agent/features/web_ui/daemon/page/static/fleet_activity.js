// The overview's cards of streams, with today's totals, and of jobs. Trouble comes first.

import { grouped, total } from "./count_charts.js";
import { hasSensorFault } from "./device_states.js";
import { badge, byName, element, explanation, inPlace, number, plural, setChildren, setText } from "./elements.js";
import { ENDED, KINDS as JOB_KINDS, measured } from "./training.js";
import { roundsDone } from "./training_pace.js";

const LISTED_MAX = 5; // in each card; its view has the others
const URGENCY = ["bad", "warning", "good", "off"];

/** `update(items)` takes {name, kind, text, href}. */
function card(title, view) {
  const [list, note] = [element("ul"), element("span", { class: "hint" })];
  const heading = element("div", { class: "bar" }, element("h2", {}, element("a", { href: `#/${view}` }, title)), note);
  let shown = [];
  const line = (item) => element("li", {}, element("a", { href: item.href }, badge(item.kind, item.name)), element("span", { title: item.text }, item.text));
  const panel = element("section", { class: "panel activity", "data-activity": view, hidden: true }, heading, list);
  return {
    element: panel,
    fail: (error) => ((panel.hidden = false), setText(note, explanation(error))),
    update(items, remark = "") {
      const byUrgency = items.sort((a, b) => URGENCY.indexOf(a.kind) - URGENCY.indexOf(b.kind) || byName(a.name, b.name));
      const named = new Map(byUrgency.map((item) => [item.name, item]));
      shown = inPlace(shown, [...named.keys()], list).filter((name) => named.has(name)).slice(0, LISTED_MAX);
      setChildren(list, shown.map((name) => line(named.get(name))));
      panel.hidden = !items.length;
      setText(note, [items.length > LISTED_MAX && `${LISTED_MAX} of ${number(items.length)}`, remark].filter(Boolean).join("; "));
    },
  };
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
  const text = [job.state, !isOver && `round ${roundsDone(job)}`, Object.keys(job.metrics ?? {}).length && measured(job.metrics, job)];
  return { name: job.id, kind: isOver ? "off" : (JOB_KINDS[job.state] ?? "off"), text: text.filter(Boolean).join(", "), href: `#/training/${encodeURIComponent(job.id)}` };
}

/** @param {Api.FleetStream[]} streams */
export const failingBySite = (streams) => grouped(streams.filter((run) => streamState(run) === "failing"), (run) => run.site);

/**
 * Returns a card that is hidden while there is no job. `onJobs` gets them.
 * @param {Site} site
 * @param {(jobs: Api.JobRow[]) => void} onJobs
 */
export function jobsCard(site, onJobs) {
  const jobs = card("Jobs", "training");
  site.follow("/1/jobs", (answer, error) => {
    if (!answer) return jobs.fail(error);
    onJobs(answer.jobs);
    return jobs.update(answer.jobs.map(jobItem));
  });
  return jobs.element;
}

/**
 * The same for streams. `onFailing` gets the failing ones by site.
 * @param {Site} site
 */
export function streamsCard(site, onFailing) {
  const streams = card("Streams", "streams");
  /** @type {[Api.FleetListing, Api.FleetListing]} */
  let [fleet, counts] = [null, null];
  function showStreams() {
    const absent = new Set([...fleet.missing, ...(counts?.missing ?? [])]).size + fleet.site_count - fleet.asked;
    streams.update(streamItems(fleet.streams, counts?.totals ?? []), absent && `without ${plural(absent, "site")}`);
  }
  site.follow("/1/streams/fleet", (answer, error) => {
    if (!answer?.streams) return streams.fail(error);
    fleet = answer;
    onFailing(failingBySite(fleet.streams));
    if (!counts && fleet.streams.length) {
      counts = {};
      site.follow("/1/streams/totals?by=day&since=today", (found) => ((counts = found ?? {}), showStreams()));
    }
    return showStreams();
  });
  return streams.element;
}
