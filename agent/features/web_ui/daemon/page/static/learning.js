// Learning: for each model and site its version, samples, labels, quality, comparisons and drift.
// Older sites send no quality, and no metric of a comparison.

import { reviewPanel, sentence } from "./comparison_review.js";
import { badge, byName, element, explanation, instant, mountItems, nextStep, number, percent, plural, searchField, setChildren, setFacts, setText, table, unansweredText, withQuery } from "./elements.js";
import { lineChart } from "./plots.js";

/** @typedef {Api.DatasetLearning & {site: string}} Row */

const READ_EVERY_MS = 10_000; // each reading asks the sites
const LINES_MAX = 8; // a chart has so many colours
const CLASSES_MAX = 20; // as many as other sites send
const VERDICTS = { better: "good", comparing: "warning" };
const WITHHELD = "Metrics are withheld under a minimum privacy level, and outside the residency of the samples. Admins see them in that site's own web UI.";

/** @param {Site} site */
export const mount = (root, site) => mountItems(root, site, showAll, showOne);

/** @type {<T>(title: string, value: (row: T) => number) => Column<T>} */
const count = (title, value) => ({ title, value: (row) => value(row) ?? -1, show: (row) => number(value(row)), numeric: true });
/** @param {Api.ShownComparison} one */
const verdict = (one) => (one ? badge(VERDICTS[one.verdict] ?? "off", one.verdict ?? "withheld") : "–");
/** @param {Row} row */
const versions = (row) => row.serving.map((one) => (one.startsWith(`${row.model}:`) ? one.slice(row.model.length + 1) : one)).join(", ");

/** @param {Api.DriftState} drift */
function driftBadge(drift) {
  if (!drift) return "–";
  if (drift.hours_lacking) return badge("off", `needs ${plural(drift.hours_lacking, "more hour")}`);
  return drift.since_s ? badge("warning", "drifting") : badge("good", "steady");
}

/** @param {Api.QualityMetrics | Api.QualityAlert} figures */
const source = (figures) => (figures.is_model_labelled ? " (model-labelled)" : "");
const metricName = (metric) => metric?.replace("_", " ") ?? "";
/** @param {Api.ShownComparison} comparison */
const compared = (comparison) => (comparison?.metric ? `${number(comparison.candidate_value)} against ${number(comparison.served_value)}` : "–");

/**
 * The served version's metric. While labels are late, it is an earlier version's, which is then named.
 * @param {Row} row
 */
function latestQuality({ quality, model, serving }) {
  const served = quality?.versions.find((figures) => serving.includes(`${model}:${figures.version.split(" ")[0]}`));
  const latest = served ?? quality?.versions[0];
  if (!latest) return "–";
  return `${metricName(quality.metric)} ${number(latest.value)}${source(latest)}${served ? "" : ` of version ${latest.version}`}`;
}

/** @param {Row} row */
function qualityBadge({ quality, bias, problems }) {
  if (!quality) return "–";
  if (quality.alerts.some((alert) => alert.kind !== "share")) return badge("bad", "worse");
  if (quality.alerts.length) return badge("warning", "predictions shifted");
  if (problems?.length) return badge("warning", "needs attention");
  if (bias) return badge("warning", "one-sided labels");
  return quality.versions.length ? badge("good", "no alert") : badge("off", "no labels");
}

/** @param {Api.QualityAlert} alert */
function alertText(alert, metric) {
  const [what, show] = alert.kind === "metric" ? [metricName(alert.metric ?? metric), number] : [`${alert.kind} of ${alert.name}`, percent];
  return `The ${what} went from ${show(alert.before)} to ${show(alert.now)} since ${instant(alert.since_s)}${source(alert)}.`;
}

/**
 * A line for each source of labels that has figures. A period without one is a gap.
 * @param {Api.QualityMetrics[]} history
 * @param {(figures: Api.QualityMetrics) => number} value
 */
function lines(history, name, value) {
  return [false, true]
    .map((byModel) => history.filter((figures) => figures.is_model_labelled === byModel))
    .filter((periods) => periods.some((figures) => value(figures) !== null))
    .map((periods) => ({ name: name + source(periods[0]), points: periods.map((figures) => [figures.at, value(figures)]) }));
}

