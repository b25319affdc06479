// Training: each job's progress, its metrics by round and site, who contributed what, and its result.

import { badge, byName, duration, element, explanation, mountItems, nextStep, number, offer, percent, setFacts, setText, svg, table, unansweredText } from "./elements.js";
import { lineChart, shareBar } from "./plots.js";
import { accountsPanel } from "./privacy.js";
import { paceFacts, pacePanel, roundsDone, shareDone, speed, timePanel } from "./training_pace.js";

/** @typedef {{name: string, state: string, reason: string, rounds: number | null, samples: number | null, metrics: Record<string, number>, marks: Map<number, string>, pace?: Api.SiteFigures}} Contribution */

export const KINDS = { running: "good", finished: "good", waiting: "off", paused: "warning", cancelled: "off", failed: "bad" };
const DOING = {
  invited: ["off", "invited"],
  waiting: ["off", "waiting"],
  queued: ["off", "queued for hosts"],
  training: ["good", "training"],
  offering: ["good", "has trained"],
  offered: ["good", "has trained"],
  fetched: ["good", "delivered"],
  withdrawn: ["bad", "gave up"],
  out: ["warning", "takes no part"],
  offline: ["bad", "offline"],
  drained: ["warning", "drained"],
};
const OUTSTANDING = ["invited", "waiting", "queued", "training", "offering", "offered", "offline"];
const RESULTS = { passed: "good", failed: "bad", not_measured: "warning" };
const NAMED_MAX = 5;
export const ENDED = ["finished", "failed", "cancelled"];
const ENDS = { finished: "all rounds are done", cancelled: "an admin has cancelled it" };
const LINES = 7;
const MEAN = "mean over sites";
const REGION = "region ";
const FULL_BITS = 32;
const OWN_KEYS = new Set(["site", "name", "update", "samples", "round", "region", "until", "left_out"]);

/** @param {Site} site */
export const mount = (root, site) => mountItems(root, site, showAll, showJob);

/** @param {Site} site */
function showAll(place, site) {
  const empty = nextStep({ title: "No training job yet", text: "Each site trains on its own data, and sends only updates of the model. Give sites a [datasets.NAME] in their settings, and submit a job.", command: "atoll job submit job.toml", guide: "train/index" });
  /** @type {Table<Api.JobRow>} */
  const jobs = table({
    caption: "Training jobs",
    key: (row) => row.id,
    open: (row) => site.show(row.id),
    sortBy: 1,
    columns: [
      { title: "Job", value: (row) => row.id },
      { title: "State", value: (row) => `${ENDED.indexOf(row.state)} ${row.state}`, show: (row) => badge(KINDS[row.state] ?? "off", row.state) },
      { title: "Rounds", value: (row) => shareDone(row), show: (row) => rounds(row) },
      { title: "Result", value: (row) => Object.values(row.metrics)[0], show: (row) => measured(row.metrics, row) },
      { title: "Aggregator", value: (row) => row.aggregator, show: (row) => row.aggregator ?? "–" },
      { title: "Now", value: (row) => row.reason, show: (row) => [row.reason, left(row)].filter(Boolean).join("; ") || "–" },
    ],
  });
  const panel = element("section", { class: "panel" }, empty, jobs.element);
  place.append(panel);
  return site.follow("/1/jobs", (answer, error) => {
    if (!answer) return site.tell(explanation(error), "bad");
    empty.hidden = answer.jobs.length > 0;
    jobs.element.hidden = !answer.jobs.length;
    jobs.update(answer.jobs);
    return undefined;
  });
}

/** @param {Api.JobRow | Api.JobDetails} row */
const left = (row) => (row.left_s && !ENDED.includes(row.state) ? `about ${duration(row.left_s)} left` : "");
/** @param {Api.MetricNotes} job */
export function measured(metrics, job = {}) {
  const remarks = (name) => (job.mean_over_sites?.includes(name) ? ` (${MEAN})` : "") + (job.unreliable_metrics?.includes(name) ? " (unreliable: may be noise)" : "");
  return Object.entries(metrics ?? {}).slice(0, 2).map(([name, value]) => `${name} ${name === "accuracy" ? percent(value) : number(value)}${remarks(name)}`).join(", ") || "–";
}

