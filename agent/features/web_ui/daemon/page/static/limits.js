// How much is left of the rates and quotas of applications.

import { badge, element, explanation, instant, number, setText, someNames, table } from "./elements.js";

/** @typedef {Api.LimitBalance & {application: string, name: string}} Row */

const WARNING_PART = 0.8; // as for the alert

/** @param {Api.LimitBalance} balance */
function showLeft({ limit, used, remaining }) {
  if (!remaining) return badge("bad", "0");
  return used >= WARNING_PART * limit ? badge("warning", number(remaining)) : number(remaining);
}

/**
 * One sentence for each reason, because a silent site concerns many applications alike.
 * @param {Api.LimitedApplication[]} applications
 */
function problemsText(applications) {
  const problems = new Set(applications.map((row) => row.problem).filter(Boolean));
  const listNames = (problem) => applications.filter((row) => row.problem === problem).map((row) => row.application);
  return [...problems].map((problem) => `${someNames(listNames(problem))}: ${problem}.`).join(" ");
}

/** @param {Site} site */
export function mount(root, site) {
  /** @type {(title: string, key: NumberKey<Api.LimitBalance>) => Column<Row>} */
  const figure = (title, key) => ({ title, numeric: true, value: (row) => row[key], show: (row) => number(row[key]) });
  /** @type {Table<Row>} */
  const list = table({
    caption: "Limits of applications",
    key: (row) => `${row.application} ${row.name}`,
    columns: [
      { title: "Application", value: (row) => row.application },
      { title: "Limit", value: (row) => row.name.replaceAll("_", " ") },
      figure("Size", "limit"),
      figure("Used", "used"),
      figure("Held by running requests", "held"),
      { ...figure("Left", "remaining"), show: showLeft },
      { title: "Renewed", value: (row) => row.resets_at, show: (row) => (row.resets_at ? instant(row.resets_at) : "–") },
    ],
  });
  const refresh = element("button", { class: "quiet", onclick: load }, "Refresh");
  const summary = element("p", { class: "hint", role: "status" });
  const problem = element("p", { class: "problem", role: "alert" });
  const panel = element("section", { class: "panel long" }, list.element);
  root.append(element("div", { class: "stack" }, element("div", { class: "bar" }, refresh), summary, problem, panel));

  async function load() {
    try {
      const { applications } = await site.get("/1/limits");
      list.update(applications.flatMap(({ application, limits }) => Object.entries(limits).map(([name, figures]) => ({ application, name, ...figures }))));
      panel.hidden = !applications.length;
      setText(summary, applications.length ? "" : "No application has limits. Set them with atoll apply.");
      setText(problem, problemsText(applications));
    } catch (error) {
      setText(problem, explanation(error));
    }
  }

  load();
  return () => {};
}