/** The metric and the recalls by version and over time, and the shares of answers: `{element, update(quality)}`. */
function qualityPanel() {
  const chart = (title, y, more) => lineChart({ title, x: "Time", y, low: 0, isTime: true, ...more });
  const metric = chart("The metric, by the time of the request", "Value");
  const recall = chart("Recall of each class, %", "Recall", { high: 100 });
  const shares = chart("Shares of the predictions, %", "Share", { empty: "No whole day yet" });
  const note = element("p", { class: "hint" });
  /** @type {Table<Api.QualityMetrics & {recall: string}>} */
  const list = table({
    caption: "Quality by version",
    key: (row) => row.version + source(row),
    empty: "No labels count yet.",
    sortBy: 1,
    columns: [
      { title: "Version", value: (row) => row.version + source(row) },
      { title: "Last labelled request", value: (row) => -row.until_s, show: (row) => instant(row.until_s) },
      count("Labels", (row) => row.labels),
      count("Metric", (row) => row.value),
      { title: "Recall", value: (row) => row.recall || "–" },
    ],
  });
  const parts = [list, metric, recall, shares].map((part) => part.element);
  const panel = element("section", { class: "panel stack", hidden: true }, element("h3", {}, "Quality"), parts, note);
  /** @param {Api.Quality} quality */
  function update(quality) {
    panel.hidden = !quality;
    if (!quality) return;
    const history = quality.history ?? [];
    // An object loses the order of keys that are numbers, as classes often are.
    const latest = new Map([...quality.versions].reverse().flatMap((row) => Object.entries(row.recalls)));
    const weakest = [...latest.keys()].sort((a, b) => latest.get(a) - latest.get(b));
    const alerted = (kind) => quality.alerts.filter((alert) => alert.kind === kind).map((alert) => alert.name);
    const first = (kind, names) => [...new Set([...alerted(kind), ...names])].filter((name) => names.includes(name));
    const classes = first("recall", weakest).slice(0, CLASSES_MAX);
    /** @param {Api.QualityMetrics} row */
    const recallOf = (row, name) => (Object.hasOwn(row.recalls, name) ? 100 * row.recalls[name] : null);
    list.update(quality.versions.map((row) => ({ ...row, recall: classes.map((name) => `${name}: ${number(recallOf(row, name), "%")}`).join(", ") })));
    metric.update(lines(history, metricName(quality.metric), (figures) => figures.value));
    recall.element.hidden = !classes.length;
    recall.update(classes.flatMap((name) => lines(history, name, (figures) => recallOf(figures, name))).slice(0, LINES_MAX).sort((a, b) => byName(a.name, b.name)));
    const answers = first("share", Object.keys(quality.shares ?? {})).slice(0, LINES_MAX).sort(byName); // the colours of the recalls
    shares.update(answers.map((name) => ({ name, points: quality.shares[name].map(([at, share]) => [at, 100 * share]) })));
    const notes = [
      quality.classes > LINES_MAX && `The weakest of ${number(quality.classes)} classes are shown. At that site, atoll learning status --json has all.`,
      history.some((figures) => figures.value === null) && `A period whose labels have no failure has no ${metricName(quality.metric)}.`,
      quality.share_days_lacking && `The shares are watched after ${plural(quality.share_days_lacking, "more day")} with predictions.`,
    ];
    setText(note, notes.filter(Boolean).join(" "));
  }
  return { element: panel, update };
}

/** @param {Api.LossAccount} account */
function accountFacts(account) {
  if (!account) return [];
  const lead = `${Math.abs(account.gain).toFixed(1)} points ${account.gain < 0 ? "behind" : "ahead of"} version ${account.first}`;
  const needs = account.obstacle ? `proof, because the account cannot be kept: ${account.obstacle}` : account.is_spent ? "proof" : "only a lead";
  const decimals = Math.max(2, 1 - Math.floor(Math.log10(account.budget || 1))); // two digits of a small budget
  return [
    ["Against the first model", account.labels ? `${lead}, on ${plural(account.labels, "label")}` : "no labels yet"],
    ["Loss budget", `${account.loss.toFixed(Math.min(decimals, 100))} of ${account.budget} points are spent`],
    ["A new version needs", needs],
  ];
}

/**
 * Calls `show(rows, answer)` now and then, and writes a failure into `note`: `{read, end}`.
 * @param {Site} site
 * @param {(rows: Row[], answer: Api.FleetLearning) => void} show
 */
function reader(site, query, note, show) {
  let latest = 0;
  async function read() {
    const mine = ++latest;
    try {
      const found = await site.get(withQuery(site.isAdmin() ? "/1/admin-learning" : "/1/learning", query));
      if (mine === latest) show(found.sites.flatMap((one) => one.datasets.map((row) => ({ ...row, site: one.site }))), found);
    } catch (error) {
      setText(note, explanation(error));
    }
  }
  read();
  const timer = setInterval(() => document.hidden || read(), READ_EVERY_MS);
  return { read, end: () => clearInterval(timer) };
}

