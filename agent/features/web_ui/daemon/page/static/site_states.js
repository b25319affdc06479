// What the overview and the view of all sites share: the states of sites, those in trouble, and their marks on a map.

import { badge, element, plural, someNames, table } from "./elements.js";
import { stateName } from "./site_details.js";
import { placeSites, readWorld } from "./world_map.js";

export const STATES = [
  ["good", "Healthy"],
  ["warning", "Attention"],
  ["bad", "Unreachable"],
  ["off", "Drained or stopped"],
  ["unknown", "Unknown"],
];
export const TROUBLE = ["bad", "warning", "off", "unknown", "good"]; // what a table begins with
export const REGION = "region-"; // begins the key of a region's mark

/** @param {Record<string, number>} states */
const inWords = (states) => STATES.filter(([kind]) => states[kind]).map(([kind, title]) => `${states[kind].toLocaleString("en")} ${title.toLowerCase()}`).join(", ");

/**
 * A region in the shape of a site's row. Among hundreds of sites some are always in trouble.
 * @param {Api.RegionSums} one
 * @returns {Partial<Api.SiteRow>}
 */
export function asRow(one) {
  const [away, troubled] = [one.states.bad ?? 0, (one.states.bad ?? 0) + (one.states.warning ?? 0)];
  const kind = 2 * away >= one.sites ? "bad" : 10 * troubled >= one.sites ? "warning" : "good";
  return { site: REGION + one.region, name: `${one.region} (${one.sites})`, region: one.region, jurisdiction: one.jurisdictions[0], kind, state: inWords(one.states), causes: [] };
}

/** @param {Partial<Api.SitePage>} page */
export const isByRegion = (page) => page.matching > page.page_size && page.regions.length > 1 && !page.page;

/**
 * Whether a map would have any mark.
 * @param {Partial<Api.SitePage>} page
 */
export async function hasLocations(page) {
  const { countries } = await readWorld().catch(() => ({ countries: null }));
  return Boolean(countries) && placeSites(isByRegion(page) ? page.regions.map(asRow) : page.sites, page.places, countries).size > 0;
}

/**
 * For `plane`; `places` has one for each row.
 * @param {Partial<Api.SiteRow>[]} rows
 */
export const marks = (rows, places) =>
  rows.map((row) => {
    const [x, y, isExact] = places.get(row.site);
    return { key: row.site, x, y, isExact, kind: row.kind, name: row.name, group: row.kind === "bad" ? null : row.region, about: [stateName(row), ...row.causes].join(". "), isHere: row.is_here };
  });

/** @param {Api.SiteRow} row */
const reason = (row) => row.causes[0] ?? stateName(row);

/**
 * The sites that need attention, each with `lines` that say why. Failing streams have a line of their own: the site's report
 * may be older, or begin with another cause.
 * @param {Api.SiteRow[]} rows
 * @param {Map<string, Api.FleetStream[]>} failing runs of streams, by site
 */
export const inTrouble = (rows, failing) =>
  rows.filter((row) => row.kind === "bad" || row.kind === "warning" || failing.has(row.name)).map((row) => {
    const streams = [...new Set((failing.get(row.name) ?? []).map((run) => run.stream))];
    const lines = [
      (row.causes.length || !streams.length) && reason(row) + (row.causes.length > 1 ? " (and more)" : ""),
      streams.length && `${plural(streams.length, "failing stream")}: ${someNames(streams)}`,
    ];
    return { ...row, kind: row.kind === "bad" ? "bad" : "warning", lines: lines.filter(Boolean) };
  });

/** A table of them; its `update` takes the arguments of `inTrouble`, and `isAsked`. */
export function troubleTable(open, empty) {
  /** @type {Table<Api.SiteRow & {lines: string[]}>} */
  const made = table({
    caption: "Sites that need attention",
    key: (row) => row.site,
    open: (row) => open(row.name),
    empty,
    columns: [{ title: "Needs attention", value: (row) => `${TROUBLE.indexOf(row.kind)} ${reason(row)} ${row.name}`, show: (row) => element("span", {}, badge(row.kind, row.name), row.lines.map((line) => element("span", { class: "why" }, line))) }],
  });
  return { element: made.element, update: (rows, failing, isAsked) => made.update(inTrouble(rows, failing), isAsked) };
}
