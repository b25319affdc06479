// How fast a job trains: curves of its losses, its tokens a second, and each site's share of the time spent training.

import { duration, element, number, offer, percent, setText, table } from "./elements.js";
import { lineChart } from "./plots.js";

const LINES = 7;

const isKnown = (value) => value !== null && value !== undefined;
const wholePercent = (share) => percent(isKnown(share) ? Math.round(100 * share) / 100 : null);

/** @param {Api.Rates} rates */
export const speed = (rates) => number(rates?.per_s, `${rates?.unit}/s`);

/**
 * The share of a job that is done; one with epochs ends after them, or after its rounds.
 * @param {Api.JobRow | Api.JobDetails} job
 */
export const shareDone = (job) => Math.max(job.round / job.rounds, job.epochs ? (job.epochs_done ?? 0) / job.epochs : 0);

/** @param {Api.JobRow | Api.JobDetails} job */
export const roundsDone = (job) => (job.epochs ? `${job.round}, epoch ${(job.epochs_done ?? 0).toFixed(2)} of ${job.epochs}` : `${job.round} of ${job.rounds}`);

/**
 * Names and texts of the figures that are known of the last rounds and the open one.
 * @param {Api.JobDetails} job
 */
export function paceFacts(job) {
  const facts = [];
  const last = job.training;
  if (last?.step) facts.push(["Step", last.step.toLocaleString("en")]);
  if (isKnown(job.epochs_done) && !job.epochs) facts.push(["Epoch", job.epochs_done.toFixed(2)]);
  if (isKnown(last?.train_loss)) facts.push(["Loss", `${number(last.train_loss)} in training, ${number(last.held_out_loss)} held out`]);
  if (isKnown(last?.per_s)) facts.push(["Speed", `${speed(last)}, ${duration(last.round_s)} a round`]);
  if (isKnown(last?.training_share)) facts.push(["Training", `${percent(last.training_share)} of the time`]);
  const here = job.training_here;
  const open = [
    job.updates?.expected && `${job.updates.arrived} of ${job.updates.expected} updates have arrived`,
    job.trained && `${percent(job.trained)} trained here`,
    isKnown(here?.train_loss) && `loss ${number(here.train_loss)}`,
    isKnown(here?.per_s) && speed(here),
  ].filter(Boolean);
  if (open.length && job.state === "running") facts.push(["Open round", open.join(", ")]);
  return facts;
}

/** A panel with a chart for each figure that the job has measured. */
export function pacePanel() {
  const whose = element("select", { id: "pace-of" });
  const few = element("span", { class: "choose", hidden: true }, element("label", { for: "pace-of" }, "Site"), whose);
  const charts = element("div", { class: "pair" });
  const hint = element("p", { class: "hint" }, "A round that was paused or got another aggregator has no rate. Of a long job, evenly spaced rounds are shown.");
  const panel = element("section", { class: "panel pace", hidden: true }, element("div", { class: "bar" }, element("h3", {}, "Training"), few), charts, hint);
  const made = new Map();
  /** @type {Api.JobDetails} */
  let job = null;
  whose.addEventListener("change", draw);

  function draw() {
    const curves = job.curves;
    const line = (name, values, factor = 1) => ({ name, points: curves.rounds.map((round, at) => [round, isKnown(values[at]) ? factor * values[at] : null]) });
    const sites = chosenSites(curves.sites, whose.value);
    const unit = job.training?.unit === "samples" ? "Samples" : "Tokens";
    const losses = [line("training", curves.whole.train_loss), { name: "held out", points: curves.held_out_loss }];
    const wanted = [
      { title: "Loss", y: "loss", series: curves.whole.train_loss.some(isKnown) ? losses : [] },
      { title: `${unit} a second, whole job`, y: "a second", low: 0, series: [line("all sites", curves.whole.per_s)] },
      { title: "Time spent training, %", y: "percent", low: 0, high: 100, series: [curves.whole, ...sites].map((site) => line(site.name, site.training_share, 100)) },
      // Each site has the same colour as in the chart before.
      { title: `${unit} a second while a site trains`, y: "a second", low: 0, series: sites.map((site) => line(site.name, site.per_s)), firstColour: 1 },
    ].filter(({ series }) => series.some(({ points }) => points.some(([, value]) => value !== null)));
    for (const { series, ...options } of wanted) {
      if (!made.has(options.title)) made.set(options.title, lineChart({ x: "round", ...options }));
      made.get(options.title).update(series, { range: [0] });
    }
    const shown = wanted.map(({ title }) => made.get(title).element);
    if (shown.length !== charts.children.length || shown.some((chart, at) => chart !== charts.children[at])) charts.replaceChildren(...shown);
    panel.hidden = !shown.length;
  }

  return {
    element: panel,
    /** @param {Api.JobDetails} given */
    update(given) {
      job = given;
      if (!job.curves) return;
      offer(whose, job.curves.sites.map((site) => site.name), `${LINES} that wait most`);
      few.hidden = job.curves.sites.length <= LINES;
      draw();
    },
  };
}

/** A panel that shows where each site's time has gone in the last rounds. */
export function timePanel() {
  const column = (title, /** @type {(site: Api.SiteFigures) => number} */ value) => ({ title, value, show: (site) => wholePercent(value(site)), numeric: true });
  /** @type {Table<Api.SiteFigures>} */
  const sites = table({
    caption: "Shares of each site's time",
    key: (site) => site.name,
    columns: [
      { title: "Site", value: (site) => site.name },
      column("Training", (site) => site.training_share),
      column("Evaluating", (site) => site.time_shares?.evaluating),
      column("Loading and writing", (site) => site.time_shares?.parameters),
      column("Waiting for data", (site) => site.time_shares?.data),
      column("Waiting for the result", (site) => site.time_shares?.result),
      column("Other", (site) => site.time_shares?.other),
    ],
  });
  const hint = element("p");
  const note = element("p", { class: "hint" }, "In the last five rounds. Other includes the start of a trainer, and attempts that have failed.");
  const panel = element("section", { class: "panel long time-shares", hidden: true }, element("h3", {}, "Where each site's time goes"), hint, sites.element, note);
  return {
    element: panel,
    /** @param {Api.JobDetails} job */
    update(job) {
      panel.hidden = !job.training?.sites.some((site) => site.time_shares);
      if (panel.hidden) return;
      hint.hidden = !job.training.hint;
      setText(hint, `Hint: ${job.training.hint}.`);
      sites.update(job.training.sites);
    },
  };
}

/**
 * The site `only`, or those that last trained for the least share of the time, in the order of their names.
 * @param {Api.Curves[]} sites
 */
function chosenSites(sites, only) {
  if (only) return sites.filter((site) => site.name === only);
  const lastShare = (/** @type {Api.Curves} */ site) => site.training_share.filter(isKnown).at(-1) ?? Infinity;
  const waiting = new Set([...sites].sort((a, b) => lastShare(a) - lastShare(b)).slice(0, LINES));
  return sites.filter((site) => waiting.has(site));
}
