// How far each site has downloaded a model, or the package of an upgrade.

import { badge, bytes, duration, element, plural, setText, table, unansweredText, withQuery } from "./elements.js";

const SAVING_SHOWN_MIN = 0.05; // as in the terminal
const SLOWEST_MAX = 8;
const AT_WORK = ["checking", "storing"];
const NEEDS_HELP = ["disk space", "retry", "sources fail", "older release"];

/** @param {Api.Download} row */
const share = (row) => (row.total_bytes ? row.bytes / row.total_bytes : 0);

/**
 * A panel that is hidden while no site downloads: `{element, stop()}`.
 * @param {Site} site
 * @param {string} [name] Without it, the downloads of all models are shown, but only the slowest.
 */
export function downloadsPanel(site, kind, name) {
  const isOverview = kind === "model" && !name;
  /** @type {Table<Api.Download>} */
  const rows = table({
    caption: "Downloads of each site",
    key: (row) => `${row.site} ${row.name} ${row.version}`,
    columns: [
      { title: "Site", value: (row) => row.site },
      { title: isOverview ? "Model" : "Version", value: (row) => (isOverview ? `${row.name}:${row.version}` : row.version) },
      { title: "Progress", value: share, show: progress },
      { title: "Time left", value: (row) => row.left_s, show: pace, numeric: true },
      { title: "State", value: (row) => row.waits_for || row.waits_for_hours, show: state },
    ],
  });
  const summary = element("p", { class: "hint" });
  const unknown = element("p", { class: "hint" });
  const panel = element("section", { class: "panel long downloads", hidden: true }, element(isOverview ? "h2" : "h3", {}, "Downloads"), summary, rows.element, unknown);
  const stop = site.follow(withQuery("/1/downloads", { kind, name, background: isOverview ? "1" : "" }), (answer) => {
    if (!answer) return;
    panel.hidden = !answer.downloads.length;
    const isCut = isOverview && answer.downloads.length > SLOWEST_MAX;
    setText(summary, summarize(answer) + (isCut ? ` · the ${SLOWEST_MAX} slowest are listed` : ""));
    rows.update(isCut ? [...answer.downloads].sort(slowestFirst).slice(0, SLOWEST_MAX) : answer.downloads);
    setText(unknown, unansweredText(answer));
  });
  return { element: panel, stop };
}

const slowestFirst = (a, b) => (b.left_s ?? Number.MAX_VALUE) - (a.left_s ?? Number.MAX_VALUE);
const rate = (perSecond) => (typeof perSecond === "number" ? `${bytes(perSecond)}/s` : bytes(null));

/** @param {Api.DownloadList} answer */
function summarize({ downloads, pending = [] }) {
  const total = downloads.reduce((sum, row) => sum + (row.bytes_per_s ?? 0), 0);
  const times = downloads.map((row) => row.left_s).filter((seconds) => typeof seconds === "number");
  const left = times.length && `${times.length < downloads.length ? "at least " : ""}${duration(Math.max(...times))} left`;
  const [loading, waiting] = ["loading", "waiting"].map((state) => pending.filter((row) => row.state === state).length);
  const parts = [plural(downloads.length, "download"), total && `${rate(total)} together`, left, loading && `loading at ${plural(loading, "site")}`, waiting && `${plural(waiting, "site")} in later waves`];
  return parts.filter(Boolean).join(" · ");
}

/** @param {Api.Download} row */
function progress(row) {
  const amount = row.total_bytes ? `${bytes(row.bytes)} of ${bytes(row.total_bytes)}` : bytes(row.bytes);
  const saving = row.saved_bytes && row.saved_bytes >= SAVING_SHOWN_MIN * row.bytes ? `, ${bytes(row.saved_bytes)} saved` : "";
  const value = row.total_bytes ? { value: String(share(row)) } : {}; // without a value, the bar shows that it is unknown
  return element("div", {}, element("progress", { ...value, "aria-label": `Download of ${row.site}` }), element("span", { class: "why" }, amount + saving));
}

/** @param {Api.Download} row */
function pace(row) {
  return element("div", {}, element("div", {}, duration(row.left_s)), element("span", { class: "hint" }, typeof row.bytes_per_s === "number" ? rate(row.bytes_per_s) : ""));
}

/** @param {Api.Download} row */
function state({ waits_for_hours: hours, waits_for: cause, why, bytes_per_s: perSecond }) {
  if (hours) return element("div", {}, badge("warning", "paused"), element("span", { class: "why" }, `until its hours ${hours}`));
  const word = AT_WORK.includes(cause) ? cause : cause && !perSecond ? "waiting" : "fetching";
  const brief = cause === "upload limit" ? "at its sources' upload limit" : (why ?? "").split(";")[0]; // the tooltip has all
  return element("div", { title: why ?? "" }, badge(NEEDS_HELP.includes(cause) ? "warning" : "off", word), element("span", { class: "why" }, brief));
}
