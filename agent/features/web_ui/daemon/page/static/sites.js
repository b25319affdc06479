// All sites: on a map if they have locations, by latency, and as a table;
// beside them those in trouble, or the one that is chosen.
// Of a large fleet the site sends sums by region and one page of sites, and does the searching.

import { badge, choice, element, explanation, number, percent, plural, searchField, setAttribute, setText, svg, table, withQuery } from "./elements.js";
import { failingBySite } from "./fleet_activity.js";
import { drawRings, farthestOf, neighbours, placeByLatency } from "./latency.js";
import { plane } from "./plane.js";
import { connectionOf, heardOf, siteDetails, stateName } from "./site_details.js";
import { REGION, STATES, TROUBLE, asRow, hasLocations, isByRegion, marks, troubleTable } from "./site_states.js";
import { MAP_SCALE, drawScale, placeSites, readWorld } from "./world_map.js";

const FILTERS = STATES.filter(([kind]) => kind !== "unknown");
const PICTURES = [
  ["map", "Map"],
  ["latency", "Latency"],
  ["table", "Table"],
  ["network", "Network"],
  ["firmware", "Firmware"],
  ["regions", "Regions"],
];
const LATENCY_SCALE = { fitMax: () => 3, scaleMax: 40, drifts: true };
const NEIGHBOURS = 3;
const NONE = "No site matches.";

