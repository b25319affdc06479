// How far each site has downloaded a model, or the package of an upgrade.

import { badge, bytes, element, setText, table, unansweredText, withQuery } from "./elements.js";

/** @param {Api.Download} row */
const share = (row) => (row.total_bytes ? row.bytes / row.total_bytes : 0);

/**
 * A panel that is hidden while no site downloads: `{element, stop()}`.
 * @param {Site} site
 * @param {string} [name]
 */
export function downloadsPanel(site, kind, name) {
  /** @type {Table<Api.Download>} */
  const rows = table({
    caption: "Downloads of each site",
    key: (row) => `${row.site} ${row.version}`,
    columns: [
      { title: "Site", value: (row) => row.site },
      { title: "Version", value: (row) => row.version },
      { title: "Progress", value: share, show: progress },
      { title: "State", value: (row) => row.waits_for_hours, show: state },
    ],
  });
  const unknown = element("p", { class: "hint" });
  const panel = element("section", { class: "panel long downloads", hidden: true }, element("h3", {}, "Downloads"), rows.element, unknown);
  const stop = site.follow(withQuery("/1/downloads", { kind, name }), (answer) => {
    if (!answer) return;
    panel.hidden = !answer.downloads.length;
    rows.update(answer.downloads);
    setText(unknown, unansweredText(answer));
  });
  return { element: panel, stop };
}

/** @param {Api.Download} row */
function progress(row) {
  const text = row.total_bytes ? `${bytes(row.bytes)} of ${bytes(row.total_bytes)}` : bytes(row.bytes);
  return element("div", {}, element("progress", { value: String(share(row)), "aria-label": `Download of ${row.site}` }), element("span", { class: "why" }, text));
}

/** @param {Api.Download} row */
function state({ waits_for_hours: hours }) {
  return hours ? element("div", {}, badge("warning", "paused"), element("span", { class: "why" }, `until its hours ${hours}`)) : badge("off", "fetching");
}
