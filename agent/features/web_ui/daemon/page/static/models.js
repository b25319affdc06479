// Models: where each is served, how often it is asked, rollouts, and a page to try, call and manage one.

import { deployment } from "./deploy.js";
import { downloadsPanel } from "./downloads.js";
import { badge, byName, bytes, choice, element, explanation, inPlace, mountItems, number, percent, plural, searchField, setChildren, setText, table, unansweredText, withQuery } from "./elements.js";
import { managementPanels } from "./model_actions.js";
import { requestToCopy } from "./model_request.js";
import { trial } from "./model_trial.js";
import { placementPanel, shortagePanel } from "./placement.js";
import { lineChart, sparkline } from "./plots.js";
import { progress, rolloutPanel } from "./rollouts.js";
import { legend, siteMap } from "./site_map.js";

/** @typedef {{name: string, versions: Api.VersionLine[], shown?: Api.VersionLine, others?: object, letters?: string, trouble?: number, figures?: Api.RequestTotals & {errorShare: number}}} Model */
/** @typedef {Api.ModelOverview & {grouped: Model[], isPart: boolean}} Overview */
/** @typedef {Api.SiteWithMetrics & {version: string, isCode: boolean, rate: number, errors: number, p99: number}} Place */

const DEPLOY = "-deploy"; // no model can have this name; -deploy:NAME fills in a name
const ROWS = 60;
const LINES = 8;
const COUNTED = "Requests/s: the last minute. The rest: the last five minutes. Only requests that have reached the model count, up to 20 s later than in the overview.";
const KINDS = { onnx: "ONNX", code: "Python", language: "language model", upstream: "other server", gguf: "GGUF", pipeline: "pipeline", transformers: "transformers", library: "library for tables", vllm: "vLLM", sglang: "SGLang", "transformers-serve": "transformers serve", adapter: "LoRA adapter" };
const STATES = { ready: "good", loading: "off", fetching: "off", waiting: "off", unloaded: "off", failing: "bad", refused: "bad" };

/** @param {Site} site */
export const mount = (root, site) => mountItems(root, site, showAll, (place, _, name) => {
  const [first, model = ""] = name.split(":");
  return first === DEPLOY && site.isAdmin() ? deployment(place, site, model) : showModel(place, site, name);
});

// --- all models --------------------------------------------------------------------------------
/** @type {Record<string, (one: Model) => any[]>} */
const ORDERS = {
  busy: (one) => [-one.figures.requests, one.name],
  name: (one) => [0, one.name],
  trouble: (one) => [-one.trouble - 1000 * (one.figures.errorShare ?? 0), one.name],
};
/** @param {Model} one */
const isInTrouble = (one) => one.trouble > 0 || one.figures.errorShare > 0;

