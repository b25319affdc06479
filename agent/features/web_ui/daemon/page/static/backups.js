// The last good backup of each site.

import { asOfNow, badge, element, explanation, instant, plural, setText, table } from "./elements.js";

/** @typedef {Pick<Api.SiteBackup, "name" | "state" | "held_at" | "note"> & Partial<Api.SiteBackup>} Row */

// The worst come first.
const BADGES = { none: "bad", overdue: "bad", "at risk": "warning", unknown: "unknown", offline: "unknown", waiting: "unknown", off: "off", good: "good" };
const STATES = Object.keys(BADGES);

/** @param {Row[]} rows */
function summaryText(rows) {
  const good = rows.filter((row) => row.state === "good").length;
  const hint = rows.some((row) => row.state === "off") ? " To turn backups on, run atoll backups key FILE, which prints the setting." : "";
  return `Backups are good at ${good} of ${plural(rows.length, "site")}.${hint}`;
}

/** @param {Site} site */
export function mount(root, site) {
  /** @type {Table<Row>} */
  const list = table({
    caption: "The last good backup of each site",
    key: (row) => row.name,
    sortBy: 1,
    columns: [
      { title: "Site", value: (row) => row.name },
      { title: "State", value: (row) => STATES.indexOf(row.state), show: (row) => badge(BADGES[row.state] ?? "unknown", row.state) },
      { title: "Last good backup", value: (row) => row.made_at ?? 0, show: (row) => (row.made_at ? instant(row.made_at) : "–") },
      { title: "Held at", value: (row) => row.held_at.join(", ") || "–" },
      { title: "Note", value: (row) => row.note },
    ],
  });
  const refresh = element("button", { class: "quiet", onclick: load }, "Refresh");
  const summary = element("p", { class: "hint", role: "status" }, "Asking the sites…");
  const problem = element("p", { class: "problem", role: "alert" });
  const panel = element("section", { class: "panel long backups" }, list.element);
  root.append(element("div", { class: "stack" }, element("div", { class: "bar" }, refresh), summary, problem, panel));

  async function load() {
    try {
      const { sites, unanswered } = await site.get("/1/backups/fleet");
      const silent = unanswered.flatMap((group) => group.sites.map((name) => ({ name, state: "unknown", held_at: [], note: group.why })));
      const listed = new Set(sites.map((row) => row.name));
      const rows = [...sites, ...silent.filter((row) => !listed.has(row.name))];
      list.update(rows, true);
      setText(summary, `${asOfNow()} ${summaryText(rows)}`);
      setText(problem, "");
    } catch (error) {
      setText(problem, explanation(error));
    }
  }

  load();
  return () => {};
}
