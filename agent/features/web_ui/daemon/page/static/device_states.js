// A device's state in words. An alarm is about the machine, and silence or a missing value is about its sensor, so each
// has its own word, symbol and border.

import { badge, clock, day, element } from "./elements.js";
import { listed, quoted } from "./event_sentences.js";

export const TROUBLES = ["alarm", "silent", "sensor_fault"]; // the most urgent first
const BADGES = {
  alarm: ["alarm", "Alarm"],
  silent: ["sensor", "Silent"],
  sensor_fault: ["sensor", "Sensor fault"],
  unknown: ["off", "Not judged"],
  normal: ["good", "Normal"],
};
export const NO_NORMAL_ANSWERS = "No prediction is shown as an alarm until you list the source's normal_answers in the settings.";

export const stateBadge = (state) => badge(...(BADGES[state] ?? BADGES.unknown));
export const stateKind = (state) => (BADGES[state] ?? BADGES.unknown)[0];

/** Unix seconds as the browser's local time, to the minute. */
export const minute = (seconds) => `${day(seconds).slice(0, -5)} ${clock(seconds)}`.replaceAll(" ", "\u00a0");

/**
 * A stream is `failing` as soon as one sensor is dead. That must not look like a failing machine while it judges the others.
 * @param {Api.FleetStream} stream
 */
export const hasSensorFault = ({ state, device_states: counts }) => state === "failing" && counts?.normal > 0 && counts.silent + counts.sensor_fault > 0;

/** @param {Pick<Api.FleetStream, "stream" | "site" | "source">} stream */
export const deviceAddress = ({ stream, site, source }, device) => `#/streams/${encodeURIComponent([stream, site, source, device].join(":"))}`;

/**
 * All states of a device; a failing machine may have a dead sensor too. Sites of 0.4 send only `alive` and `failing`.
 * @param {Api.DeviceState} state
 */
function statesOf({ state, alive, failing }) {
  const troubles = [state === "alarm" && "alarm", !alive ? "silent" : failing && "sensor_fault"].filter(Boolean);
  return troubles.length ? troubles : [state ?? "unknown"];
}

/** @param {Api.DeviceState} state */
function faultSentence({ missing = [], frozen = [] }) {
  const faults = [missing.length && `sends no value for ${listed(missing)}`, frozen.length && `repeats the same value for ${listed(frozen)}`].filter(Boolean);
  if (!faults.length) return "The model cannot use its readings. Check its sensors.";
  return `It ${faults.join(", and ")}. Check ${missing.length + frozen.length > 1 ? "these sensors" : "that sensor"}.`;
}

/** @param {Api.DeviceState} row */
function sentence(state, row, now) {
  const { answer, since, alive, silent_s: silentS } = row;
  const says = answer ? `${quoted(answer)} since ${minute(since)}` : "";
  switch (state) {
    case "alarm":
      return alive ? `The model has said ${says}. Check the machine.` : `The model's last prediction was ${quoted(answer)}. Check the machine.`;
    case "silent":
      return `It has sent nothing${silentS ? ` since ${minute(now - silentS)}` : ""}. Check its power and its connection.`;
    case "sensor_fault":
      return faultSentence(row);
    case "normal":
      return says && `The model has said ${says}.`;
    default:
      return answer ? `The model's last prediction was ${quoted(answer)}.` : "The model has given no class for it.";
  }
}

/**
 * A line for each state of a device. `now` is the site's Unix time of the answer.
 * @param {Api.DeviceState} row
 */
export const stateLines = (row, now) => statesOf(row).map((state) => element("p", { class: "device-state" }, stateBadge(state), " ", sentence(state, row, now)));

/**
 * An item of a `.devices` list. `run` is {stream, site, source}; `place` follows the name.
 * @param {Pick<Api.FleetStream, "stream" | "site" | "source">} run
 * @param {Api.DeviceState} row
 */
export function deviceItem(run, row, now, place = "") {
  const name = row.state ? element("a", { href: deviceAddress(run, row.device) }, row.device) : row.device;
  const heading = element("p", {}, element("strong", {}, name), place && element("span", { class: "hint" }, ` ${place}`));
  return element("li", { class: `is-${stateKind(statesOf(row)[0])}` }, heading, stateLines(row, now));
}
