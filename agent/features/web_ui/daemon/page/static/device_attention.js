// The top of the overview: which devices need attention. Everybody gets their numbers, and admins their names.

import { TROUBLES, deviceItem, stateBadge, stateKind } from "./device_states.js";
import { byName, element, explanation, number, plural, setChildren, setText, unansweredText } from "./elements.js";
import { FLEET, key } from "./streams.js";

const LISTED_MAX = 9; // so that the sites stay in view; a stream's page has the others
const LINKED_MAX = 4; // sources beside the heading; more are listed under Streams
const QUICK_LOOKS = 30; // each look is an entry in an audit log, so a page that stays open then slows down
const [QUICK_MS, SLOW_MS] = [2_000, 60_000];
const COUNTED = { alarm: ["has an alarm", "have an alarm"], silent: ["is silent", "are silent"], sensor_fault: ["has a sensor fault", "have a sensor fault"] };

/**
 * Sites of 0.4 count only the silent devices.
 * @param {Api.FleetStream} run
 */
const countsOf = (run) => run.device_states ?? { silent: run.silent_devices, unknown: run.devices - run.silent_devices };
/** @param {Api.FleetStream[]} runs */
const sum = (runs, states) => runs.reduce((all, run) => states.reduce((more, state) => more + (countsOf(run)[state] || 0), all), 0);
/** @param {Api.FleetStream} run */
const urgency = (run) => TROUBLES.findIndex((state) => countsOf(run)[state]);

/** @param {Api.FleetStream[]} runs */
function headline(runs) {
  const [troubled, unknown, normal] = [TROUBLES, ["unknown"], ["normal"]].map((states) => sum(runs, states));
  const all = plural(troubled + unknown + normal, "device");
  if (troubled) return `${number(troubled)} of ${all} ${troubled === 1 ? "needs" : "need"} attention`;
  if (unknown) return `${number(unknown)} of ${all} ${unknown === 1 ? "is" : "are"} not judged`;
  return normal === 1 ? "The device is normal" : `All ${all} are normal`;
}

/**
 * Stands for the devices of a run whose names the page does not have.
 * @param {Api.FleetStream} run
 */
function countItem(run, why) {
  const states = TROUBLES.filter((state) => countsOf(run)[state]);
  const line = (state, count) => element("p", { class: "device-state" }, stateBadge(state), ` ${plural(count, "device")} ${COUNTED[state][count === 1 ? 0 : 1]}.`);
  const heading = element("p", {}, element("strong", {}, element("a", { href: `#/streams/${key(run)}` }, run.source)), element("span", { class: "hint" }, ` at ${run.site}`));
  return element("li", { class: `is-${stateKind(states[0])}` }, heading, states.map((state) => line(state, countsOf(run)[state])), why && element("p", { class: "hint" }, why));
}

/**
 * Returns {element, stop()}. The panel is hidden in a fleet without devices.
 * @param {Site} site
 */
