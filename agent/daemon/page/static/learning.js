// Learning: for each model and site its version, samples, labels, wins and losses, and drift.

import { badge, element, explanation, instant, mountItems, number, plural, searchField, setFacts, setText, table, withQuery } from "./elements.js";
import { lineChart } from "./plots.js";

const READ_EVERY_MS = 10_000; // each reading asks the sites
const VERDICTS = { better: "good", comparing: "warning" };
const WITHHELD = "A site whose data set has a privacy floor shows its figures only in its own web UI.";

export const mount = (root, site) => mountItems(root, site, showAll, showOne);

const count = (title, value) => ({ title, value: (row) => value(row) ?? -1, show: (row) => number(value(row)), numeric: true });
const verdict = (one) => (one ? badge(VERDICTS[one.verdict] ?? "off", one.verdict) : "–");
const versions = (row) => row.serving.map((one) => (one.startsWith(`${row.model}:`) ? one.slice(row.model.length + 1) : one)).join(", ");

function driftBadge(drift) {
  if (!drift) return "–";
  if (drift.hours_lacking) return badge("off", `needs ${plural(drift.hours_lacking, "more hour")}`);
  return drift.since_s ? badge("warning", "drifting") : badge("good", "steady");
}

/** Calls `show(rows, answer)` now and then, and writes a failure into `note`: `{read, end}`. */
function reader(site, query, note, show) {
  let latest = 0;
  async function read() {
    const mine = ++latest;
    try {
      const found = await site.get(withQuery("/1/learning", query));
      if (mine === latest) show(found.sites.flatMap((one) => one.datasets.map((row) => ({ ...row, site: one.site }))), found);
    } catch (error) {
      setText(note, explanation(error));
    }
  }
  read();
  const timer = setInterval(() => document.hidden || read(), READ_EVERY_MS);
  return { read, end: () => clearInterval(timer) };
}

function showAll(place, site) {
  const query = { find: "" };
  const note = element("p", { class: "hint" });
  const key = (row) => `${row.site}:${row.dataset}`;
  const list = table({
    caption: "Models that learn",
    key,
    open: (row) => site.show(key(row)),
    empty: "No data set collects samples. A site's operator allows it with the setting collect.",
    sortBy: 1,
    columns: [
      { title: "Site", value: (row) => row.site },
      { title: "Model", value: (row) => row.model },
      { title: "Serves", value: versions },
      count("Samples", (row) => row.samples),
      count("Labels", (row) => row.labelled),
      { title: "Candidate", value: (row) => row.comparisons[0]?.version ?? "–" },
      count("Wins", (row) => row.comparisons[0]?.wins),
      count("Losses", (row) => row.comparisons[0]?.losses),
      { title: "Verdict", value: (row) => row.comparisons[0]?.verdict ?? "", show: (row) => verdict(row.comparisons[0]) },
      { title: "Drift", value: (row) => row.drift?.level ?? -1, show: (row) => driftBadge(row.drift) },
    ],
  });
  const reading = reader(site, query, note, (rows, { silent, unasked }) => {
    list.update(rows);
    const notes = [
      silent.length && `No answer from ${silent.join(", ")}.`,
      unasked && `Not asked: ${plural(unasked, "more site")}. Search by name.`,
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

function showOne(place, site, item) {
  const [name, dataset] = item.split(":");
  const note = element("p", { class: "hint" });
  const facts = element("dl", { class: "facts" });
  const chart = lineChart({ title: "Drift of the model's confidence", x: "Time", y: "Level", low: 0, high: 1.5, isTime: true });
  const list = table({
    caption: "Comparisons",
    key: (row) => `${row.begun_s} ${row.version}`,
    empty: "No candidate has been compared here.",
    columns: [
      { title: "Begun", value: (row) => -row.begun_s, show: (row) => instant(row.begun_s) },
      { title: "Candidate", value: (row) => `${row.model}:${row.version}` },
      { title: "Against", value: (row) => row.served },
      count("Wins", (row) => row.wins),
      count("Losses", (row) => row.losses),
      count("To label", (row) => row.unlabelled),
      { title: "Verdict", value: (row) => row.verdict, show: verdict },
    ],
  });
  place.append(
    element("p", {}, element("a", { href: "#/learning" }, "All sites")),
    element("div", { class: "bar" }, element("h2", { class: "item" }, `${dataset} at ${name}`)),
    element("section", { class: "panel" }, facts, note),
    element("section", { class: "panel" }, element("h3", {}, "Comparisons"), list.element),
    element("section", { class: "panel" }, chart.element),
  );
  return reader(site, { site: name, history: dataset }, note, (rows) => {
    const row = rows.find((one) => one.dataset === dataset);
    if (!row) return setText(note, `${name} does not answer, or has no such data set.`);
    setText(note, row.samples === null ? WITHHELD : (row.comparisons[0]?.obstacle ?? ""));
    setFacts(facts, [
      ["Serves", row.serving.join(", ")],
      ["Samples", number(row.samples)],
      ["Labels", number(row.labelled)],
      ["Model-labelled", number(row.model_labelled)],
      ["Drift", driftBadge(row.drift)],
    ]);
    list.update(row.comparisons);
    const points = row.drift?.history ?? [];
    chart.update([{ name: "level", points }, { name: "alert", points: points.map(([at]) => [at, 1]) }]);
  }).end;
}
