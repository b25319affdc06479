// One device of a sensor stream: its state, its curves, its alarms, and the failures that a log has reported.

import { timeSpan } from "./count_charts.js";
import { NO_NORMAL_ANSWERS, minute, stateKind, stateLines } from "./device_states.js";
import { choice, clock, day, duration, element, explanation, setChildren, setText } from "./elements.js";
import { eventItem, quoted } from "./event_sentences.js";
import { lineChart } from "./plots.js";

const LOOK_MS = 20_000; // each look searches the site's samples
const LOOKS_MAX = 30; // then it pauses: a forgotten tab would fill the link and the audit log
const SPANS = [[1, "Hour"], [24, "Day"], [7 * 24, "Week"], [31 * 24, "Month"]];
const MARKS = [["alarm", "Alarm"], ["failure", "Reported failure"], ["gap", "No values"]];

// A period ends with the first reading that is no part of it.
/** @param {Api.Period} period */
const covers = (period, at) => at === period.since || (at > period.since && at < (period.until ?? Infinity));
/**
 * @param {Api.Period} first
 * @param {Api.Period} second
 */
const overlap = (first, second) => covers(first, second.since) || covers(second, first.since);
const lasting = (seconds) => (seconds < 2 * 86_400 ? timeSpan(seconds) : duration(seconds));

/** @param {Api.Period} period */
function periodText({ since, until }, now) {
  if (until === null) return `Since ${minute(since)} (${lasting(Math.max(0, now - since))})`;
  if (until === since) return minute(since);
  return `${minute(since)} to ${day(since) === day(until) ? clock(until) : minute(until)} (${lasting(until - since)})`;
}

/** `update(periods, now, sentence(period), nothing)` lists the newest first. */
function periodPanel(title, name) {
  const list = element("ul", { class: "periods" });
  return {
    element: element("section", { class: "panel stack", "data-periods": name }, element("h3", {}, title), list),
    /**
     * @param {Api.Period[]} periods
     * @param {(period: Api.Period) => string} sentence
     */
    update(periods, now, sentence, nothing) {
      const items = periods.toReversed().map((period) => element("li", {}, element("strong", {}, periodText(period, now)), element("span", { class: "why" }, sentence(period))));
      setChildren(list, items.length ? items : [element("li", { class: "empty" }, nothing)]);
    },
  };
}

/** @param {Partial<Api.DeviceView>} view */
function whyNoFailures({ dataset, takes_logs: takesLogs, dataset_problem: problem, normal }) {
  if (problem) return `They cannot be shown: ${problem}.`;
  if (!takesLogs) return "This site keeps no readings for a maintenance log. A dataset with collect, feedback_days and silence does.";
  if (!normal.length) return `They cannot be told from normal times, because dataset ${dataset} has no silence.`;
  return "None was reported for this time.";
}

/**
 * The points of a curve, with a break at each gap.
 * @param {Api.Curve} curve
 */
const withBreaks = ({ points, gaps }) => {
  const ends = new Set(gaps.map(([since]) => since));
  return points.flatMap((point) => (ends.has(point[0]) ? [point, [point[0] + 0.001, null]] : [point]));
};

/**
 * Fills `place`, and returns what ends the page.
 * @param {Site} site
 */
