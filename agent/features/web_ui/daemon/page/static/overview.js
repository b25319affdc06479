// The first screen: what needs attention, the requests, the models, the sites and the jobs.

import { deviceAttention } from "./device_attention.js";
import { downloadsPanel } from "./downloads.js";
import { badge, byName, element, explanation, number, percent, plural, setChildren, setText } from "./elements.js";
import { jobsCard, streamsCard } from "./fleet_activity.js";
import { usedUpText, watchLimits } from "./limits.js";
import { modelStates, modelsPanel } from "./overview_models.js";
import { trafficTiles } from "./overview_traffic.js";
import { plane } from "./plane.js";
import { STATES, asRow, hasLocations, inTrouble, isByRegion, marks } from "./site_states.js";
import { ENDED } from "./training.js";
import { MAP_SCALE, drawScale, placeSites, readWorld } from "./world_map.js";

const LISTED_MAX = 5; // of what needs attention, so that the figures stay in view
const FAILED_SHARE = 0.01; // of all requests; fewer failures are only counted

/**
 * What the page knows so far. Each part is null until its first answer, and after an error.
 * @typedef {{sites: Api.SitePage, models: import("./overview_models.js").ModelState[], traffic: Api.FleetTraffic, jobs: Api.JobRow[], failing: Map<string, Api.FleetStream[]>, quotas: Api.LimitedApplication[]}} Known
 */

const addressOf = (view, item) => `#/${view}/${encodeURIComponent(item)}`;

/**
 * Each is {kind, name, text, href}; the worst come first.
 * @param {Known} known
 */
function listProblems({ sites, models, traffic, failing, quotas }) {
  const found = [];
  const { failed, requests } = traffic?.total ?? {};
  if (failed && failed >= FAILED_SHARE * requests) found.push({ kind: "bad", name: "Requests", text: `${percent(failed / requests)} have failed in the last five minutes`, href: "#/history" });
  for (const { name, kind, text } of models ?? []) if (kind === "bad" || kind === "warning") found.push({ kind, name: `Model ${name}`, text, href: addressOf("models", name) });
  for (const text of sites?.fleet_problems ?? []) found.push({ kind: "warning", name: "Cluster", text, href: "#/models" });
  const troubled = inTrouble(sites?.sites ?? [], failing).sort((a, b) => byName(a.name, b.name));
  for (const { name, kind, lines } of troubled) found.push({ kind, name: `Site ${name}`, text: lines.join("; "), href: addressOf("sites", name) });
  for (const one of quotas ?? []) if (usedUpText(one)) found.push({ kind: "warning", name: `Application ${one.application}`, text: usedUpText(one), href: addressOf("applications", one.application) });
  return found.sort((a, b) => Number(b.kind === "bad") - Number(a.kind === "bad"));
}

/**
 * Without a problem, the page calls the cluster healthy only if it has heard from all of it.
 * @param {Known} known
 */
function verdict({ sites, models, traffic, quotas }) {
  if (!sites || !models || !traffic || !quotas) return badge("unknown", "Not everything has been read yet");
  if (sites.counts.unknown) return badge("unknown", `No known problem, but no report from ${plural(sites.counts.unknown, "site")}`);
  if (traffic.counted < traffic.site_count) return badge("unknown", `No known problem, but requests are not counted at ${plural(traffic.site_count - traffic.counted, "site")}`);
  const idle = models.filter((one) => one.kind !== "good").length;
  if (idle) return badge("unknown", `No known problem, but no site has loaded ${plural(idle, "model")}`);
  const unread = quotas.filter((one) => !Object.keys(one.limits).length).length;
  if (unread) return badge("unknown", `No known problem, but the limits of ${plural(unread, "application")} cannot be read`);
  return badge("good", "Sites and models are healthy");
}

function problemsPanel() {
  const [list, rest, status] = [element("ul"), element("p", { class: "hint" }), element("p", { class: "verdict", role: "status" })];
  const panel = element("section", { class: "panel problems", hidden: true }, element("h2", {}, "Needs attention"), list, rest);
  const line = ({ kind, name, text, href }) => element("li", {}, element("a", { href }, badge(kind, name)), element("span", {}, text));
  return {
    element: panel,
    status,
    /** @param {Known} known */
    update(known) {
      const problems = listProblems(known);
      const listed = known.sites?.sites.filter((row) => row.kind === "bad" || row.kind === "warning").length ?? 0;
      const count = problems.length + (known.sites?.counts.bad ?? 0) + (known.sites?.counts.warning ?? 0) - listed;
      const shown = problems.slice(0, LISTED_MAX);
      panel.hidden = !count;
      setChildren(list, shown.map(line));
      setText(rest, count > shown.length ? `And ${number(count - shown.length)} more, which Sites, Models and Applications list.` : "");
      setChildren(status, [count ? badge(problems[0]?.kind ?? "warning", plural(count, "problem")) : verdict(known)]);
    },
  };
}