/** @param {Site} site */
function showAll(place, site) {
  const query = { find: "" };
  const note = element("p", { class: "hint" });
  /** @param {Row} row */
  const key = (row) => `${row.site}:${row.dataset}`;
  /** @type {Table<Row>} */
  const list = table({
    caption: "Models that learn",
    key,
    open: (row) => site.show(key(row)),
    empty: nextStep({ title: "No dataset collects samples", text: "Sites can keep samples of their requests, so that a model learns from them. A site's operator allows that with the setting collect in [datasets.NAME].", guide: "train/learning" }),
    sortBy: 1,
    columns: [
      { title: "Site", value: (row) => row.site },
      { title: "Model", value: (row) => row.model },
      { title: "Serves", value: versions },
      count("Samples", (row) => row.samples),
      count("Labels", (row) => row.labelled),
      { title: "Metric", value: latestQuality },
      { title: "Quality", value: (row) => row.quality?.alerts.length ?? -1, show: qualityBadge },
      { title: "Candidate", value: (row) => row.comparisons[0]?.version ?? "–" },
      { title: "Verdict", value: (row) => row.comparisons[0]?.verdict ?? "", show: (row) => verdict(row.comparisons[0]) },
      { title: "Drift", value: (row) => row.drift?.level ?? -1, show: (row) => driftBadge(row.drift) },
    ],
  });
  const reading = reader(site, query, note, (rows, { unanswered, unasked }) => {
    list.update(rows);
    const notes = [
      unansweredText({ unanswered }),
      unasked && "Search by name.",
      rows.some((row) => row.samples === null) && WITHHELD,
    ];
    setText(note, notes.filter(Boolean).join(" "));
  });
  const search = searchField("Find a site", "Find a site", (text) => {
    query.find = text;
    reading.read();
  });
  place.append(element("div", { class: "bar" }, search), element("section", { class: "panel" }, list.element), note);
  return reading.end;
}

/** @param {Site} site */
function showOne(place, site, item) {
  const [name, dataset] = item.split(":");
  const note = element("p", { class: "hint" });
  const facts = element("dl", { class: "facts" });
  const [alerts, reasons, quality] = [element("div"), element("div"), qualityPanel()];
  const say = (target, sentences) => setChildren(target, [...new Set(sentences)].filter(Boolean).map((text) => element("p", {}, text)));
  const chart = lineChart({ title: "Drift of the model's confidence", x: "Time", y: "Level", low: 0, high: 1.5, isTime: true });
  /** @type {Table<Api.ShownComparison>} */
  const list = table({
    caption: "Comparisons",
    key: (row) => `${row.begun_s} ${row.version}`,
    empty: "No candidate has been compared here.",
    columns: [
      { title: "Begun", value: (row) => -row.begun_s, show: (row) => instant(row.begun_s) },
      { title: "Candidate", value: (row) => `${row.model}:${row.version}${row.is_previous ? " (previous)" : ""}` },
      { title: "Against", value: (row) => row.served },
      { title: "Metric", value: (row) => `${metricName(row.metric)} ${compared(row)}${row.model_labelled ? ` (${number(row.model_labelled)} model-labelled)` : ""}` },
      count("Labels", (row) => row.labels),
      count("Wins", (row) => row.wins),
      count("Losses", (row) => row.losses),
      count("To label", (row) => row.unlabelled),
      { title: "Verdict", value: (row) => row.verdict, show: verdict },
    ],
  });
  const mayDecide = site.isAdmin() && name === site.name; // the cases stay at their site
  const review = reviewPanel(site, dataset, () => (review.read(), reading.read()));
  place.append(
    element("p", {}, element("a", { href: "#/learning" }, "All sites")),
    element("div", { class: "bar" }, element("h2", { class: "item" }, `${dataset} at ${name}`)),
    element("section", { class: "panel" }, facts, alerts, note),
    quality.element,
    element("section", { class: "panel" }, element("h3", {}, "Comparisons"), list.element, reasons),
    review.element,
    element("section", { class: "panel" }, chart.element),
  );
  const reading = reader(site, { site: name, history: dataset }, note, (rows) => {
    const row = rows.find((one) => one.dataset === dataset);
    if (!row) return setText(note, `${name} does not respond, or has no such dataset.`);
    setText(note, row.samples === null ? WITHHELD : "");
    say(alerts, [...(row.problems ?? []), row.bias && `${dataset}: ${row.bias}`, ...(row.quality?.alerts ?? []).map((alert) => alertText(alert, row.quality.metric))]);
    const isComparing = row.comparisons.some((comparison) => comparison.verdict === "comparing" && !comparison.is_previous);
    say(reasons, [
      ...(row.comparisons[0]?.failures?.summary ?? []).map(sentence),
      ...row.comparisons.map(({ model, version, reason, obstacle }) => (reason || obstacle) && `${model}:${version}: ${reason || obstacle}`),
      isComparing && !mayDecide && `An admin can see the disagreements, and decide, in the web UI of ${name}.`,
    ]);
    if (mayDecide && isComparing) review.read();
    else review.element.hidden = true;
    quality.update(row.quality);
    setFacts(facts, [
      ["Serves", row.serving.join(", ")],
      ["Samples", number(row.samples)],
      ["Labels", number(row.labelled)],
      ["Model-labelled", number(row.model_labelled)],
      ["Waiting for feedback", number(row.waiting)],
      ["Metric", latestQuality(row)],
      ["Quality", qualityBadge(row)],
      ["Drift", driftBadge(row.drift)],
      ...accountFacts(row.account),
    ]);
    list.update(row.comparisons);
    const points = row.drift?.history ?? [];
    chart.update([{ name: "level", points }, { name: "alert", points: points.map(([at]) => [at, 1]) }]);
  });
  return reading.end;
}