/** @param {Site} site */
export function mount(root, site) {
  /** @type {Partial<Api.SitePage>} */
  let answer = { sites: [], fleet_problems: [], places: {}, regions: [], counts: {}, total: 0, matching: 0, page: 0, page_size: 1 };
  let [region, page] = ["", 0];
  let [followed, stop] = [null, () => {}];
  let picture = PICTURES.find(([name]) => name === localStorage.getItem("sites"))?.[0] ?? "map";
  let wish = null; // the latest for a picture: a map takes a moment
  let shown = null; // {element, update(rows, isAsked), select(key), close()}
  let details = null;
  let opener = null;
  let only = null; // a kind
  /** @type {Map<string, Api.FleetStream[]>} */
  let failing = new Map(); // runs of streams, by site

  const counts = new Map();
  const filters = element(
    "div",
    { class: "filters", role: "group", "aria-label": "Show only sites that are" },
    FILTERS.map(([kind, title]) => {
      const count = element("strong", {}, "–");
      const button = element("button", { type: "button", "aria-pressed": "false", onclick: () => showOnly(kind) }, badge(kind, title), count);
      counts.set(kind, { button, count });
      return button;
    }),
  );
  const search = searchField("Find sites", "Name, region, version", () => narrow());
  search.addEventListener("input", () => isLarge() || update(true));
  const scope = element("span", { class: "hint", role: "status" });
  const turn = (title, step) => element("button", { type: "button", onclick: () => narrow(answer.page + step) }, title);
  const [previous, next] = [turn("Previous", -1), turn("Next", 1)];
  const everywhere = element("button", { type: "button", onclick: () => showRegion("") }, "All regions");
  const pages = element("div", { class: "bar", hidden: true }, previous, next, everywhere, scope);
  const place = element("div", { class: "site-picture" });
  const note = element("p", { class: "hint credit" });
  const inTrouble = troubleTable((name) => site.show(name), "All sites are healthy.");
  const trouble = element("aside", { class: "panel in-trouble", "aria-label": "Sites that need attention" }, inTrouble.element);
  const aside = element("aside", { class: "panel site-details", "aria-label": "Site", hidden: true });
  const parts = element("div", { class: "with-details" }, element("div", { class: "site-stage" }, place, note), trouble, aside);
  const pictures = choice("View", PICTURES, picture, (name) => (localStorage.setItem("sites", (picture = name)), showPicture(name)));
  const fleetText = element("span");
  const fleet = element("div", { class: "bar fleet-problems", role: "status", hidden: true }, badge("warning", "Cluster"), fleetText, element("a", { href: "#/models" }, "See the models"));
  const noMap = element("p", { class: "hint credit", hidden: true }, "A map appears when sites have a country as their jurisdiction, or a place in the setting ", element("code", {}, "page.places"), ".");
  root.append(fleet, element("div", { class: "bar" }, filters, search, pictures), pages, parts, noMap);
  if (site.offers("streams")) {
    site.follow("/1/streams/fleet", (found) => {
      failing = failingBySite(found?.streams ?? []);
      if (answer.total) showTrouble(false);
    });
  }

  const showTrouble = (isAsked) => inTrouble.update(answer.sites, failing, isAsked);

  /** The first answer tells whether there is anything to put on a map. */
  async function choosePicture() {
    const mine = (wish = {});
    const isLocated = await hasLocations(answer);
    const map = pictures.querySelector("button");
    [map.hidden, noMap.hidden] = [!isLocated, isLocated];
    if (wish !== mine) return;
    const name = picture === "map" && !isLocated ? "table" : picture;
    pictures.querySelectorAll("button").forEach((button, index) => setAttribute(button, "aria-pressed", PICTURES[index][0] === name));
    showPicture(name);
  }

  function showOnly(kind) {
    only = only === kind ? null : kind;
    for (const [one, { button }] of counts) setAttribute(button, "aria-pressed", one === only);
    narrow();
  }

  const isLarge = () => answer.total > answer.page_size;

  function showRegion(name) {
    region = name;
    narrow();
  }

  /** Shows what the filters allow. */
  function narrow(wanted = 0) {
    page = wanted;
    const path = withQuery("/data/sites", { region, ...(isLarge() && { find: search.value.trim().toLowerCase(), kind: only, page }) });
    if (path === followed) return update(true);
    stop();
    followed = path;
    let isFirst = true;
    stop = site.follow(path, (news, error) => {
      if (!news) return site.tell(explanation(error), "bad");
      const isFirstOfAll = !answer.total;
      answer = news;
      if (isFirstOfAll) choosePicture();
      update(isFirst);
      if (isFirst) shown?.select(site.item);
      isFirst = false;
      return undefined;
    });
    return undefined;
  }

  async function showPicture(name) {
    const mine = (wish = {});
    shown?.close();
    shown = null;
    const made = await { map: showMap, regions: showRegions, latency: showLatency, table: showTable, network: showNetwork, firmware: showFirmware }[name]();
    if (wish !== mine) return made.close();
    shown = made;
    place.replaceChildren(made.element);
    setText(note, made.note ?? "");
    parts.classList.toggle("is-table", !made.note); // it tells the causes itself
    update(true);
    return made.select(site.item);
  }

  const open = (key) => (key.startsWith(REGION) ? showRegion(key.slice(REGION.length)) : site.show(answer.sites.find((one) => one.site === key).name));

  const keyOf = (name) => answer.sites.find((one) => one.name === name)?.site ?? null;

  async function showMap() {
    const { background, countries, credit } = await readWorld();
    const made = plane({ label: "Sites on a map", background, ...MAP_SCALE, open, drawLines: drawScale });
    /** @type {Table<Partial<Api.SiteRow>>} */
    const elsewhere = table({
      caption: "Sites that are not on the map",
      key: (row) => row.site,
      open: (row) => open(row.site),
      columns: [{ title: "Not on the map", value: (row) => row.name, show: (row) => badge(row.kind, row.name) }],
    });
    const hint = element("p", { class: "hint" }, "The setting ", element("code", {}, "page.places"), " says where they are.");
    const box = element("div", { class: "panel elsewhere", hidden: true }, elsewhere.element, hint);
    made.element.append(box);
    return {
      ...made,
      note: `Outline: ${credit}`,
      /** @param {Api.SiteRow[]} listed */
      update(listed, isAsked) {
        const rows = isByRegion(answer) ? answer.regions.map(asRow) : listed;
        const places = placeSites(rows, answer.places, countries);
        const others = rows.filter((one) => !places.has(one.site));
        made.update(marks(rows.filter((one) => places.has(one.site)), places), isAsked);
        elsewhere.update(others, isAsked);
        box.hidden = !others.length;
      },
      select: (name) => made.select(keyOf(name)),
    };
  }

  async function showRegions() {
    /** @type {Table<Api.RegionSums>} */
    const made = table({
      caption: "Regions",
      key: (row) => row.region,
      open(row) {
        showRegion(row.region);
        pictures.querySelectorAll("button")[PICTURES.findIndex(([name]) => name === "table")].click();
      },
      empty: NONE,
      columns: [
        { title: "Region", value: (row) => row.region },
        { title: "Countries", value: (row) => row.jurisdictions.join(", ") },
        { title: "Sites", value: (row) => row.sites, numeric: true },
        ...STATES.map(([kind, title]) => ({ title, value: (row) => row.states[kind] ?? 0, numeric: true })),
      ],
    });
    return { ...made, update: (_, isAsked) => made.update(answer.regions, isAsked), select: () => null, close: () => null };
  }

  async function showLatency() {
    const angles = new Map();
    const made = plane({ label: "Sites by latency", background: svg("g"), ...LATENCY_SCALE, open, drawLines });
    function drawLines({ lines, camera, at }) {
      const chosen = answer.sites.find((one) => one.name === site.item);
      lines.replaceChildren(...drawRings(camera, farthestOf(answer.sites)), ...(chosen ? links(chosen, at) : []));
    }
    /** @param {Api.SiteRow} chosen */
    function links(chosen, at) {
      const from = at(chosen.site);
      return neighbours(chosen, answer.sites, NEIGHBOURS).flatMap(([, other]) => {
        const to = at(other.site);
        return from && to ? [svg("line", { x1: from.x, y1: from.y, x2: to.x, y2: to.y })] : [];
      });
    }
    return {
      ...made,
      note: `Distance from the centre: round trip from ${site.name}. Direction: sites that are near each other lie together.`,
      update: (/** @type {Api.SiteRow[]} */ rows, isAsked) => made.update(marks(rows, placeByLatency(rows, angles)), isAsked),
      select: (name) => made.select(keyOf(name)),
    };
  }

  async function showTable() {
    /** @type {Table<Api.SiteRow>} */
    const made = table({
      caption: "Sites",
      sortBy: 1,
      key: (row) => row.site,
      open: (row) => site.show(row.name),
      empty: NONE,
      columns: [
        { title: "Site", value: (row) => row.name },
        { title: "State", value: (row) => TROUBLE.indexOf(row.kind), show: (row) => badge(row.kind, stateName(row)) },
        { title: "Cause", value: (row) => row.causes[0] ?? "" },
        { title: "Region", value: (row) => row.region },
        { title: "Country", value: (row) => row.jurisdiction },
        { title: "Version", value: (row) => row.version },
        { title: "Processors", value: (row) => row.cpu_share, show: (row) => percent(row.cpu_share), numeric: true },
        { title: "Power", value: (row) => row.power_w, show: (row) => number(row.power_w, "W"), numeric: true },
        { title: "Temperature", value: (row) => row.temperature_c, show: (row) => number(row.temperature_c, "°C"), numeric: true },
        { title: "Round trip", value: (row) => row.rtt_ms, show: (row) => number(row.rtt_ms, "ms"), numeric: true },
        { title: "Connection", value: connectionOf },
        { title: "Models", value: (row) => row.models, numeric: true },
      ],
    });
    return { ...made, select: () => null, close: () => null };
  }

  async function showNetwork() {
    /** @type {Table<Api.SiteRow>} */
    const made = table({
      caption: `How ${site.name} reaches each site`,
      key: (row) => row.site,
      open: (row) => site.show(row.name),
      empty: NONE,
      columns: [
        { title: "Site", value: (row) => row.name },
        { title: "State", value: (row) => TROUBLE.indexOf(row.kind), show: (row) => badge(row.kind, stateName(row)) },
        { title: "Connection", value: connectionOf },
        { title: "Address", value: (row) => row.address },
        { title: "Round trip", value: (row) => row.rtt_ms, show: (row) => number(row.rtt_ms, "ms"), numeric: true },
        { title: "Last heard", value: (row) => row.silent_min, show: (row) => heardOf(row) || "–", numeric: true },
        { title: "Accepts calls", value: (row) => (row.hidden ? "no" : "yes") },
        { title: "Home relays", value: (row) => row.homes.join(", ") },
      ],
    });
    return { ...made, select: () => null, close: () => null };
  }

  async function showFirmware() {
    /** @type {(title: string, name: string) => Column<Api.SiteRow>} */
    const version = (title, name) => ({ title, value: (row) => row.firmware?.versions[name] ?? "" });
    /** @param {Api.SiteRow} row */
    const differences = (row) => row.firmware?.differences.join("; ") ?? "";
    /** @type {Table<Api.SiteRow>} */
    const made = table({
      caption: "Firmware and drivers",
      sortBy: 1,
      key: (row) => row.site,
      open: (row) => site.show(row.name),
      empty: NONE,
      columns: [
        { title: "Site", value: (row) => row.name },
        { title: "Differs from others", value: (row) => differences(row) || null, show: differences },
        { title: "Machine", value: (row) => row.firmware?.machine ?? "" },
        { title: "Profile", value: (row) => row.firmware?.profile ?? "" },
        version("Kernel", "kernel"),
        version("GPU driver", "gpu_driver"),
        version("BIOS", "bios"),
        version("Jetson Linux", "jetson_linux"),
      ],
    });
    return { ...made, select: () => null, close: () => null };
  }

  function update(isAsked) {
    for (const [kind, { count }] of counts) setText(count, answer.counts[kind] ?? 0);
    fleet.hidden = !answer.fleet_problems.length;
    setText(fleetText, answer.fleet_problems.join("; "));
    const first = answer.page * answer.page_size;
    const some = answer.matching > answer.page_size ? `${first + 1} to ${first + answer.sites.length} of ` : "";
    const regions = answer.region_count > answer.regions.length ? `, of which ${answer.regions.length} are shown` : "";
    const unasked = answer.counts.unknown && !only ? `; ${answer.counts.unknown} without a report, as only listed sites are asked` : "";
    setText(scope, `${some}${plural(answer.matching, "site")} in ${region || plural(answer.region_count ?? 0, "region") + regions}${unasked}`);
    pages.hidden = !isLarge() && !region;
    [previous.disabled, next.disabled, everywhere.disabled] = [!first, first + answer.page_size >= answer.matching, !region];
    if (isLarge()) search.placeholder = "Name, region, address";
    const unheard = answer.sites.filter((row) => row.kind === "unknown").length;
    const allWell = answer.sites.length < answer.total ? "None of the listed sites." : "All sites are healthy.";
    setText(trouble.querySelector(".empty"), unheard ? `No report yet from ${plural(unheard, "site")}.` : allWell);
    const wanted = search.value.trim().toLowerCase();
    const rows = isLarge() ? answer.sites : answer.sites.filter(
      (one) =>
        (!only || one.kind === only) &&
        (!wanted || [one.name, one.region, one.jurisdiction, one.version, one.address, connectionOf(one)].some((text) => text?.toLowerCase().includes(wanted))),
    );
    shown?.update(rows, isAsked);
    showTrouble(isAsked);
  }

  function showSite(name) {
    if (!details) opener = document.activeElement;
    details?.close();
    details = null;
    aside.hidden = !name;
    parts.classList.toggle("has-site", Boolean(name));
    shown?.select(name);
    if (!name) {
      opener?.focus(); // where the keyboard was before
      return;
    }
    details = siteDetails(aside, name, site, () => {
      const chosen = answer.sites.find((one) => one.name === name);
      return chosen ? neighbours(chosen, answer.sites, NEIGHBOURS) : [];
    });
  }

  narrow();
  aside.addEventListener("keydown", (event) => event.key === "Escape" && site.show(""));
  site.onItem(showSite);
  showSite(site.item);
  return () => {
    wish = null;
    shown?.close();
    details?.close();
  };
}