/** @param {Site} site */
function showAll(place, site) {
  /** @type {[Overview, Partial<Api.FleetRequests>, string, string, number]} */
  let [told, asked, order, found, count] = [null, null, "busy", "", ROWS];
  let shown = []; // names
  /** @type {Map<string, Api.RecentTraffic>} */
  let traffic = new Map();
  const find = element("input", { type: "search", placeholder: "Find a model", "aria-label": "Find a model" });
  const summary = element("p", { class: "hint", role: "status" });
  const rollouts = element("section", { class: "panel", hidden: true });
  const key = element("div");
  const body = element("tbody");
  const served = element("th", { scope: "col" });
  const heads = ["Requests/s", "Errors", "p99"].map((title) => element("th", { scope: "col", class: "numeric" }, title));
  const all = element(
    "table",
    { class: "models-table", hidden: true },
    element("caption", {}, "Models and the sites that serve them"),
    element("thead", {}, element("tr", {}, element("th", { scope: "col" }, "Model"), heads, served)),
    body,
  );
  const nothing = element("p", { class: "empty" }, "Reading …");
  const more = element("button", { type: "button", hidden: true, onclick: () => ((count += ROWS), draw(true)) });
  const deploy = element("span", { class: "actions for-admins" }, element("a", { class: "button", href: `#/models/${DEPLOY}` }, "Deploy a model"));
  const orders = [["busy", "Busiest"], ["name", "Name"], ["trouble", "In trouble"], ["rollouts", "Rollouts"]];
  const counted = element("p", { class: "hint counted", hidden: true }, `${COUNTED} Errors, however, are the share of 5xx in all requests, as in the overview. The p99 is that of the slowest site.`);
  const list = element("section", { class: "panel" }, key, element("div", { class: "scrolling", tabindex: "0", role: "region", "aria-label": "Models" }, all), nothing, more, counted);
  place.append(element("div", { class: "bar" }, find, choice("Show", orders, order, (one) => ((order = one), draw(true))), summary, deploy), list, rollouts);
  find.addEventListener("input", () => {
    found = find.value.trim().toLowerCase();
    count = ROWS;
    if (told?.left_out || told?.isPart) follow();
    draw(true);
  });

  const known = new Map(); // name -> {element, update}: redrawn only where something has changed
  function draw(isAsked) {
    if (!told || !asked) return;
    list.hidden = order === "rollouts";
    rollouts.hidden = !list.hidden;
    const under = told.rollouts.filter((one) => one.model.toLowerCase().includes(found));
    setChildren(rollouts, under.length ? under.map(rolloutLine) : [element("p", { class: "empty" }, "No rollout is under way.")]);
    const models = new Map(told.grouped.filter((one) => one.name.toLowerCase().includes(found)).map((one) => [one.name, one]));
    for (const one of models.values()) one.figures = sums(one, asked, traffic.get(one.name));
    const value = ORDERS[order] ?? ORDERS.busy;
    const sorted = [...models.values()]
      .filter((one) => order !== "trouble" || isInTrouble(one))
      .map((one) => [value(one), one.name])
      .sort(([a], [b]) => a[0] - b[0] || byName(a[1], b[1]))
      .map(([, name]) => name);
    const names = `${siteMap.isInWords(told.sites)} ${told.sites.map((one) => one.name)}`;
    if (served.dataset.sites !== names) {
      served.dataset.sites = names;
      served.replaceChildren("Served at", siteMap.heading(told.sites));
      key.replaceChildren(...legend(told.sites, told.unit));
      known.clear();
    }
    const first = sorted.slice(0, count);
    shown = isAsked ? first : inPlace(shown, first, list);
    const rows = shown.map((name) => {
      let line = known.get(name);
      if (!line) known.set(name, (line = newRow(name)));
      line.element.classList.toggle("gone", !models.has(name));
      if (models.has(name)) line.update(models.get(name));
      return line.element;
    });
    setChildren(body, rows);
    more.hidden = sorted.length <= count;
    setText(more, `Show ${Math.min(ROWS, sorted.length - count)} more of ${sorted.length}`);
    const total = [...models.values()].reduce((sum, one) => sum + one.figures.per_s, 0);
    const silent = asked.unanswered?.length ? `. ${unansweredText(asked)}` : "";
    const sample = told.unit === "site" ? "" : ` at a sample of ${plural(asked.asked ?? 0, "site")}`;
    setText(summary, `${plural(models.size, "model")}, ${plural(told.site_count, "site")}, ${number(total)} requests/s${sample}${silent}`);
    nothing.hidden = rows.length > 0;
    all.hidden = counted.hidden = !nothing.hidden;
    if (nothing.hidden) return;
    if (found) nothing.replaceChildren("No model has this name.");
    else if (models.size) nothing.replaceChildren("No model is in trouble.");
    else nothing.replaceChildren("There are no models yet. ", site.isAdmin() ? "Press “Deploy a model”, or run " : "An admin publishes one with ", element("code", {}, "atoll model push FILE --name NAME"), ".");
  }

  const lines = new Map(); // model -> the element of its rollout
  /** @param {Api.RolloutBrief} rollout */
  function rolloutLine(rollout) {
    if (!lines.has(rollout.model)) lines.set(rollout.model, element("div", { class: "rollout" }));
    setChildren(lines.get(rollout.model), progress(rollout, () => site.show(rollout.model)));
    return lines.get(rollout.model);
  }

  function newRow(name) {
    const version = element("span", { class: "version" });
    const where = element("td", { class: "served" });
    const cells = heads.map(() => element("td", { class: "numeric" }));
    const button = element("button", { type: "button", class: "link", onclick: () => site.show(name) }, name);
    const line = element("tr", {}, element("th", { scope: "row" }, button, version), cells, where);
    let drawn = "";
    return {
      element: line,
      /** @param {Model} one */
      update(one) {
        const coming = told.rollouts.find((each) => each.model === name && !each.is_stopped && each.established !== each.version);
        const others = one.versions.length > 1 ? ` and ${one.versions.length - 1} more` : "";
        const versions = coming ? `rollout ${coming.previous} → ${coming.version}` : `version ${one.shown.version}${others}`;
        const remark = one.versions.every((each) => each.is_retired) ? ", removed" : one.shown.is_on_request ? ", loaded on request" : "";
        setText(version, `${KINDS[one.shown.kind] ?? one.shown.kind}, ${versions}${remark}`);
        const now = one.letters + Object.values(one.others);
        if (drawn !== now) where.replaceChildren(siteMap(one.letters, told.sites, one.name, one.others));
        drawn = now;
        const { requests, per_s, errorShare, p99_ms } = one.figures;
        setText(cells[0], requests ? number(per_s) : "–");
        setText(cells[1], percent(errorShare));
        cells[1].classList.toggle("problem", errorShare > 0);
        setText(cells[2], p99_ms ? number(p99_ms, "ms") : "–");
      },
    };
  }

  let stop = () => {};
  function follow() {
    stop();
    /** @type {"" | `?${string}`} */
    const query = found && (told?.left_out || told?.isPart) ? `?find=${encodeURIComponent(found)}` : "";
    let isFirst = true;
    stop = site.follow(`/data/models${query}`, (answer, error) => {
      if (error) return setText(summary, explanation(error));
      told = { ...answer, grouped: grouped(answer.models), isPart: Boolean(query) };
      draw(isFirst);
      isFirst = false;
      return undefined;
    });
  }
  follow();
  const stopRequests = site.follow("/data/models/requests", (answer) => {
    const isFirst = !asked;
    asked = answer ?? asked ?? { models: {} };
    draw(isFirst);
  });
  const stopTraffic = site.follow("/data/traffic", (/** @type {Api.FleetTraffic} */ answer) => {
    traffic = new Map(Object.entries(answer?.models ?? {}));
    draw(false);
  });
  const stopWidth = siteMap.onChange(() => draw(true));
  const stopGpus = showGpus(place, site);
  const shortages = shortagePanel(site);
  list.before(shortages.element);
  return () => (stop(), stopRequests(), stopTraffic(), stopWidth(), stopGpus(), shortages.stop());
}