/** @param {Api.JobDetails} job */
const isShared = (job) => job.dataset.startsWith("shared:");
/** @param {Api.JobDetails} job */
const endOf = (job) => (job.state === "finished" && job.round >= job.rounds && (job.epochs_done ?? 0) < job.epochs ? "its last round came before its epochs were done" : ENDS[job.state]);

/** @param {Api.JobRow} row */
function rounds(row) {
  return element(
    "span",
    { class: "with-line" },
    shareBar(shareDone(row)),
    roundsDone(row),
  );
}

// --- one job -----------------------------------------------------------------------------------
/** @param {Site} site */
function showJob(place, site, id) {
  const state = element("span");
  const facts = element("p", { class: "hint" });
  const problem = element("p", { class: "problem", role: "alert" });
  const warnings = element("section", { class: "panel data-warnings", hidden: true });
  const accounts = accountsPanel();
  const pace = pacePanel();
  const time = timePanel();
  const now = element("dl", { class: "facts" });
  const progress = element("div", { class: "progress" });
  const cancel = element("button", { type: "button", class: "danger for-admins", hidden: true, onclick: () => cancelJob(site, id) }, "Cancel");
  const result = element("div", { class: "result" });
  const which = element("select", { id: "metric", hidden: true });
  const label = element("label", { for: "metric", hidden: true }, "Metric");
  const whose = element("select", { id: "curves-of" });
  const few = element("span", { class: "choose", hidden: true }, element("label", { for: "curves-of" }, "Site"), whose);
  const curve = lineChart({ title: "By round and site", x: "round", y: "value", height: 260 });
  /** @type {Table<Contribution>} */
  const sites = table({
    caption: `Sites of ${id}`,
    key: (row) => row.name,
    columns: [
      { title: "Site", value: (row) => row.name },
      { title: "Now", value: (row) => row.state, show: (row) => doing(row) },
      { title: "Counted in", value: (row) => row.rounds, show: (row) => roundsOf(row, job) },
      { title: "Samples", value: (row) => row.samples, show: (row) => number(row.samples), numeric: true },
      { title: "Speed", value: (row) => row.pace?.per_s, show: (row) => speed(row.pace), numeric: true },
      { title: "Time training", value: (row) => row.pace?.training_share, show: (row) => percent(row.pace?.training_share), numeric: true },
      { title: "Last result", value: (row) => Object.values(row.metrics)[0], show: (row) => measured(row.metrics) },
    ],
  });
  const covered = element("p", { class: "hint" });
  place.append(
    element("p", {}, element("a", { href: "#/training" }, "All jobs")),
    element("div", { class: "bar" }, element("h2", { class: "item" }, id), state, facts, element("span", { class: "actions" }, cancel)),
    problem,
    warnings,
    element(
      "div",
      { class: "columns" },
      element("section", { class: "panel all-and-sites" }, element("div", { class: "bar" }, label, which, few), curve.element),
      element("section", { class: "panel" }, element("h3", {}, "Progress"), progress, now, result),
    ),
    pace.element,
    time.element,
    element(
      "section",
      { class: "panel long" },
      element("h3", {}, "What each site contributed"),
      sites.element,
      covered,
      element("p", { class: "hint" }, "One mark per round. Filled: counted. Pale: counted late. Outlined: left out. Grey: did not take part."),
    ),
    accounts.element,
  );
  /** @type {Api.JobDetails} */
  let job = null;
  for (const control of [which, whose]) control.addEventListener("change", drawCurve);

  function drawCurve() {
    curve.update(curves(job, which.value, whose.value));
  }

  return site.follow(`/data/job${site.isAdmin() ? "" : "/summary"}?job=${encodeURIComponent(id)}`, (answer, error) => {
    setText(problem, explanation(error));
    if (!answer) return;
    job = answer;
    const isOver = ENDED.includes(job.state);
    state.replaceChildren(badge(KINDS[job.state] ?? "off", job.state));
    setText(facts, `${job.code_recipe || (job.code ? "own code" : job.recipe)} on ${job.dataset}`);
    cancel.hidden = isOver;
    progress.replaceChildren(shareBar(shareDone(job)));
    pace.update(job);
    time.update(job);
    const told = [
      ["Round", `${roundsDone(job)}${left(job) ? `, ${left(job)}` : ""}`],
      ["Aggregator", job.aggregator ?? "none yet"],
      [isOver ? "End" : "Waiting for", (job.waiting_for || job.reason).replace(/^waiting for /, "") || endOf(job) || "nothing"],
      ["Committee", job.committee.join(", ")],
    ];
    told.push(["Protection", job.privacy.protection]);
    accounts.update(job.privacy);
    if (job.gpu_sites?.length) told.push(["On a GPU", job.gpu_sites.join(", ")]);
    if (job.sites_per_round) told.push(["Sites per round", `${job.sites_per_round}, drawn at random`]);
    const exchange = describeExchange(job);
    if (exchange) told.push(["Exchange", exchange]);
    if (job.repeat) told.push(["Cycles", `${job.repeat.cycle} of at most ${job.repeat.cycles_max}; the next needs ${job.repeat.labels_new} new rows and a rest of ${job.repeat.hours_min} h`]);
    if (job.start) told.push([job.evaluate_only ? "Only evaluates" : "Starts from", job.start]);
    if (job.patience && job.best) told.push(["Early stopping", `after ${job.patience} rounds without progress; the result is the best round, ${job.best.round}`]);
    const election = job.election ?? job.region?.election;
    if (election) {
      const since = new Date(election.since * 1000).toLocaleString();
      told[2] = [`No aggregator${job.election ? "" : " in this region"}`, [`Since ${since}: ${election.why}`, election.mend].filter(Boolean).join("; ")];
    }
    if (!isOver && job.state !== "resting") told.splice(3, 0, ["No update yet", outstanding(job.participants)]);
    if (job.participants_unanswered?.length) told.push(["State unknown", unansweredText({ unanswered: job.participants_unanswered })]);
    told.splice(1, 0, ...paceFacts(job));
    setFacts(now, told);
    const metrics = [...new Set(job.rounds_done.flatMap((one) => Object.keys(one.metrics)))];
    if ([...which.options].map((one) => one.value).join() !== metrics.join()) {
      const chosen = which.value;
      which.replaceChildren(...metrics.map((name) => element("option", {}, name)));
      if (metrics.includes(chosen)) which.value = chosen;
      which.hidden = label.hidden = metrics.length < 2;
    }
    const rows = contributions(job);
    offer(whose, rows.map((one) => one.name), `${LINES} largest`);
    few.hidden = rows.length <= LINES;
    drawCurve();
    sites.update(rows);
    setText(covered, job.rounds_done[0]?.round > 1 ? `The table covers the last ${job.rounds_done.length} rounds; atoll job result writes all to sites.csv.` : "");
    drawWarnings(warnings, [...(job.warnings ?? []), ...outliers(job), ...(job.region?.rounds_done ? outliers(job.region) : [])]);
    drawResult(result, job);
  });
}