export function showDevice(place, site, { stream, at, source, device }) {
  let [hours, timer, looksLeft, latest] = [7 * 24, 0, LOOKS_MAX, null];
  const charts = new Map(); // by field
  const problem = element("p", { class: "problem", role: "alert" });
  const state = element("div", { class: "device-now" });
  const asOf = element("span", { class: "hint" });
  const [curves, note] = [element("div", { class: "curves device-curves" }), element("p", { class: "hint" })];
  const [alarms, failures] = [periodPanel("Alarms", "alarms"), periodPanel("Reported failures", "failures")];
  const events = element("ul", { class: "stream-events" });
  const renew = () => ((looksLeft = LOOKS_MAX), look());
  const spans = choice("Time shown", SPANS, hours, (chosen) => ((hours = chosen), renew()));
  const marks = element("ul", { class: "marks-legend", "aria-label": "Marks in the curves" }, MARKS.map(([kind, title]) => element("li", { class: kind }, title)));
  const content = element(
    "div",
    { class: "stack", hidden: true },
    state,
    element("div", { class: "bar" }, spans, marks),
    curves,
    note,
    element("div", { class: "stream-live" }, alarms.element, failures.element),
    element("section", { class: "panel stack" }, element("h3", {}, "Latest events"), events),
  );
  const again = element("button", { type: "button", id: "device-refresh", class: "for-admins", onclick: renew }, "Refresh");
  place.append(
    element("p", {}, element("a", { href: `#/streams/${[stream, at, source].join(":")}` }, `All devices of ${source} at ${at}`)),
    element("div", { class: "bar" }, element("h2", { class: "item" }, `${device} at ${at}`), again, asOf),
    problem,
    content,
  );

  /** @param {Partial<Api.DeviceView>} found */
  function drawCurves(found) {
    /** @param {Api.Period[]} periods */
    const bandsOf = (kind, periods) => periods.map(({ since, until }) => ({ kind, since, until: until ?? found.now }));
    const marked = [...bandsOf("alarm", found.alarms), ...bandsOf("failure", found.failures)];
    const range = [Math.min(found.now - 1, ...found.curves.flatMap((curve) => curve.points[0]?.[0] ?? [])), found.now];
    for (const name of charts.keys()) if (!found.curves.some((curve) => curve.name === name)) charts.delete(name);
    for (const curve of found.curves) {
      if (!charts.has(curve.name)) charts.set(curve.name, lineChart({ title: curve.name, x: "Time", y: "value", height: 150, isTime: true, isExact: true, empty: "No values in this time" }));
      const gaps = curve.gaps.map(([since, until]) => ({ kind: "gap", since, until }));
      charts.get(curve.name).element.classList.add("panel");
      charts.get(curve.name).update([{ name: curve.name, points: withBreaks(curve) }], { range, bands: [...gaps, ...marked] });
    }
    setChildren(curves, found.curves.map((curve) => charts.get(curve.name).element));
  }

  /** @param {Partial<Api.DeviceView>} found */
  function draw(found) {
    const { now } = found;
    state.className = `device-now is-${stateKind(found.state?.state)}`;
    setChildren(state, found.state ? stateLines(found.state, now) : [element("p", {}, `The stream ${stream} watches no device of this name now.`)]);
    drawCurves(found);
    const notes = [
      !found.curves.length && "There are no values to show for this time.",
      found.dataset_problem ? `The readings in dataset ${found.dataset} are left out: ${found.dataset_problem}.` : !found.takes_logs && "No dataset keeps all readings, so the curves have little more than the latest ones.",
      found.is_cut && "Older readings are left out, because there are too many.",
      "Times are those of your browser.",
    ];
    setText(note, notes.filter(Boolean).join(" "));
    /** @param {Api.Period} alarm */
    const isReported = (alarm) => found.failures.some((failure) => overlap(alarm, failure));
    /** @param {Api.Period} failure */
    const isFound = (failure) => found.alarms.some((alarm) => overlap(alarm, failure));
    alarms.update(found.alarms, now, (alarm) => `The model said ${quoted(alarm.name)}.${isReported(alarm) ? " A failure was reported." : ""}`, found.normal.length ? "None is known for this time." : NO_NORMAL_ANSWERS);
    failures.update(found.failures, now, (failure) => `Reported as ${quoted(failure.name)}. ${isFound(failure) ? "The model raised an alarm." : "No alarm is known for that time."}`, whyNoFailures(found));
    const items = found.events.map((event) => eventItem(site, event, minute(event.at)));
    setChildren(events, items.length ? items : [element("li", { class: "empty" }, "None among the stream's latest events.")]);
  }

  async function look() {
    clearTimeout(timer);
    if (document.hidden) return void (timer = setTimeout(look, LOOK_MS));
    const mine = (latest = {});
    /** @type {OrError<Api.DeviceView>} */
    const found = await site.post(`1/sources/${encodeURIComponent(`${source}@${at}`)}/device`, { stream, device, hours }).catch((error) => ({ error }));
    if (latest !== mine) return;
    const isPaused = found.is_metered || found.error?.status === 403 || (looksLeft -= 1) <= 0;
    setText(problem, explanation(found.error));
    setText(asOf, found.error ? "" : `As of ${clock(found.now)}${isPaused ? " · paused" : ""}`);
    content.hidden = Boolean(found.error);
    if (!found.error) draw(found);
    if (!isPaused) timer = setTimeout(look, LOOK_MS);
  }

  if (site.isAdmin()) look();
  else setText(problem, "A device's readings and the model's predictions are for admins.");
  return () => ((latest = null), clearTimeout(timer));
}