/**
 * Adds the GPUs of the site that serves the page, if it has any; returns what ends their updates.
 * @param {Site} site
 */
function showGpus(place, site) {
  /** @param {Api.GpuUse} gpu */
  const used = (gpu) => gpu.total_bytes - gpu.free_bytes;
  /** @type {Table<Api.GpuUse>} */
  const gpus = table({
    caption: "Memory and models of each GPU",
    key: (gpu) => gpu.gpu,
    columns: [
      { title: "GPU", value: (gpu) => [gpu.gpu, gpu.trains && "trains", gpu.is_hot && "too hot"].filter(Boolean).join(", ") },
      { title: "Memory in use", value: used, show: (gpu) => (gpu.total_bytes ? `${bytes(used(gpu))} of ${bytes(gpu.total_bytes)}` : "unknown"), numeric: true },
      { title: "Models", value: (gpu) => gpu.models.map((model) => `${model.model} (${bytes(model.bytes)})`).join(", ") || "none" },
    ],
  });
  const panel = element("section", { class: "panel" }, element("h2", {}, `GPUs of ${site.name}`), gpus.element);
  return site.follow("/1/gpus", (answer) => {
    if (!answer?.gpus.length) return;
    if (!panel.isConnected) place.append(panel);
    gpus.update(answer.gpus);
  });
}

/**
 * The versions by name. Each site's letter is that of the version that answers by default; "o": it serves another one.
 * @param {Api.VersionLine[]} versions
 */
export function grouped(versions) {
  /** @type {Map<string, Model>} */
  const found = new Map();
  for (const one of versions) {
    if (!found.has(one.name)) found.set(one.name, { name: one.name, versions: [] });
    found.get(one.name).versions.push(one);
  }
  for (const model of found.values()) {
    model.shown = model.versions.find((one) => one.is_default) ?? model.versions.at(-1);
    model.others = {};
    model.letters = [...model.shown.sites]
      .map((letter, index) => {
        const other = letter === "." && model.versions.findLast((one) => one.sites[index] === "r");
        if (other) model.others[index] = other.version;
        return other ? "o" : letter;
      })
      .join("");
    model.trouble = [...model.letters].filter((letter) => "fxa".includes(letter)).length;
    if (!/[ro]/.test(model.letters) && !model.shown.is_retired && !model.shown.is_on_request) model.trouble += 1000;
  }
  return [...found.values()];
}