/**
 * How updates and results travel, and what the recipe has chosen; empty if all is as by default.
 * @param {Api.JobDetails} job
 */
function describeExchange(job) {
  return [
    job.update_bits < FULL_BITS && `updates in ${job.update_bits} bits`,
    job.result_bits < FULL_BITS && `results in ${job.result_bits} bits`,
    job.ranges > 1 && `up to ${job.ranges} ranges`,
    job.overlap > 0 && `overlap of up to ${percent(job.overlap)} of a round`,
    job.exchange_note && `the recipe ${job.exchange_note.replaceAll("\n", "; ")}`,
  ].filter(Boolean).join("; ");
}

/**
 * The sites whose update of this round has not arrived, and what they do.
 * @param {Api.ParticipantRow[]} participants
 */
function outstanding(participants) {
  const late = participants.filter((one) => OUTSTANDING.includes(one.state)).sort((a, b) => byName(a.name, b.name));
  const named = late.slice(0, NAMED_MAX).map((one) => `${one.name} (${DOING[one.state][1]})`);
  return [...named, ...(late.length > NAMED_MAX ? [`${late.length - NAMED_MAX} more`] : [])].join(", ") || "–";
}

/** @param {Contribution} row */
function doing(row) {
  if (["–", "over"].includes(row.state)) return "–";
  const shown = badge(...(DOING[row.state] ?? ["off", row.state]));
  return row.reason ? element("div", {}, shown, element("span", { class: "why" }, row.reason)) : shown;
}

