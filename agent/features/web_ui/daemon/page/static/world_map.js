// The world's outline, and where sites are on it.

import { number, svg } from "./elements.js";
import { ticks } from "./plots.js";

const ZERO = 80; // as in packaging/world_outline.py
const REGION_DEGREES = 1.2; // between the regions of a country whose sites have no place of their own
const [COUNTRY, TOWN, STREET] = [60, 20_000, 80_000]; // pixels for a degree
const KM_A_DEGREE = 111.32;

/** Sites with places of their own fill the map, even within one town; one place alone, or a guessed one, is shown in its country. */
export const MAP_SCALE = {
  fitMax: (marks) => (marks.every((one) => one.isExact) && marks.some((one) => one.x !== marks[0].x || one.y !== marks[0].y) ? TOWN : COUNTRY),
  scaleMax: STREET,
};

/** A scale bar, where the map is so close that the outline no longer tells its size. */
export function drawScale({ lines, camera }) {
  if (camera.scale <= 2 * COUNTRY) return lines.firstChild && lines.replaceChildren();
  const kmAPixel = KM_A_DEGREE / Math.cosh(((camera.y / camera.scale) * Math.PI) / 180) / camera.scale; // at the upper edge
  const [, km] = ticks(0, 240 * kmAPixel);
  return lines.replaceChildren(svg("path", { class: "scale", d: `M16 24v5h${km / kmAPixel}v-5` }), svg("text", { class: "scale", x: 20, y: 22 }, number(km, "km")));
}

/** Degrees to the plane: Mercator, y to the south. */
export function project([latitude, longitude]) {
  const clipped = Math.max(-85, Math.min(85, latitude));
  return [longitude, (-180 / Math.PI) * Math.log(Math.tan(Math.PI / 4 + (clipped * Math.PI) / 360))];
}

let reading = null;

/** The outline as {background, countries}; it is part of the page and comes from no other server. */
export async function readWorld() {
  reading ??= fetch("static/world.json").then((response) => response.json());
  const world = await reading.catch((error) => ((reading = null), Promise.reject(error)));
  const draw = (lines, end) => lines.map((line) => path(line) + end).join("");
  const background = svg(
    "g",
    { transform: `scale(${world.unit})` },
    svg("path", { class: "land", d: draw(world.land, "z") }),
    svg("path", { class: "border", d: draw(world.borders, "") }),
  );
  return { background, countries: world.countries, credit: world.credit };
}

function path([x, y, steps]) {
  let text = `M${x} ${y}l`;
  for (let index = 0; index < steps.length; index += 2) {
    text += `${steps.charCodeAt(index) - ZERO} ${steps.charCodeAt(index + 1) - ZERO} `;
  }
  return text;
}

/**
 * The place of each site as [x, y, isExact]: its own or its region's by the setting `page.places`; otherwise its country, with the regions
 * around the middle. Sites whose country is unknown have none.
 * @param {Partial<Api.SiteRow>[]} sites
 */
export function placeSites(sites, places, countries) {
  const regions = new Map(); // country -> regions without a place
  /** @param {Partial<Api.SiteRow>} site */
  const countryOf = (site) => site.jurisdiction.toUpperCase().split("-")[0];
  for (const site of sites) {
    if (places[site.name] || places[site.region]) continue;
    const country = countryOf(site);
    if (!regions.has(country)) regions.set(country, []);
    if (!regions.get(country).includes(site.region)) regions.get(country).push(site.region);
  }
  for (const list of regions.values()) list.sort();
  const found = new Map();
  for (const site of sites) {
    const known = places[site.name] ?? places[site.region];
    const country = countryOf(site);
    if (known) found.set(site.site, [...project(known), true]);
    else if (countries[country]) {
      const all = regions.get(country);
      const [x, y] = project(countries[country]);
      const angle = (2 * Math.PI * all.indexOf(site.region)) / all.length;
      const away = all.length === 1 ? 0 : REGION_DEGREES * Math.sqrt(all.length / 3);
      found.set(site.site, [x + away * Math.cos(angle), y + away * Math.sin(angle)]);
    }
  }
  return found;
}
