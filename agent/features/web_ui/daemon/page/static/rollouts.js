// Rollouts: how far a new version is, wave by wave, and the buttons to pause it, go on or go back.

import { openAction } from "./actions.js";
import { commandAction } from "./command_action.js";
import { badge, duration, element, number, percent, plural, setChildren, setText, svg, table } from "./elements.js";
import { rollback } from "./model_actions.js";

/** @typedef {Api.WaveSite & {wave: number}} SiteRow */

const KINDS = {
  waiting: ["off", "waiting"],
  trying: ["warning", "baking"],
  passed: ["good", "passed"],
  ended: ["good", "done"],
  failed: ["bad", "failed"],
  stopped: ["bad", "went back"],
  unable: ["off", "takes no part"],
  comparing: ["warning", "comparing"],
  accepted: ["good", "found it better"],
  declined: ["off", "not better there"],
  withheld: ["off", "verdict withheld"],
  alone: ["warning", "went back alone"],
  unchanged: ["good", "unchanged"],
  refuses: ["warning", "refused"],
  older: ["warning", "too old"],
  silent: ["off", "unknown"],
  outside: ["off", "not meant"],
};
const FAILURES = {
  refused: "it was not ready, or gave wrong results",
  crash: "it crashed",
  errors: "too many requests failed",
  latency: "it is too slow",
  invalid: "it rejects many more requests as invalid",
};
const CHANGES = [
  ["pause", "Pause", ""],
  ["resume", "Resume", "primary"],
  ["again", "Try again", "primary"],
  ["back", "Go back", "danger"],
];
const RESULTS = { passed: ["good", "passed"], failed: ["bad", "failed"], not_measured: ["off", "not measured"] };
export const HELD = ["warning", "waits for a measurement"];
export const WAIVER = "It goes on to all sites, although no site has measured a condition that was set. What is measured and fails still stops it.";
const LATE_NAMED_MAX = 10;
const ORDER = ["passed", "ended", "accepted", "trying", "comparing", "declined", "withheld", "alone", "failed", "stopped", "unable", "waiting", "unchanged", "refuses", "older", "silent"];

/** @param {Omit<Partial<Api.RolloutBrief & Api.ShownRollout>, "waves">} rollout */
function stateOf(rollout) {
  if (rollout.is_stopped) return ["bad", "failed; the previous version serves"];
  if (rollout.established === rollout.version) return ["good", "done"];
  if (rollout.is_held) return HELD;
  return (rollout.is_paused ?? rollout.terms?.is_paused) ? ["warning", "paused"] : ["off", (rollout.better_on ?? rollout.terms?.better_on) ? "each site decides" : "under way"];
}

/**
 * The parts of one line for a rollout: a bar for each wave, as wide as it has sites.
 * @param {Api.RolloutBrief} rollout
 */
export function progress(rollout, open) {
  const [kind, text] = stateOf(rollout);
  return [
    element("button", { type: "button", class: "link", onclick: open }, rollout.model),
    element("span", {}, `${rollout.previous} → ${rollout.version}`),
    element("div", { class: "waves" }, rollout.waves.map((wave, index) => bar(wave, index))),
    badge(kind, text),
  ];
}

function bar(wave, index) {
  const total = Object.values(wave).reduce((sum, count) => sum + count, 0) || 1;
  let x = 0;
  const parts = ORDER.filter((stage) => wave[stage]).map((stage) => {
    const width = (100 * wave[stage]) / total;
    x += width;
    return svg("rect", { class: `stage ${KINDS[stage][0]} ${stage}`, x: x - width, width, height: 10 });
  });
  const label = `Wave ${index + 1}: ${inWords(wave)}`;
  const made = svg("svg", { class: "wave", role: "img", "aria-label": label, viewBox: "0 0 100 10", preserveAspectRatio: "none" }, svg("title", {}, label), parts);
  made.style.flexGrow = Math.sqrt(total);
  return made;
}