/**
 * The site or region of an update, as the rest of the answer names it. The update's own name also says which delegate has sent it, and whether it was late.
 * @param {Api.CountedUpdate} update
 */
const partyOf = (update) => (update.region ? REGION + update.region : update.name.split(", late from")[0]);

/**
 * All hold-outs together, then the site `only` or those with most samples. The updates of a round judge the parameters before it.
 * @param {Api.JobDetails} job
 */
export function curves(job, metric, only) {
  const done = job.rounds_done;
  const whole = { name: job.mean_over_sites?.includes(metric) ? MEAN : "all sites", points: done.map((one) => [one.round, one.metrics[metric] ?? null]) };
  const sites = new Map();
  for (const one of done) {
    for (const update of one.counted) {
      if (update.round || typeof update[metric] !== "number" || one.round < 2) continue;
      const name = partyOf(update);
      if (!sites.has(name)) sites.set(name, { name, samples: 0, points: [] });
      const line = sites.get(name);
      line.samples += update.samples;
      line.points.push([one.round - 1, update[metric]]);
    }
  }
  for (const one of job.final_sites ?? []) {
    if (typeof one.metrics[metric] === "number") sites.get(one.name)?.points.push([job.round, one.metrics[metric]]);
  }
  const shown = [...sites.values()].filter((one) => !only || one.name === only).sort((a, b) => b.samples - a.samples).slice(0, LINES);
  return [whole, ...shown.sort((a, b) => byName(a.name, b.name))];
}

/**
 * A row for each site or region: what it does now, and what it has given so far.
 * @param {Api.JobDetails} job
 */
export function contributions(job) {
  /** @type {Map<string, Contribution>} */
  const rows = new Map();
  const row = (name) => {
    if (!rows.has(name)) rows.set(name, { name, state: "–", reason: "", rounds: 0, samples: 0, metrics: {}, marks: new Map() });
    return rows.get(name);
  };
  for (const one of job.rounds_done) {
    for (const update of one.counted) {
      const found = row(partyOf(update));
      found.rounds += 1;
      found.samples = isShared(job) ? found.samples + update.samples : update.samples; // a site's own are the same in each round
      found.marks.set(one.round, update.round ? "late" : "counted");
      const metrics = Object.entries(update).filter(([key, value]) => !OWN_KEYS.has(key) && typeof value === "number" && !["holdout", "chance", "train_s"].includes(key));
      if (!update.round) found.metrics = Object.fromEntries(metrics);
    }
    for (const update of one.left_out) row(update.name).marks.set(one.round, "left");
  }
  for (const one of job.final_sites ?? []) row(one.name).metrics = one.metrics; // as where its curve ends
  for (const site of job.training?.sites ?? []) row(site.name).pace = site;
  for (const one of job.participants) Object.assign(row(one.name), { state: one.state, reason: one.reason });
  const hasRegions = job.region || [...rows.keys()].some((name) => name.startsWith(REGION));
  return hasRegions ? withoutSitesOfRegions([...rows.values()]) : [...rows.values()];
}

/**
 * The rounds of a job name its regions, and not their sites. So a site that no round names may have trained in all of them.
 * It is listed only if it has a state to report, such as offline, and then without counts.
 * @param {Contribution[]} rows
 */
function withoutSitesOfRegions(rows) {
  return rows.flatMap((row) => {
    if (row.marks.size || row.name.startsWith(REGION)) return [row];
    return row.state in DOING || row.reason ? [{ ...row, rounds: null, samples: null }] : [];
  });
}

/**
 * A mark for each round, in one path for each kind.
 * @param {Contribution} row
 * @param {Api.JobDetails} job
 */
