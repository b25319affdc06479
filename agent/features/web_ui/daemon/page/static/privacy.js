// What has left a data set, under which protection, and how much of its budget remains.

import { badge, element, instant, setText, table, unansweredText } from "./elements.js";
import { shareBar } from "./plots.js";

/** @typedef {Api.AccountRow & {dataset: string}} Account */

const epsilon = (value) => (value === null ? "no noise" : value.toFixed(2));
/** @type {<Row>(title: string, key: NoInfer<keyof Row>) => Column<Row>} */
const count = (title, key) => ({ title, value: (row) => row[key], numeric: true });
/** @type {Column<Api.SiteAccount | Account>[]} */
const COUNTS = [count("Updates", "updates"), count("Evaluations", "evaluations")];
/** @type {Column<Api.SiteAccount | Account>} */
const UNIT = { title: "Holds for", value: (row) => (row.epsilon ? `a ${row.unit}` : "–") };
/** @type {Column<Api.SiteAccount | Api.Budget>[]} */
const BUDGET = [
  { title: "Budget", value: (row) => (row.epsilon_total ? row.spent / row.epsilon_total : -1), show: (row) => budget(row) },
  { title: "Room for a job with", value: (row) => row.room, show: (row) => room(row) },
];

/** @param {Api.SiteAccount | Api.Budget} row */
function budget(row) {
  if (!row.epsilon_total) return "none";
  return element("span", { class: "with-line" }, shareBar(Math.min(1, row.spent / row.epsilon_total)), `epsilon ${epsilon(row.spent)} of ${row.epsilon_total} spent for a ${row.spent_unit}`);
}

/** @param {Api.SiteAccount | Api.Budget} row */
function room(row) {
  if (row.is_in_doubt) return badge("bad", "ledger not confirmed");
  return row.room === null ? "–" : `about ${epsilon(row.room)}`;
}

/** For a job with a protection: what each site has given it. */
export function accountsPanel() {
  let hasNoise = false;
  /** @type {Table<Api.SiteAccount>} */
  const sites = table({
    caption: "What left each site",
    key: (row) => row.name,
    empty: "No site with the dataset has reported its ledger.",
    columns: [
      { title: "Site", value: (row) => row.name },
      ...COUNTS,
      { title: "Epsilon", value: (row) => row.epsilon, show: (row) => epsilon(hasNoise ? row.epsilon : null), numeric: true },
      UNIT,
      ...BUDGET,
    ],
  });
  const missing = element("p", { class: "hint" });
  const panel = element("section", { class: "panel long job-accounts", hidden: true }, element("h3", {}, "What left each site"), sites.element, missing);
  return {
    element: panel,
    /** @param {Api.JobProtection} privacy */
    update(privacy) {
      hasNoise = privacy.epsilon > 0;
      panel.hidden = !hasNoise && !privacy.secure_sum;
      if (!panel.hidden) sites.update(privacy.sites);
      const former = privacy.former_sites ?? [];
      const formerText = former.length ? `Also sent by keys that were revoked or retired since: ${former.join(", ")}.` : "";
      setText(missing, [unansweredText(privacy), formerText].filter(Boolean).join(" "));
    },
  };
}

/** The ledgers of the site `name`: a row for each data set, and one for each of their accounts. */
export function ledgerPanel(name) {
  /** @type {Table<Api.LedgerReport>} */
  const budgets = table({
    caption: "Privacy budgets",
    key: (row) => row.dataset,
    columns: [
      { title: "Dataset", value: (row) => row.dataset },
      ...BUDGET,
      { title: "Left without noise", value: (row) => Number(row.has_exact), show: (row) => (row.has_exact ? badge(row.epsilon_total ? "warning" : "off", "yes") : "no") },
    ],
  });
  /** @type {Table<Account>} */
  const accounts = table({
    caption: "What left the datasets",
    key: (row) => `${row.dataset} ${row.name}`,
    empty: "Nothing has left them.",
    columns: [
      { title: "Last at", value: (row) => -row.last_at, show: (row) => instant(row.last_at) },
      { title: "Dataset", value: (row) => row.dataset },
      { title: "Job", value: (row) => row.name },
      { title: "Protection", value: (row) => row.protection },
      ...COUNTS,
      count("Statistics", "answers"),
      { title: "Epsilon", value: (row) => row.epsilon, show: (row) => epsilon(row.epsilon), numeric: true },
      UNIT,
    ],
  });
  const panel = element("section", { class: "panel long stack ledgers", hidden: true }, element("h2", {}, `Privacy ledgers of ${name}`), budgets.element, accounts.element);
  return {
    element: panel,
    /** @param {Api.LedgerReport[]} datasets */
    update(datasets) {
      panel.hidden = !datasets.length;
      budgets.update(datasets);
      accounts.update(datasets.flatMap(({ dataset, accounts: rows }) => rows.map((row) => ({ dataset, ...row }))));
    },
  };
}
