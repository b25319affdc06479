// Where the demand for a model is, where its copies are and why, and which region lacks capacity.

import { badge, element, number, setText, table, unansweredText, withQuery } from "./elements.js";

/** @typedef {Pick<Api.RegionDemand, "region" | "requests_per_s" | "shortage"> & {model: string}} Shortage */

const COPIES = { ready: "good", arriving: "off", leaving: "off", paused: "warning", blocked: "bad" };
const ROWS_MAX = 100; // the copies and the busiest sites come first

/** @type {<Row>(title: string, key: NoInfer<keyof Row>) => Column<Row>} */
const rateColumn = (title, key) => ({ title, numeric: true, value: (row) => row[key], show: (row) => (row[key] ? number(row[key]) : "–") });
const withReason = (shown, why) => element("div", {}, shown, element("span", { class: "why" }, why));
/** @param {Api.ModelDemand} model */
const unplacedText = (model) => (model.unplaced ? `No site takes a replica that is needed: ${model.unplaced}` : "");
/** @param {Api.PlacementReport} report */
const partialText = ({ partial = [] }) => (partial.length ? `Requests whose residency excludes this site are left out at ${partial.slice(0, ROWS_MAX).join(", ")}.` : "");
/** @param {Api.PlacementReport} answer */
const unknownText = (answer) => `${unansweredText(answer)} ${partialText(answer)}`.trim();

/**
 * A panel for one model, which is hidden unless that follows demand: `{element, stop()}`.
 * @param {Site} site
 */
export function placementPanel(site, name) {
  /** @type {Table<Api.RegionDemand>} */
  const regions = table({
    caption: "Demand and replicas of each region",
    key: (row) => row.region,
    columns: [
      { title: "Region", value: (row) => row.region },
      rateColumn("Requests/s", "requests_per_s"),
      { title: "Replicas", numeric: true, value: (row) => row.copies },
      { title: "Capacity", value: (row) => row.shortage, show: (row) => (row.shortage ? withReason(badge("warning", "lacking"), row.shortage) : "–") },
    ],
  });
  /** @type {Table<Api.LocatedDemand>} */
  const sites = table({
    caption: "Demand and replica of each site",
    key: (row) => row.site,
    columns: [
      { title: "Site", value: (row) => row.site },
      rateColumn("Requests/s", "requests_per_s"),
      rateColumn("From others", "received_per_s"),
      { title: "Replica", value: (row) => `${row.copy} ${row.why}`, show: (row) => withReason(row.copy ? badge(COPIES[row.copy] ?? "warning", row.copy) : "none", row.why) },
    ],
  });
  const summary = element("p", { class: "hint" });
  const problem = element("p", { class: "problem" });
  const unknown = element("p", { class: "hint" });
  const tables = element("div", { class: "stack" }, regions.element, sites.element);
  const panel = element("section", { class: "panel long placement", hidden: true }, element("h3", {}, "Demand"), summary, problem, tables, unknown);

  const stop = site.follow(withQuery("/1/placement", { model: name }), (answer) => {
    if (!answer) return;
    const [model] = answer.models;
    panel.hidden = !model;
    if (!model) return;
    const listed = model.sites.length > ROWS_MAX ? ` ${ROWS_MAX} of ${model.sites.length} sites are listed.` : "";
    const kept = model.why_kept ? ` A replica is kept, because ${model.why_kept}.` : "";
    setText(summary, `It autoscales with ${model.replicas_min} to ${model.replicas_max} replicas, and has ${model.holders.length}.${kept}${listed}`);
    setText(problem, unplacedText(model));
    tables.hidden = !model.regions.length;
    regions.update(model.regions);
    sites.update(model.sites.slice(0, ROWS_MAX));
    setText(unknown, unknownText(answer));
  });
  return { element: panel, stop };
}

/** @param {Api.ModelDemand} model */
function listShortages(model) {
  const regions = model.regions.filter((region) => region.shortage);
  const everywhere = model.unplaced ? [{ region: "all regions", requests_per_s: model.requests_per_s, shortage: unplacedText(model) }] : [];
  return [...everywhere, ...regions].map((region) => ({ model: model.model, ...region }));
}

/**
 * A panel for all models, which is hidden while no region lacks capacity: `{element, stop()}`.
 * @param {Site} site
 */
export function shortagePanel(site) {
  /** @type {Table<Shortage>} */
  const rows = table({
    caption: "Regions that lack capacity for a model",
    key: (row) => `${row.model} ${row.region}`,
    columns: [
      { title: "Region", value: (row) => row.region },
      { title: "Model", value: (row) => row.model, show: (row) => element("button", { type: "button", class: "link", onclick: () => site.show(row.model) }, row.model) },
      rateColumn("Requests/s", "requests_per_s"),
      { title: "Why", value: (row) => row.shortage, show: (row) => element("span", { class: "why" }, row.shortage) },
    ],
  });
  const unknown = element("p", { class: "hint" });
  const panel = element("section", { class: "panel long shortages", hidden: true }, element("h2", {}, "Regions that lack capacity"), rows.element, unknown);
  const stop = site.follow("/1/placement", (answer) => {
    if (!answer) return;
    const shortages = answer.models.flatMap(listShortages).sort((a, b) => b.requests_per_s - a.requests_per_s);
    panel.hidden = !shortages.length;
    rows.update(shortages.slice(0, ROWS_MAX));
    setText(unknown, unknownText(answer));
  });
  return { element: panel, stop };
}
