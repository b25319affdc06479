// Adds up and draws the totals of lines and zones. A time in which nothing could be counted is hatched, and never zero.

import { element, number } from "./elements.js";

const LABELS_MAX = 12; // so many fit below the bars on a phone
const GAPS_NAMED = 4;

export const HOURS = Array.from({ length: 24 }, (_, hour) => String(hour).padStart(2, "0"));
export const METERED = "Over a metered link, metrics are refreshed every 5 minutes";

/**
 * The day or the hour of a row, by the clock of its own site.
 * @param {Api.CountRow} row
 */
export const periodOf = (row, by) => (by === "hour" ? row.start.slice(11, 13) : row.start.slice(0, 10));
const isHour = (period) => period.length === 2;
const dayText = (day, parts) => new Date(day).toLocaleDateString("en-GB", { timeZone: "UTC", day: "numeric", month: "short", ...parts });
export const periodTitle = (period) => (isHour(period) ? `${period}:00` : dayText(period, { weekday: "short" }));

/**
 * @template Row
 * @param {Row[]} rows
 * @param {(row: Row) => any} keyOf
 * @returns {Map<any, Row[]>}
 */
export function grouped(rows, keyOf) {
  const groups = new Map();
  for (const row of rows) (groups.get(keyOf(row)) ?? groups.set(keyOf(row), []).get(keyOf(row))).push(row);
  return groups;
}

export function timeSpan(seconds) {
  if (seconds === null) return "–";
  const minutes = Math.round(seconds / 60);
  if (seconds < 100) return `${Math.round(seconds)} s`;
  return minutes < 60 ? `${minutes} min` : `${Math.floor(minutes / 60)} h${minutes % 60 ? ` ${minutes % 60} min` : ""}`;
}

/**
 * The figures of several rows together; null where none of them knows one.
 * @param {Api.CountRow[]} rows
 */
export function total(rows) {
  /** @param {NumberKey<Api.CountRow>} key */
  const known = (key) => rows.filter((row) => row[key] !== null);
  /** @type {(key: NumberKey<Api.CountRow>, weight?: (row: Api.CountRow) => number) => number} */
  const sum = (key, weight = () => 1) => (known(key).length ? known(key).reduce((all, row) => all + row[key] * weight(row), 0) : null);
  /**
   * @param {NumberKey<Api.CountRow>} key
   * @param {(row: Api.CountRow) => number} weight
   */
  function mean(key, weight) {
    const weights = known(key).reduce((all, row) => all + weight(row), 0);
    return weights ? sum(key, weight) / weights : null;
  }
  const timed = known("spent_s").reduce((all, row) => all + row.in, 0);
  return {
    in: sum("in"),
    out: sum("out"),
    occupancy_mean: mean("occupancy_mean", (row) => row.seen_s),
    // Behind a line, people also spend time in hours in which nobody enters.
    stay_s: rows[0]?.kind === "line" ? (timed ? sum("spent_s") / timed : null) : mean("stay_s", (row) => row.out),
    blind_s: sum("blind_s"),
    blindShare: sum("blind_s") / (sum("blind_s") + sum("seen_s")) || 0,
  };
}

/**
 * When one line or zone was blind, by its site's clock. `rows` are in the order of time.
 * @param {Api.CountRow[]} rows
 */
export function gapsText(rows) {
  const gaps = [];
  for (const row of rows) {
    const offsetMs = Date.parse(`${row.start.slice(0, 19)}Z`) - Date.parse(row.start);
    for (const gap of row.gaps) {
      const [since, until] = gap.map((at) => new Date(1000 * at + offsetMs).toISOString().slice(11, 16));
      if (gaps.at(-1)?.[1] === since) gaps.at(-1)[1] = until;
      else gaps.push([since, until]);
    }
  }
  return gaps.slice(0, GAPS_NAMED).map((gap) => gap.join("–")).join(", ") + (gaps.length > GAPS_NAMED ? " and more" : "");
}

/** Large figures, from [title, value]. */
export const tiles = (figures) => element("dl", { class: "tiles" }, figures.map(([title, value]) => element("div", {}, element("dt", {}, title), element("dd", {}, value))));

function bar(kind, share, text) {
  const made = element("div", { class: kind }, text && element("span", {}, text));
  made.style.height = `${100 * share}%`;
  return made;
}

/**
 * Entries and exits in each of `periods`. The hatching is as high as the share of the time that was blind.
 * @param {Api.CountRow[]} rows
 */
export function countChart(rows, periods, by) {
  const groups = grouped(rows, (row) => periodOf(row, by));
  const sums = periods.map((period) => total(groups.get(period) ?? []));
  const top = Math.max(1, ...sums.flatMap((sum) => [sum.in, sum.out]));
  const every = Math.ceil(periods.length / (by === "hour" ? LABELS_MAX : 7));
  const columns = periods.map((period, index) => {
    const sum = sums[index];
    const words = sum.in === null ? "not counted" : `${number(sum.in)} in, ${number(sum.out)} out${sum.blind_s ? ", with gaps" : ""}`;
    const title = `${periodTitle(period)}: ${words}`;
    return element(
      "div",
      { role: "img", title, "aria-label": title },
      sum.blind_s > 0 && bar("blind", Math.max(0.04, sum.blindShare)),
      sum.in !== null && [bar("in", sum.in / top, periods.length <= 31 && number(sum.in)), bar("out", sum.out / top)],
      index % every === 0 && element("small", {}, isHour(period) ? period : dayText(period)),
    );
  });
  const legend = Object.entries({ in: "In", out: "Out", blind: "Gap: could not count" }).map(([kind, text]) => element("span", {}, element("i", { class: kind }), text));
  return element("figure", { class: "count-chart" }, element("div", {}, columns), element("figcaption", { class: "bar hint" }, legend));
}