/** Why a version was taken back at a site; empty if it was not. */
export const failure = (gate) => FAILURES[gate] ?? gate ?? "";

/**
 * What the site that serves the page waits for; empty if it takes no part.
 * @param {Site} site
 * @param {Api.OwnProgress} progress
 */
export const aboutHere = (site, { stage, reason, waiting }) => (stage !== "outside" && (reason || waiting) ? `${site.name}: ${reason || waiting}` : "");

/** The state of one site in words. */
export const stageBadge = (stage) => badge(...(KINDS[stage] ?? ["off", stage]));

/** @param {Api.ConditionCheck} check */
function checkLine({ condition, result, sites, why }) {
  const details = [sites && `at ${plural(sites, "site")}`, why].filter(Boolean).join("; ");
  return element("p", { class: "hint" }, element("code", {}, condition), " ", badge(...RESULTS[result]), ` ${details}`);
}

/** A bar for each wave, its sites in words, and each condition's result: `{element, update(rollout)}`. `waive` lets it pass unmeasured. */
export function waves(waive) {
  const results = element("div");
  const waiver = element("p", { hidden: true }, waive ? element("button", { type: "button", class: "for-admins", onclick: waive }, "Let it pass unmeasured") : "");
  const bars = element("div", { class: "waves tall" });
  const names = element("ol", { class: "wave-names" });
  const slow = element("p", { class: "hint" });
  return {
    element: element("div", {}, bars, names, slow, results, waiver),
    /** @param {Api.ShortenedWaves & Api.WaveProgress} waves */
    update({ counts, late, late_count: lateCount, checks = [], is_held: isHeld }) {
      setChildren(results, checks.map(checkLine));
      waiver.hidden = !isHeld;
      const some = late.slice(0, LATE_NAMED_MAX);
      const others = lateCount > some.length ? [`${lateCount - some.length} ${some.length ? "more" : "sites"}`] : [];
      setText(slow, lateCount ? `Late, and no longer waited for: ${[...some, ...others].join(", ")}` : "");
      setChildren(bars, counts.map(bar));
      setChildren(names, counts.map((wave, index) => element("li", {}, `Wave ${index + 1}: ${inWords(wave)}`)));
    },
  };
}

/** Buttons that keep their places, as a rollout may change its state below a finger: `{element, allow(changes)}`. */
export function changeButtons(act) {
  const buttons = CHANGES.map(([change, title, look]) => element("button", { type: "button", class: look, "data-action": title, disabled: true, onclick: () => act(change, title) }, title));
  return {
    element: element("span", { class: "actions for-admins" }, buttons),
    allow: (changes) => CHANGES.forEach(([change], index) => (buttons[index].disabled = !changes.includes(change))),
  };
}

/**
 * A panel for one rollout: `{element, update(rollout)}`; without a rollout it is hidden.
 * @param {Site} site
 */
