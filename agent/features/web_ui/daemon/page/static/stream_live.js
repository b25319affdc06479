// What a stream sees now: its latest events, and for admins its picture or its devices, and the snapshots of the events.

import { element, explanation, number, plural, searchField, setChildren, setText, svg, withQuery } from "./elements.js";
import { timeSpan } from "./count_charts.js";
import { NO_NORMAL_ANSWERS, deviceItem } from "./device_states.js";
import { eventItem, eventWords } from "./event_sentences.js";
import { boxFigure, button, jpegImage, shapeEditor } from "./stream_shapes.js";

const LOOK_MS = 4_000;
const LOOKS_MAX = 30; // then it pauses: a forgotten tab would fill the link and the audit log
const STALE_S = 30;

/**
 * Returns {element, stop()}.
 * @param {Site} site
 */
export function livePanels(site, stream, at, source) {
  /** @type {<Action extends string>(action: Action, body: object) => Promise<Answer<"POST", `1/sources/${string}/${Action}`>>} */
  const ask = (action, body) => site.post(`1/sources/${encodeURIComponent(`${source}@${at}`)}/${action}`, body);
  let [timer, looksLeft, isEnded, stopFigures, oldest] = [0, LOOKS_MAX, false, null, null];
  let isBrowsing = false; // earlier events are shown, and stay
  let find = ""; // a part of the devices' names
  let offsetS = 0; // of the site's local time
  const instant = (seconds) => new Date(1000 * (seconds + offsetS)).toISOString().slice(0, 19).replace("T", " ");
  const time = (seconds) => instant(seconds).replace(instant(Date.now() / 1000).slice(0, 11), "");

  const list = element("ul", { class: "stream-events" });
  const [state, kept] = [element("span", { class: "hint" }), element("p", { class: "hint" })];
  const refusal = element("p", { class: "empty" }, "Asking for the image …");
  const editor = shapeEditor(site, source, (shapes) => ask("shapes", shapes));
  const renew = () => ((looksLeft = LOOKS_MAX), (isBrowsing = false), look());
  const again = button("Refresh", renew, { id: "picture-refresh" });
  const earlier = button("Earlier", () => site.attempt(showEarlier), { id: "events-earlier", hidden: true });
  const label = element("a", { href: at === site.name ? "#/label" : `#/label/@${at}` }, "Label frames");
  const [heading, devices] = [element("h2", {}, "Camera"), element("ul", { class: "devices", hidden: true })];
  const deviceNote = element("p", { class: "hint", hidden: true });
  const search = searchField("Find a device", "Find a device", (text) => ((find = text), renew()));
  search.hidden = true;
  const camera = element("section", { class: "panel stack shapes for-admins" }, element("div", { class: "bar" }, heading, state, search, again, label), refusal, devices, deviceNote, editor.element);
  const newest = button("Newest", renew, { hidden: true });
  const events = element("section", { class: "panel stack" }, element("div", { class: "bar" }, element("h2", {}, "Latest events"), earlier, newest), list, kept);

  /** @param {Api.ShownEvent[]} found */
  function showEvents(found, nothing = "No events yet.") {
    /** @param {Api.ShownEvent} event */
    const open = (event) => button("Snapshot", () => site.attempt(() => showSnapshot(event)), { class: "link", value: event.id });
    const items = found.map((event) => eventItem(site, event, time(event.at), event.has_snapshot && open(event)));
    setChildren(list, items.length ? items : [element("li", { class: "empty" }, nothing)]);
    oldest = found.at(-1)?.id;
    [earlier.hidden, newest.hidden] = [!oldest || Boolean(stopFigures), !isBrowsing];
  }

  /**
   * Sites of 0.4 send neither `matching` nor `normal`.
   * @param {Api.Devices} devices
   */
  function showDevices({ devices: rows, matching, normal, now }) {
    setChildren(devices, (rows ?? []).map((row) => deviceItem({ stream, site: at, source }, row, now)));
    const notes = [rows?.length === 0 && "No device matches.", matching > rows?.length && `These are the most urgent of ${number(matching)} devices.`, normal?.length === 0 && NO_NORMAL_ANSWERS];
    setText(deviceNote, notes.filter(Boolean).join(" "));
    deviceNote.hidden = !deviceNote.textContent;
    if (matching > rows?.length) search.hidden = false;
  }

  async function showEarlier() {
    isBrowsing = true;
    showEvents((await ask("events", { stream, event: oldest })).events, "No earlier events.");
  }

  /** @param {Api.ShownEvent} event */
  async function showSnapshot(event) {
    const { jpeg } = await ask("snapshot", { stream, event: event.id });
    if (!jpeg) throw new Error("This snapshot has expired or was deleted");
    const picture = element("span", { class: "source-picture" }, jpegImage(jpeg, "The snapshot"), svg("svg", { "aria-hidden": "true" }, event.box && boxFigure(event)));
    site.explain(instant(event.at), eventWords(event), picture).classList.add("snapshot");
  }

  /** Without the right to pictures, events show only their time and kind. */
  const followFigures = () =>
    (stopFigures ??= site.follow(withQuery("/1/streams/latest", { site: at, stream, source }), (answer) => {
      if (!answer?.latest) return;
      const found = answer.latest[0]?.events;
      offsetS = answer.latest[0]?.utc_offset_s ?? 0;
      showEvents(found ?? [], found ? undefined : found === null ? "Withheld by the source's residency." : `${at} does not respond, or is too old.`);
    }));

  async function look() {
    clearTimeout(timer);
    if (document.hidden) return void (timer = setTimeout(look, LOOK_MS));
    /** @type {[number, OrError<Api.SourceView>]} */
    const [saves, found] = [editor.saves(), await ask("frame", { stream, find }).catch((error) => ({ error }))];
    if (isEnded) return;
    [refusal.hidden, editor.element.hidden] = [Boolean(found.jpeg || found.devices), !found.jpeg];
    [label.hidden, devices.hidden] = [Boolean(found.devices), !found.devices];
    setText(heading, found.devices ? "Devices" : "Camera");
    showDevices(found);
    setText(refusal, explanation(found.error) || "No image: this source is a sensor, or sends no frames now.");
    if (found.error) return void (setText(state, ""), followFigures());
    stopFigures?.();
    [stopFigures, offsetS] = [null, found.utc_offset_s];
    const isPaused = found.is_metered || (looksLeft -= 1) <= 0;
    if (found.jpeg && saves === editor.saves()) editor.show(found);
    if (!isBrowsing && (isPaused || !list.matches(":hover, :has(:focus-visible)"))) showEvents(found.events);
    const age = found.now - found.at;
    const pause = found.is_metered ? "metered link: renewed only on request" : "paused";
    setText(state, [found.jpeg && (age > STALE_S ? `${timeSpan(age)} old` : time(found.at)), isPaused && pause].filter(Boolean).join(" · "));
    const snapshots = found.snapshot_hours ? `${at} keeps snapshots for ${plural(found.snapshot_hours, "hour")}.` : `${at} keeps no snapshots.`;
    setText(kept, `${isPaused ? `As of ${time(found.now)}. ` : ""}${found.jpeg ? snapshots : ""}`);
    clearTimeout(timer); // two looks may have overlapped
    if (!isPaused) timer = setTimeout(look, LOOK_MS);
  }

  if (site.isAdmin()) look();
  else followFigures();
  return { element: element("div", { class: "stream-live" }, camera, events), stop: () => ((isEnded = true), clearTimeout(timer), stopFigures?.()) };
}
