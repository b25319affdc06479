// Sites by latency: the distance from the middle is the round trip from the site that serves the page, and sites that are
// near each other lie in the same direction.

import { svg } from "./elements.js";

const RING = 60; // plane's units for a factor of e in latency
const RINGS_MS = [0.5, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000];
const RING_GAP = 34; // pixels; closer ones would hide the sites
const RING_MAX = 20_000;

const radius = (ms) => RING * Math.log1p(ms);

/**
 * The longest round trip, milliseconds.
 * @param {Api.SiteRow[]} sites
 */
export const farthestOf = (sites) => Math.max(0.5, ...sites.map((one) => one.rtt_ms ?? 0));

/**
 * Places all sites. `angles` keeps the direction of each: coordinates drift all the time, and a picture that turns is hard
 * to read.
 * @param {Api.SiteRow[]} sites
 */
export function placeByLatency(sites, angles) {
  if (sites.some((one) => !angles.has(one.site))) findAngles(sites, angles);
  const farthest = farthestOf(sites);
  return new Map(
    sites.map((site) => {
      if (site.is_here) return [site.site, [0, 0]];
      const away = site.rtt_ms === null ? radius(farthest) + RING / 2 : radius(site.rtt_ms);
      const angle = angles.get(site.site);
      return [site.site, [away * Math.cos(angle), away * Math.sin(angle)]];
    }),
  );
}

/**
 * Directions by network coordinate, spread evenly: what counts is who is beside whom. Sites without one join their region.
 * @param {Api.SiteRow[]} sites
 */
function findAngles(sites, angles) {
  const directions = flatten(sites.filter((one) => one.coordinate));
  const [x, y] = directions.get(sites.find((one) => one.is_here)?.site) ?? [0, 0];
  const regions = new Map();
  for (const site of sites) {
    const at = directions.get(site.site);
    if (at) regions.set(site.region, Math.atan2(at[1] - y, at[0] - x));
  }
  /** @param {Api.SiteRow} site */
  const direction = (site) => {
    const at = directions.get(site.site);
    return at ? Math.atan2(at[1] - y, at[0] - x) : (regions.get(site.region) ?? 4);
  };
  const sorted = sites.map((site) => [direction(site), site.site]).sort(([a, one], [b, other]) => a - b || (one < other ? -1 : 1));
  sorted.forEach(([, key], index) => angles.set(key, (2 * Math.PI * index) / sorted.length));
}

/** Circles of equal latency around the middle, in pixels; `farthest` is the longest round trip. */
export function drawRings({ scale, x, y }, farthest) {
  let last = 0;
  return RINGS_MS.flatMap((ms) => {
    const r = radius(ms) * scale;
    if (r - last < RING_GAP || r > RING_MAX || last > radius(farthest) * scale) return [];
    last = r;
    return [
      svg("circle", { class: "ring", cx: x, cy: y, r }),
      svg("text", { class: "ring", x, y: y - r + 4, "text-anchor": "middle" }, `${ms} ms`),
    ];
  });
}

/**
 * Estimated round trip between two sites, milliseconds (Vivaldi: place and height, see agent/logic/membership/coordinates.py).
 * @param {Api.SiteRow} a
 * @param {Api.SiteRow} b
 */
export function estimate(a, b) {
  if (!a.coordinate || !b.coordinate) return null;
  const last = a.coordinate.length - 1;
  let sum = 0;
  for (let index = 0; index < last; index += 1) sum += (a.coordinate[index] - b.coordinate[index]) ** 2;
  return Math.sqrt(sum) + a.coordinate[last] + b.coordinate[last];
}

/**
 * The `count` sites with the shortest round trips to `site`.
 * @param {Api.SiteRow} site
 * @param {Api.SiteRow[]} sites
 * @returns {[number, Api.SiteRow][]}
 */
export function neighbours(site, sites, count) {
  return sites
    .filter((one) => one !== site)
    .map(/** @returns {[number, Api.SiteRow]} */ (one) => [estimate(site, one), one])
    .filter(([ms]) => ms !== null)
    .sort(([a], [b]) => a - b)
    .slice(0, count);
}

/**
 * The two directions in which the network coordinates differ most (principal components, by power iteration).
 * @param {Api.SiteRow[]} sites
 */
function flatten(sites) {
  if (!sites.length) return new Map();
  const size = sites[0].coordinate.length - 1;
  const range = [...Array(size).keys()];
  const middle = range.map((index) => sites.reduce((sum, one) => sum + one.coordinate[index], 0) / sites.length);
  let rows = sites.map((one) => range.map((index) => one.coordinate[index] - middle[index]));
  const found = sites.map(() => []);
  for (let axis = 0; axis < 2; axis += 1) {
    /** @type {number[]} */
    let vector = range.map((index) => (index === axis ? 1 : 0.1));
    for (let round = 0; round < 30; round += 1) {
      const next = range.map(() => 0);
      for (const row of rows) {
        const along = row.reduce((sum, value, index) => sum + value * vector[index], 0);
        row.forEach((value, index) => (next[index] += value * along));
      }
      const length = Math.hypot(...next);
      if (length < 1e-12) break;
      vector = next.map((value) => value / length);
    }
    rows = rows.map((row, number) => {
      const along = row.reduce((sum, value, index) => sum + value * vector[index], 0);
      found[number].push(along);
      return row.map((value, index) => value - along * vector[index]);
    });
  }
  return new Map(sites.map((one, number) => [one.site, found[number]]));
}