/** The counts of sites, and a map if they have locations. The map is only a picture, so that the page scrolls over it. */
function sitesPanel() {
  const [note, counts] = [element("span", { class: "hint" }), element("ul", { class: "site-counts" })];
  const picture = element("div", { inert: true });
  const frame = element("div", { class: "small-map", hidden: true }, picture, element("a", { href: "#/sites", "aria-label": "Open the map of all sites" }));
  let [map, latest] = [null, null];
  /** @param {Api.SitePage} page */
  async function drawMap(page) {
    latest = page;
    const isLocated = page.total > 1 && (await hasLocations(page));
    const world = isLocated && (await readWorld());
    if (latest !== page) return;
    frame.hidden = !isLocated;
    if (!isLocated) return;
    if (!map) picture.append((map = plane({ label: "Sites on a map", background: world.background, ...MAP_SCALE, open() {}, drawLines: drawScale })).element);
    const rows = isByRegion(page) ? page.regions.map(asRow) : page.sites;
    const places = placeSites(rows, page.places, world.countries);
    map.update(marks(rows.filter((one) => places.has(one.site)), places), true);
  }
  return {
    element: element("section", { class: "panel", "data-activity": "sites" }, element("div", { class: "bar" }, element("h2", {}, element("a", { href: "#/sites" }, "Sites")), note), counts, frame),
    /** @param {Api.SitePage} page */
    update(page) {
      setText(note, `${number(page.total)} in ${plural(page.region_count, "region")}`);
      setChildren(counts, STATES.filter(([kind]) => page.counts[kind]).map(([kind, title]) => element("li", {}, badge(kind, title), element("strong", {}, number(page.counts[kind])))));
      drawMap(page);
    },
    close: () => ((latest = null), map?.close()),
  };
}

/**
 * What a new cluster may do next, as [view, address, title, text].
 * @param {Known} known
 */
function listSteps({ sites, models, jobs, quotas }) {
  if (sites?.total !== 1) return [];
  const model = models?.find((one) => one.kind === "good");
  return [
    model && ["models", addressOf("models", model.name), `Try ${model.name}`, "Send a request from the browser."],
    !quotas?.length && ["applications", "#/applications", "Create an application", "Give it a token and a quota."],
    ["add", "#/add", "Add a second site", "Sites share models, and take over for each other."],
    !jobs?.length && ["training", "#/training", "Train a model", "The data stays at its sites."],
  ].filter(Boolean);
}

/** @param {Site} site */
export function mount(root, site) {
  /** @type {Known} */
  const known = { sites: null, models: null, traffic: null, jobs: null, failing: new Map(), quotas: null };
  const [problems, traffic, models, sites] = [problemsPanel(), trafficTiles(() => site.name), modelsPanel(), sitesPanel()];
  const steps = element("ul");
  const stepsPanel = element("section", { class: "panel steps for-admins", hidden: true }, element("h2", {}, "Next steps"), steps);
  const summary = element("p", { class: "hint" });
  const failures = element("p", { class: "problem", role: "alert" });
  const errors = new Map(); // by what could not be read
  const left = element("div", { class: "stack" }, downloadsPanel(site, "model").element, models.element, jobsCard(site, (jobs) => learn("jobs", jobs)));
  const parts = element("div", { class: "stack" }, failures, problems.element, traffic.element, element("div", { class: "columns" }, left, sites.element), stepsPanel);
  root.append(element("div", { class: "bar summary" }, problems.status, summary), parts);

  function learn(part, value, error = null) {
    known[part] = value;
    errors.set(part, error && `The ${part} cannot be read: ${explanation(error)}.`);
    setText(failures, [...errors.values()].filter(Boolean).join(" "));
    problems.update(known);
    if (known.models) models.update(known.models, known.traffic);
    const running = known.jobs?.filter((job) => !ENDED.includes(job.state));
    const waiting = running?.filter((job) => job.state !== "running").length;
    const jobs = running && `${plural(running.length - waiting, "running job")}${waiting ? `, ${waiting} waiting or paused` : ""}`;
    setText(summary, [known.models && plural(known.models.length, "model"), known.sites && plural(known.sites.total, "site"), jobs].filter(Boolean).join(" · "));
    const next = listSteps(known).filter(([view]) => site.offers(view));
    setChildren(steps, next.map(([, href, title, text]) => element("li", {}, element("a", { href }, title), element("span", { class: "why" }, text))));
    stepsPanel.hidden = !next.length;
  }

  site.follow("/data/models", (answer, error) => learn("models", answer && modelStates(answer), error));
  site.follow("/data/sites", (answer, error) => (answer && sites.update(answer), learn("sites", answer, error)));
  site.follow("/data/traffic", (/** @type {Api.FleetTraffic & Api.HistoryProgress} */ answer, error) => {
    if (answer?.total) traffic.update(answer);
    else traffic.wait(answer?.asked ? `Asking: ${answer.answered} of ${plural(answer.asked, "site")} have responded …` : "");
    learn("traffic", answer?.total ? answer : null, error);
  });

  // Asking for limits or streams would load their features, so that waits until the cluster has some.
  let [limits, devices] = [null, null];
  const learnQuotas = (quotas, problem) => (problem && !quotas.length ? learn("quotas", null, new Error(problem)) : learn("quotas", quotas));
  site.follow("/data/unused-views", (answer) => {
    if (limits || !answer) return;
    if (answer.names.includes("usage") || !site.offers("applications")) learn("quotas", []);
    else (limits = watchLimits("", learnQuotas, () => known.traffic?.fresh_s ?? 0)).refresh(); // as seldom as the requests, on metered links
  });
  site.follow("/data/unused-views", (answer) => {
    if (devices || !answer || answer.names.includes("streams") || !site.offers("streams")) return;
    devices = deviceAttention(site);
    parts.prepend(devices.element);
    left.append(streamsCard(site, (failing) => learn("failing", failing)));
  });
  return () => {
    limits?.stop();
    devices?.stop();
    sites.close();
  };
}