/**
 * @param {Model} model
 * @param {Partial<Api.FleetRequests>} asked
 * @param {Api.RecentTraffic} [traffic] the overview's figures, which a site reports only for its busiest models
 */
function sums(model, asked, traffic) {
  const total = { requests: 0, per_s: 0, errors: 0, p99_ms: 0 };
  for (const one of model.versions) {
    const figures = asked.models[`${one.name}:${one.version}`];
    if (!figures) continue;
    total.requests += figures.requests;
    total.per_s += figures.per_s;
    total.errors += figures.errors;
    total.p99_ms = Math.max(total.p99_ms, figures.p99_ms);
  }
  const { failed, requests } = traffic?.total.requests ? traffic.total : { failed: total.errors, requests: total.requests };
  return { ...total, errorShare: requests ? failed / requests : null };
}

// --- one model ---------------------------------------------------------------------------------
/** @param {Site} site */
function showModel(place, site, name) {
  const facts = element("p", { class: "hint" });
  const problem = element("p", { class: "problem", role: "alert" });
  const requests = lineChart({ title: "Requests/s, last 5 minutes", x: "minutes", y: "requests per second", low: 0 });
  const latency = lineChart({ title: "p99 in ms, last 5 minutes", x: "minutes", y: "ms", low: 0 });
  const rollout = rolloutPanel(site);
  const downloads = downloadsPanel(site, "model", name);
  const placement = placementPanel(site, name);
  /** @type {Table<Place>} */
  const places = table({
    caption: `Sites that serve ${name}`,
    key: (row) => `${row.name} ${row.version}`,
    empty: "No site is listed for it.",
    columns: [
      { title: "Site", value: (row) => row.name },
      { title: "Version", value: (row) => row.version },
      { title: "State", value: (row) => row.state, show: (row) => state(row) },
      { title: "Device", value: (row) => row.device ?? "", show: (row) => device(row) },
      { title: "Requests/s", numeric: true, value: (row) => row.rate, show: (row) => withLine(row, "requests_by_sample", row.is_silent ? "not told" : number(row.rate)) },
      { title: "Failed runs", numeric: true, value: (row) => row.errors, show: (row) => percent(row.errors) },
      { title: "p99", numeric: true, value: (row) => row.p99, show: (row) => (row.p99 ? number(row.p99, "ms") : "–") },
    ],
  });
  const states = element("span", { class: "hint", role: "status" });
  const finding = element("div", { class: "bar", hidden: true }, searchField("Find sites", "Find a site", follow), states);
  const some = element("p", { class: "hint" });
  const plots = element("section", { class: "panel", hidden: true }, element("div", { class: "pair" }, requests.element, latency.element), some);
  const missing = element("p", { class: "hint" });
  let drawn = []; // sites and versions that have lines
  const example = requestToCopy(site, name);
  const calling = element("section", { class: "panel", hidden: true }, element("h3", {}, "Call it"), example.element);
  const tried = site.isAdmin() ? trial(site, name, () => example.load().then(() => (calling.hidden = false))) : null;
  const managing = managementPanels(site, name);
  const stack = element("div", { class: "stack" }, element("section", { class: "panel long" }, element("h3", {}, "Served at"), finding, places.element, missing, element("p", { class: "hint counted" }, COUNTED)), downloads.element, managing.versions, managing.placement, placement.element, plots, rollout.element);
  let isFirst = true;
  place.append(
    element("p", {}, element("a", { href: "#/models" }, "All models"), " · ", element("a", { href: `#/history//${encodeURIComponent(name)}` }, "Its history")),
    element("div", { class: "bar" }, element("h2", { class: "item" }, name), facts, problem),
    element(
      "div",
      { class: tried && "columns trial-first" },
      tried && element("div", { class: "stack" }, element("section", { class: "panel" }, element("h3", {}, "Try it"), tried.element), calling), // first, as the rest changes its length
      stack,
    ),
  );

  let stop = () => {};
  function follow(find) {
    stop();
    stop = site.follow(withQuery("/data/model", { name, find }), show);
  }
  follow("");

  /** @param {Api.ModelDetails} answer */
  function show(answer, error) {
    setText(problem, explanation(error));
    if (!answer) return;
    const shown = answer.versions.find((one) => one.deployed) ?? answer.versions.at(-1);
    const label = shown.residency.length ? `only in ${shown.residency.join(", ")}` : "anywhere";
    const engine = shown.engine ? `, in ${[shown.engine, ...(shown.engine_options ?? [])].join(" ")}` : "";
    setText(facts, `Version ${shown.version}${shown.base ? `, an adapter of ${shown.base}` : engine}, ${bytes(shown.bytes)}, may run ${label}${shown.source ? `, from ${shown.source}` : ""}`);
    const rows = answer.versions.flatMap((version) => version.sites.map((one) => row(version, one)));
    places.update(rows);
    setText(missing, unansweredText(answer));
    /** @type {[number, string][]} */
    const counts = answer.versions.flatMap((version) => Object.entries(version.states).map(([how, count]) => [count, `${count} ${how} with version ${version.version}`]));
    finding.hidden &&= counts.reduce((sum, [count]) => sum + count, 0) <= rows.length;
    setText(states, `${counts.map(([, text]) => text).join(", ")}; ${rows.length} listed`);
    const asked = rows.filter((one) => one.figures?.requests_by_sample).sort((a, b) => b.figures.requests - a.figures.requests);
    const byKey = new Map(asked.map((one) => [`${one.name} ${one.version}`, one]));
    drawn = inPlace(drawn.filter((key) => byKey.has(key)), [...byKey.keys()], plots).slice(0, LINES);
    const busy = drawn.toSorted(byName).map((key) => byKey.get(key)); // a site keeps its colour when another gets busier
    setText(some, asked.length > LINES ? `The ${LINES} busiest of ${asked.length} listed sites with requests.` : "");
    plots.hidden = !busy.length;
    requests.update(busy.map((one) => series(one, "requests_by_sample", (value) => value / answer.sample_s, answer)));
    latency.update(busy.map((one) => series(one, "p99_ms_by_sample", (value) => value, answer)));
    rollout.update(answer.rollout);
    managing.update(answer);
    tried?.versions(answer.versions);
    if (isFirst) stack.prepend(...(answer.rollout ? [rollout.element] : []), ...(busy.length ? [plots] : [])); // what begins later pushes nothing down
    isFirst = false;
  }
  return () => (stop(), downloads.stop(), placement.stop());
}