export function deviceAttention(site) {
  /** @type {Api.FleetListing} */
  let fleet = null;
  let [looks, timer, isAsking, isEnded] = [0, 0, false, false];
  /** @type {Map<string, OrError<Api.Devices> & {counts: string | false}>} */
  const named = new Map(); // by run: {counts, for which the site was asked; its devices and now, or an error}
  const heading = element("h2", { id: "device-attention" });
  const [list, note] = [element("ul", { class: "devices" }), element("p", { class: "hint" })];
  const links = element("div", { class: "bar" });
  const bar = element("div", { class: "bar" }, element("div", { role: "status" }, heading), links);
  const panel = element("section", { class: "panel stack attention", "aria-labelledby": heading.id, hidden: true }, bar, list, note);

  const sensorRuns = () => fleet.streams.filter((run) => run.device_states || run.devices);
  const troubledRuns = () => sensorRuns().filter((run) => urgency(run) >= 0).sort((a, b) => urgency(a) - urgency(b) || byName(key(a), key(b)));

  /** @param {Api.FleetStream} run */
  function placeOf(run) {
    const isReadTwice = sensorRuns().some((other) => other !== run && other.site === run.site && other.source === run.source);
    return `at ${run.site}${isReadTwice ? `, stream ${run.stream}` : ""}`;
  }

  /** @param {Api.FleetStream} run */
  function entriesOf(run) {
    const found = named.get(key(run));
    const devices = found?.devices?.filter((row) => TROUBLES.includes(row.state));
    if (!devices?.length) return [{ rank: urgency(run), count: sum([run], TROUBLES), item: countItem(run, found?.error && `No names: ${explanation(found.error)}.`) }];
    return devices.map((row) => ({ rank: TROUBLES.indexOf(row.state), count: 1, item: deviceItem(run, row, found.now, placeOf(run)) }));
  }

  function draw() {
    const runs = sensorRuns();
    if ((panel.hidden = !runs.length)) return;
    const troubled = troubledRuns();
    const entries = troubled.slice(0, LISTED_MAX).flatMap(entriesOf).sort((a, b) => a.rank - b.rank).slice(0, LISTED_MAX);
    const unlisted = sum(troubled, TROUBLES) - entries.reduce((all, entry) => all + entry.count, 0);
    const withheld = fleet.streams.filter((run) => run.state === "withheld").length;
    const unknown = sum(runs, ["unknown"]);
    setText(heading, headline(runs));
    const link = (href, title) => element("a", { href }, title);
    setChildren(links, runs.length > LINKED_MAX ? [link("#/streams", "All streams")] : runs.map((run) => link(`#/streams/${key(run)}`, `${run.source} ${placeOf(run)}`)));
    setChildren(list, entries.map((entry) => entry.item));
    list.hidden = !entries.length;
    const notes = [
      entries.length === LISTED_MAX && unlisted > 0 && `${number(unlisted)} more are on the pages of their streams.`,
      troubled.length && unknown && `${plural(unknown, "other device")} ${unknown === 1 ? "is" : "are"} not judged.`,
      !troubled.length && unknown && "The model has made no prediction for them yet, or their source lists no normal_answers.",
      troubled.length && !site.isAdmin() && "Admins see their names.",
      withheld && `${plural(withheld, "stream")} with a residency cannot be seen from here.`,
      fleet.asked < fleet.site_count && `Only ${fleet.asked} of ${fleet.site_count} sites were asked.`,
      unansweredText(fleet),
    ];
    setText(note, notes.filter(Boolean).join(" "));
    note.hidden = !note.textContent;
  }

  /** Asks for the names in those runs whose devices have changed. A refusal stands, and any other failure is tried again. */
  async function askNames() {
    if (isAsking || timer || isEnded || !site.isAdmin()) return;
    const runs = troubledRuns().slice(0, LISTED_MAX).filter((run) => run.device_states);
    for (const known of named.keys()) if (!runs.some((run) => key(run) === known)) named.delete(known);
    const due = runs.filter((run) => named.get(key(run))?.counts !== JSON.stringify(run.device_states));
    if (!due.length) return;
    isAsking = true;
    /** @param {Api.FleetStream} run */
    const ask = async (run) => {
      /** @type {OrError<Api.Devices>} */
      const found = await site.post(`1/sources/${encodeURIComponent(`${run.source}@${run.site}`)}/devices`, { stream: run.stream }).catch((error) => ({ error }));
      const stands = found.error ? found.error.status === 403 : found.devices.length > 0;
      named.set(key(run), { ...found, counts: stands && JSON.stringify(run.device_states) });
    };
    await Promise.all(due.map(ask));
    isAsking = false;
    if (isEnded) return;
    draw();
    timer = setTimeout(() => ((timer = 0), document.hidden || askNames()), (looks += 1) < QUICK_LOOKS ? QUICK_MS : SLOW_MS);
  }

  site.follow(FLEET, (answer) => {
    if (!answer?.streams) return;
    fleet = answer;
    draw();
    askNames();
  });
  return { element: panel, stop: () => ((isEnded = true), clearTimeout(timer)) };
}