function roundsOf(row, job) {
  const known = job.rounds_done.map((one) => one.round);
  if (!known.length || row.rounds === null) return "–";
  const cell = Math.max(4, Math.min(16, Math.floor(360 / known.length)));
  const paths = {};
  known.forEach((round, index) => {
    const kind = row.marks.get(round) ?? "absent";
    const [x, size] = [index * cell + 0.5, cell - 2];
    paths[kind] = `${paths[kind] ?? ""}M${x} 2.5h${size}v11h${-size}z`;
  });
  const label = `${row.rounds} of ${known.length} rounds`;
  const width = known.length * cell;
  return element(
    "span",
    { class: "with-line" },
    svg("svg", { class: "rounds", "aria-hidden": "true", viewBox: `0 0 ${width} 16`, width, height: 16 }, Object.entries(paths).map(([kind, d]) => svg("path", { class: kind, d }))),
    label,
  );
}

/**
 * A warning for each site whose updates a robust rule found far from most others.
 * @param {Pick<Api.RegionJob, "rounds_done">} job
 */
function outliers(job) {
  const counts = new Map();
  for (const name of job.rounds_done.flatMap((one) => one.outliers ?? [])) counts.set(name, (counts.get(name) ?? 0) + 1);
  return [...counts].map(([name, count]) => ({ name, text: `an outlier in ${count} of ${job.rounds_done.length} rounds` }));
}

/**
 * Each warning about data or GPUs once, with the sites that it is about.
 * @param {Pick<Api.SiteWarning, "name" | "text">[]} warnings
 */
function drawWarnings(place, warnings) {
  const key = JSON.stringify(warnings);
  if (place.dataset.key === key) return;
  place.dataset.key = key;
  place.hidden = !warnings.length;
  const names = (text) => warnings.filter((one) => one.text === text).map((one) => one.name).join(", ");
  const texts = [...new Set(warnings.map((one) => one.text))];
  place.replaceChildren(element("h3", {}, "Warnings"), element("ul", {}, texts.map((text) => element("li", {}, `${names(text)}: ${text}`))));
}

/** @param {Api.JobDetails} job */
function drawResult(place, job) {
  const key = JSON.stringify([job.state, job.final, job.best, job.published, job.checks]);
  if (place.dataset.key === key) return;
  place.dataset.key = key;
  if (![...ENDED, "resting"].includes(job.state) || !job.round) return place.replaceChildren();
  const link = (part, text) =>
    element("li", { class: "for-admins" }, element("a", { href: `data/job/result/${part}?job=${encodeURIComponent(job.id)}`, download: "" }, text));
  return place.replaceChildren(
    element("h3", {}, "Result"),
    element("p", {}, job.withheld ? job.withheld : job.final ? `${measured(job.final.metrics, job)} on ${number(job.final.held_out)} samples held out` : "It was not evaluated."),
    element(
      "ul",
      {},
      job.metrics_noise === 0 && element("li", {}, "With this kind of noise, no metrics leave a site."),
      job.metrics_noise > 0 && element("li", {}, `Metrics and samples are estimates: each count of each site is off by about ${Math.max(1, Math.round(job.metrics_noise))} of its held-out rows.`),
      job.final?.is_personal && element("li", {}, "These metrics need tensors that stay at each site; the result's files lack them."),
      ...(job.checks ?? []).map((check) => element("li", {}, `Check of ${check.name}: `, badge(RESULTS[check.result] ?? "off", check.result.replace("_", " ")), ` ${check.reason}`)),
      job.is_held_back && element("li", {}, job.reason),
      job.published && element("li", {}, job.is_held_back ? "The last published version is still " : "Published as ", element("a", { href: `#/models/${encodeURIComponent(job.published.split(":")[0])}` }, job.published)),
      !job.final?.is_personal && (job.publish_as || job.code_recipe ? link("folder", "Save the model (a directory for transformers, as tar)") : link("model", "Save the model (ONNX)")),
      link("final", "Save the last parameters (safetensors)"),
      job.best && link("best", `Save the best parameters, of round ${job.best.round}`),
    ),
  );
}

/** @param {Site} site */
function cancelJob(site, id) {
  return site.attempt(async () => {
    const why = "Every site stops training for it. Completed rounds are kept, but the job cannot be resumed.";
    if (!(await site.confirm(`Cancel ${id}?`, "Cancel the job", why))) return;
    const draft = await site.post("/data/job/cancel", { job: id });
    await site.sign(draft);
    site.tell(`${id} is cancelled`);
  });
}
