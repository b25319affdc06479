// The overview's figures of requests, each with a small chart, and the sites that they cover.

import { duration, element, number, percent, plural, setChildren, setText, someNames, unansweredWhy } from "./elements.js";
import { areaChart } from "./plots.js";

const STEPS_MIN = 6; // a minute, for the charts of a site that has only just started
const highest = (values) => Math.max(...values.filter((one) => one !== null));

/**
 * Charts begin where the measurements do.
 * @param {Api.RecentTraffic} traffic
 */
export const stepsShown = ({ per_s_by_step: rates }) => Math.max(STEPS_MIN, rates.length - rates.findIndex((one) => one !== null));

/** `format(value)` adds the unit. `update(value, detail, lines, spanS)`: a value that is null was not measured. */
function tile(name, title, format, legend = []) {
  const [figure, detail, peak] = [element("strong", { class: "figure" }, "–"), element("p", { class: "hint detail" }), element("span")];
  const since = element("span");
  const place = element("div", { class: "chart" });
  const key = element("ul", { class: "legend" }, legend.map((text, index) => element("li", { class: `s${index}` }, text)));
  const axis = element("div", { class: "hint ends", "aria-hidden": "true" }, since, peak, element("span", {}, "now"));
  return {
    element: element("section", { class: "panel tile", "data-figure": name }, element("div", { class: "bar" }, element("h2", {}, title), legend.length > 0 && key), figure, detail, place, axis),
    update(value, text, lines, spanS = 0) {
      setText(since, spanS ? `${number(Math.round(spanS / 6) / 10, "min")} ago` : "");
      const top = highest(lines.flat());
      setText(figure, format(value));
      setText(detail, text);
      setText(peak, top > 0 ? `peak ${format(top)}` : "");
      setChildren(place, top >= 0 ? [areaChart(lines, `${title} over time, at most ${format(top)}`)] : []);
    },
  };
}

/**
 * Says which sites the figures cover, and why others are missing.
 * @param {Api.FleetTraffic} traffic
 */
function coverage({ site_count, asked, counted, missing, fresh_s }, here) {
  const reasons = [...Map.groupBy(missing, (one) => one.why)].map(([why, rows]) => `Not counted: ${someNames(rows.map((one) => one.name))} (${unansweredWhy({ sites: rows.map((one) => one.name), why })}).`);
  if (site_count === 1) return counted ? `Requests in the last five minutes at ${here}, the only site.` : reasons.join(" ");
  const sites = counted === site_count ? `all ${plural(site_count, "site")}` : `${number(counted)} of ${plural(site_count, "site")}`;
  const sample = asked < site_count ? ` Only a sample of ${number(asked)} is asked, so the cluster's totals are higher.` : "";
  return [`Requests in the last five minutes at ${sites}, read every ${duration(fresh_s)}.${sample}`, ...reasons].join(" ");
}

/** Returns {element, update(traffic), wait(text)}; `wait` says why there are no figures. */
export function trafficTiles(here) {
  const rate = tile("requests", "Requests a second", (value) => number(value));
  const latency = tile("latency", "Latency", (value) => number(value, "ms"), ["median", "p99"]);
  const errors = tile("errors", "Errors", (value) => percent(value === null ? null : value / 100));
  const note = element("span");
  const scope = element("p", { class: "hint coverage" }, note, " ", element("a", { href: "#/history" }, "Longer periods"));
  function wait(text) {
    for (const one of [rate, latency, errors]) one.update(null, "Not measured", [[]]);
    setText(note, text);
  }
  return {
    element: element("div", { class: "stack traffic" }, element("div", { class: "tile-row" }, rate.element, latency.element, errors.element), scope),
    wait,
    /** @param {Api.FleetTraffic} traffic */
    update(traffic) {
      const { requests, failed, rejected, p50_ms, p99_ms } = traffic.total;
      if (requests === null) return wait(coverage(traffic, here()));
      const none = requests ? "No request has succeeded" : "No requests";
      const isNew = traffic.per_s_by_step.slice(0, -STEPS_MIN).every((one) => one === null);
      const shown = stepsShown(traffic);
      const show = (one, value, detail, ...lines) => one.update(value, detail, lines.map((line) => line.slice(-shown)), shown * traffic.step_s);
      show(rate, traffic.per_s, isNew ? `${plural(requests, "request")} since the start` : `last minute; ${plural(requests, "request")} in 5 min`, traffic.per_s_by_step);
      show(latency, p50_ms, p50_ms === null ? none : `median; p99 ${number(p99_ms, "ms")}`, traffic.p50_ms_by_step, traffic.p99_ms_by_step);
      const kinds = `${number(failed)} failed (5xx)${rejected ? `; not errors: ${number(rejected)} rejected (4xx)` : ""}`;
      show(errors, requests ? (100 * failed) / requests : null, requests ? kinds : none, traffic.errors_percent_by_step);
      errors.element.classList.toggle("has-failures", failed > 0);
      return setText(note, coverage(traffic, here()));
    },
  };
}