/**
 * @param {Api.ShownVersion} version
 * @param {Api.SiteWithMetrics} one
 * @returns {Place}
 */
function row(version, one) {
  const { requests = 0, per_s = 0, errors = 0, p99_ms = 0 } = one.figures ?? {};
  return { ...one, version: version.version, isCode: version.is_code, rate: per_s, errors: requests ? errors / requests : null, p99: p99_ms };
}

/**
 * @param {Place} one
 * @param {keyof Api.RequestMetrics & `${string}_by_sample`} key
 */
function series(one, key, convert, /** @type {Api.ModelDetails} */ { sample_s, versions }) {
  const values = one.figures[key];
  const points = values.map((value, index) => [
    ((index - values.length + 1) * sample_s) / 60,
    value === null ? null : convert(value),
  ]);
  return { name: versions.length > 1 ? `${one.name}, version ${one.version}` : one.name, points };
}

/** @param {Place} row */
function state(row) {
  const shown = badge(STATES[row.state] ?? "warning", row.state);
  const approval = row.isCode && row.state === "refused" && element("span", { class: "why" }, element("a", { href: "#/code" }, "See whether its code waits for approval"));
  return row.reason ? element("div", {}, shown, element("span", { class: "why" }, row.reason), approval) : shown;
}

/** @param {Place} row */
function device(row) {
  const shown = row.device?.includes(" ") ? badge("warning", row.device) : row.device || "–";
  const remarks = [row.context_tokens && `context of ${row.context_tokens.toLocaleString("en")} tokens`, row.fallback].filter(Boolean);
  return remarks.length ? element("div", {}, shown, element("span", { class: "why" }, remarks.join("; "))) : shown;
}

/**
 * @param {Place} row
 * @param {keyof Api.RequestMetrics} key
 */
function withLine(row, key, text) {
  const values = row.figures?.[key];
  if (!values) return text;
  return element("span", { class: "with-line" }, sparkline(values, "in the last minutes", 60, 16), text);
}