export function rolloutPanel(site) {
  const heading = element("h3");
  const state = element("span");
  let model = "";
  const buttons = changeButtons((change) => act(site, model, change));
  const bars = waves(() => act(site, model, "unmeasured"));
  const here = element("p", { class: "hint" });
  const terms = element("p", { class: "hint" });
  /** @type {Table<SiteRow>} */
  const sites = table({
    caption: "Sites of the rollout",
    key: (row) => `${row.wave} ${row.name}`,
    columns: [
      { title: "Wave", value: (row) => row.wave, numeric: true },
      { title: "Site", value: (row) => row.name },
      { title: "State", value: (row) => row.stage, show: (row) => stageBadge(row.stage) },
      { title: "Requests", value: (row) => row.requests, show: (row) => counted(row, row.requests), numeric: true },
      { title: "Errors", value: (row) => row.errors, show: (row) => counted(row, row.errors), numeric: true },
      { title: "p99", value: (row) => row.p99_ms, show: (row) => (row.p99_ms ? counted(row, row.p99_ms, "ms") : "–"), numeric: true },
      { title: "Why", value: (row) => failure(row.gate) },
    ],
  });
  const panel = element(
    "section",
    { class: "panel", hidden: true },
    element("div", { class: "bar" }, heading, state, buttons.element),
    bars.element,
    here,
    terms,
    element("details", {}, element("summary", {}, "Sites"), sites.element),
  );

  return {
    element: panel,
    /** @param {Api.ShownRollout} rollout */
    update(rollout) {
      panel.hidden = !rollout;
      if (!rollout) return;
      const [kind, text] = stateOf(rollout);
      setText(heading, `Rollout: ${rollout.previous} → ${rollout.version}`);
      setChildren(state, [badge(kind, text)]);
      bars.update(rollout);
      setText(here, aboutHere(site, rollout.here));
      setText(terms, `Each site tries it for ${duration(rollout.terms.observe_s)}; ${conditions(rollout.terms)}`);
      sites.update(rollout.waves.flatMap((wave, index) => wave.map((one) => ({ ...one, wave: index + 1 }))));
      model = rollout.model;
      buttons.allow(changesOf(rollout));
    },
  };
}

/** @param {Api.ShownRollout} rollout */
function changesOf(rollout) {
  if (rollout.is_stopped) return ["again"];
  if (rollout.established === rollout.version) return ["back"];
  return [rollout.terms.is_paused ? "resume" : "pause", "back"];
}

const inWords = (wave) => ORDER.filter((stage) => wave[stage]).map((stage) => `${wave[stage]} ${KINDS[stage][1]}`).join(", ");

/** @param {Api.RolloutTerms} terms */
function conditions(terms) {
  const told = [`errors at most ${percent(terms.error_rate_max)}`];
  if (terms.p99_ms_max) told.push(`p99 at most ${number(terms.p99_ms_max, "ms")}`);
  if (terms.p99_ratio_max) told.push(`p99 at most ${number(terms.p99_ratio_max)} times the previous version's`);
  if (terms.accuracy_min) told.push(`accuracy at least ${percent(terms.accuracy_min)} on ${terms.holdout}${terms.target ? `, column ${terms.target}` : ""}`);
  if (terms.better_on) told.push(`better than the site's own version on ${terms.better_on}${terms.metric ? ` by ${terms.metric}` : ""}`);
  if (terms.loss_budget) told.push(`a lead is enough within a loss budget of ${terms.loss_budget} points`);
  if (terms.requests_min) told.push(`${terms.requests_min} requests in each wave`);
  return told.join(", ");
}

/** @param {Site} site */
function act(site, model, change) {
  if (change === "back") return openAction(rollback(site, model));
  const [title, consequence, answer] = {
    pause: [`Pause the rollout of ${model}?`, "No further site switches to the new version.", "Pause"],
    resume: [`Resume the rollout of ${model}?`, "Further sites switch to the new version.", "Resume"],
    again: [`Try the rollout of ${model} again?`, "It starts again from the first wave.", "Try again"],
    unmeasured: [`Let the new version of ${model} pass unmeasured?`, WAIVER, "Let it pass"],
  }[change];
  const options = change === "pause" ? {} : { again: change === "again", unmeasured: change === "unmeasured" };
  return openAction(commandAction(site, { title, consequence, answer, orders: () => [[change === "pause" ? "rollout pause" : "rollout resume", [model], options]] }));
}

/**
 * Formats a site's figure. Other sites round it down until their rollout is over; older ones then report none.
 * @param {SiteRow} row
 * @param {string} [unit]
 */
function counted(row, value, unit) {
  const text = number(value, unit);
  if (row.presence === "this site") return text;
  if (!row.requests && ["ended", "stopped"].includes(row.stage)) return "–";
  return value && ["trying", "passed"].includes(row.stage) ? `≥ ${text}` : text;
}
