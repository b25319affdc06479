// The overview's table of models: those in trouble first, and then the busiest.

import { grouped } from "./count_charts.js";
import { badge, byName, element, nextStep, number, percent, plural, setText, table } from "./elements.js";
import { stepsShown } from "./overview_traffic.js";
import { sparkline } from "./plots.js";

const LISTED_MAX = 8;
const NO_REQUESTS = { per_s: 0, per_s_by_step: [], total: { requests: 0, failed: 0, rejected: 0, p50_ms: null, p99_ms: null } };

/** @typedef {{name: string, kind: string, text: string}} ModelState */
/** @typedef {ModelState & {traffic?: Api.RecentTraffic}} ModelRow */

/**
 * Each model with all its versions together.
 * @param {Api.ModelOverview} overview
 * @returns {ModelState[]}
 */
export function modelStates({ models, sites, unit }) {
  return [...grouped(models.filter((model) => !model.is_retired), (model) => model.name)].map(([name, versions]) => {
    const count = (letter) => sites.filter((_, index) => versions.some((version) => version.sites[index] === letter)).length;
    const [ready, refused, loading, failing, offline] = [..."rxlfa"].map(count);
    const current = versions.find((version) => version.is_default);
    const behind = current ? ready - [...current.sites].filter((letter) => letter === "r").length : 0;
    const others = behind ? ` (${behind} with another version)` : "";
    const idle = !offline && versions.some((version) => version.is_on_request) ? "loads on request" : "ready nowhere";
    const text = [ready ? `ready at ${plural(ready, unit ?? "site")}${others}` : idle, loading && `loading at ${loading}`, refused && `refused at ${refused}`, failing && `failing at ${failing}`, offline && `offline at ${offline}`];
    const kind = ready ? (refused || failing ? "warning" : "good") : refused || failing || (offline && !loading) ? "bad" : "off";
    return { name, kind, text: text.filter(Boolean).join(", ") };
  });
}

/** Returns {element, update(states, traffic)}; `traffic` is null while it is not known. */
export function modelsPanel() {
  const note = element("span", { class: "hint" });
  /** @type {(title: string, key: "failed" | "rejected") => Column<ModelRow>} */
  const shareColumn = (title, key) => {
    const value = (/** @type {ModelRow} */ { traffic }) => (traffic?.total.requests ? traffic.total[key] / traffic.total.requests : null);
    return { title, value, show: (row) => percent(value(row)), numeric: true };
  };
  /** @param {ModelRow} row */
  const rate = ({ name, traffic }) =>
    element("span", { class: "with-line" }, Boolean(traffic?.total.requests) && sparkline(traffic.per_s_by_step.slice(-stepsShown(traffic)), `Requests for ${name} in the last five minutes`), number(traffic?.per_s));
  /** @type {Table<ModelRow>} */
  const rows = table({
    caption: "Models",
    key: (row) => row.name,
    open: (row) => (location.hash = `#/models/${encodeURIComponent(row.name)}`),
    empty: nextStep({ title: "No model yet", text: "Upload a file or name a model on Hugging Face, and call it at any site.", command: "atoll model push FILE --name NAME --version 1", link: ["Deploy a model", "#/models/-deploy"], guide: "publish/index" }),
    columns: [
      { title: "Model", value: (row) => row.name },
      { title: "State", value: (row) => row.text, show: (row) => badge(row.kind, row.text) },
      { title: "Requests/s", value: (row) => row.traffic?.per_s, show: rate, numeric: true },
      { title: "Median", value: (row) => row.traffic?.total.p50_ms, show: (row) => number(row.traffic?.total.p50_ms, "ms"), numeric: true },
      shareColumn("Errors", "failed"),
      shareColumn("Rejected", "rejected"),
    ],
  });
  const counted = element("p", { class: "hint counted" }, "Requests/s: the last minute. The rest: the last five minutes. Errors are 5xx, rejected requests 4xx. Those over a quota reach no model.");
  const heading = element("div", { class: "bar" }, element("h2", {}, element("a", { href: "#/models" }, "Models")), note);
  return {
    element: element("section", { class: "panel", "data-activity": "models" }, heading, rows.element, counted),
    /**
     * @param {ModelState[]} states
     * @param {Api.FleetTraffic} traffic
     */
    update(states, traffic) {
      const isMeasured = Boolean(traffic?.counted);
      const busy = new Map(Object.entries(traffic?.models ?? {})); // a model may be called "constructor"
      const all = states.map((state) => ({ ...state, traffic: busy.get(state.name) ?? (isMeasured && !traffic.has_more_models ? NO_REQUESTS : undefined) }));
      const rank = (row) => ["warning", "bad"].indexOf(row.kind);
      all.sort((a, b) => rank(b) - rank(a) || (b.traffic?.total.requests ?? 0) - (a.traffic?.total.requests ?? 0) || byName(a.name, b.name));
      rows.update(all.slice(0, LISTED_MAX));
      counted.hidden = !all.length;
      const some = all.length > LISTED_MAX && `${LISTED_MAX} of ${number(all.length)}: those in trouble, and the busiest`;
      setText(note, [some, traffic?.has_more_models && "each site reports only its busiest models, so rates may be higher"].filter(Boolean).join("; "));
    },
  };
}
