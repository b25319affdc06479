// Upgrades of the agent itself: which site has which version, how far the newest is, and what it waits for.

import { badge, byName, duration, element, explanation, instant, plural, searchField, setText, table, withQuery } from "./elements.js";
import { aboutHere, changeButtons, failure, stageBadge, waves } from "./rollouts.js";
import { downloadsPanel } from "./downloads.js";
import { changeUpgrade } from "./upgrade_changes.js";

/** @typedef {Pick<Api.SiteRow, "name" | "version"> & {stage?: string, wave?: number, why: string}} Row */

const QUESTIONS = {
  pause: (version) => `Pause the upgrade to ${version}?`,
  resume: (version) => `Continue the upgrade to ${version}?`,
  again: (version) => `Try ${version} again, from the first wave?`,
  back: (version) => `Return all sites to the version before ${version}?`,
};
const COMMANDS = ["atoll upgrade pause", "atoll upgrade resume", "atoll upgrade resume --again", "atoll upgrade back"];
const isDone = (stage) => stage === "passed" || stage === "ended";

/** @param {Site} site */
export function mount(root, site) {
  /** @type {[Api.ShownRelease, Api.SiteRow[], () => void]} */
  let [release, sites, stop] = [null, [], () => {}];
  const heading = element("h2");
  const state = element("span");
  const buttons = changeButtons((change, title) => changeUpgrade(site, change, QUESTIONS[change](release.version), title));
  const commands = element("p", { class: "hint" }, "To change it, run one of these at a site with an admin key: ", COMMANDS.flatMap((one, index) => [index ? ", " : "", element("code", {}, one)]));
  const bars = waves();
  const here = element("p", { class: "hint" });
  const terms = element("p", { class: "hint" });
  /** @type {Table<Row>} */
  const rows = table({
    caption: "Sites and their versions",
    key: (row) => row.name,
    open: (row) => (location.hash = `#/sites/${encodeURIComponent(row.name)}`),
    sortBy: 2,
    empty: "No site matches.",
    columns: [
      { title: "Site", value: (row) => row.name },
      { title: "Version", value: (row) => row.version, show: (row) => row.version ?? "–" },
      { title: "Upgrade", value: (row) => order(row), show: (row) => (row.stage ? stageBadge(row.stage) : "–") },
      { title: "Wave", value: (row) => row.wave, show: (row) => row.wave ?? "–", numeric: true },
      { title: "Why", value: (row) => row.why },
    ],
  });
  const none = element("p", { class: "hint", hidden: true }, "There has been no upgrade through Atoll yet. ", element("code", {}, "atoll upgrade FILE --all"), " starts one.");
  const panel = element("section", { class: "panel", hidden: true }, element("div", { class: "bar" }, heading, state, site.signsHere() && buttons.element), bars.element, here, terms, !site.signsHere() && commands);
  root.classList.add("stack");
  const listed = element("span", { class: "hint", role: "status" });
  const finding = element("div", { class: "bar", hidden: true }, searchField("Find sites", "Name, region, address", follow), listed);
  const all = element("section", { class: "panel", hidden: true }, element("h2", {}, "Sites"), none, finding, rows.element); // until it is known what stands above
  root.append(panel, all);
  let downloads = null; // sites are asked only once an upgrade is under way

  function draw() {
    const places = new Map((release?.waves ?? []).flatMap((wave, index) => wave.map((one) => [one.name, { ...one, wave: index + 1 }])));
    rows.update(
      sites.map(({ name, version, kind, causes }) => {
        const { stage, wave, gate, is_up: isUp, window_at: windowAt } = places.get(name) ?? {};
        const now = stage === "trying" ? (isUp ? "it is in its bake time" : "it restarts") : windowAt && `it waits for its maintenance window, until ${instant(windowAt)}`;
        return { name, version, stage, wave, why: [failure(gate) || now, kind === "good" ? "" : causes[0]].filter(Boolean).join("; ") };
      }),
    );
  }

  function follow(find) {
    stop();
    stop = site.follow(withQuery("/data/upgrade", { find }), show);
  }
  follow("");

  /** @param {Api.UpgradePage} answer */
  function show(answer, error) {
    if (!answer) return site.tell(explanation(error), "bad");
    release = answer.release;
    sites = answer.sites.toSorted((a, b) => byName(a.name, b.name));
    finding.hidden &&= answer.total <= sites.length;
    setText(listed, `${sites.length} of ${plural(answer.matching, "site")}, failed and late ones first`);
    all.hidden = false;
    panel.hidden = !release;
    none.hidden = Boolean(release);
    if (release) {
      const sum = (isCounted) => release.counts.flatMap(Object.entries).reduce((total, [stage, count]) => total + (isCounted(stage) ? count : 0), 0);
      const [done, total] = [sum(isDone), sum(() => true)];
      const [kind, text] = stateOf(release, done === total);
      setText(heading, release.is_withdrawn ? `Back from Atoll ${release.version}` : `Upgrade to Atoll ${release.version}`);
      state.replaceChildren(badge(kind, `${text}: ${done} of ${total} sites done`));
      bars.update(release);
      if (!downloads && sum((stage) => stage === "waiting")) {
        downloads = downloadsPanel(site, "release");
        root.append(downloads.element);
      }
      setText(here, aboutHere(site, release.here));
      setText(terms, `Each site must run without problems for ${duration(release.observe_s)} before the next wave begins.`);
      buttons.allow(changesOf(release));
    }
    draw();
    return undefined;
  }
}

/** @param {Row} row */
const order = (row) => ["failed", "alone", "stopped", "trying", "unable", "waiting", "passed", "ended", undefined].indexOf(row.stage);

/** @param {Api.ShownRelease} release */
function stateOf(release, isOver) {
  if (release.is_stopped) return ["bad", "stopped after a failure"];
  if (isOver) return ["good", "done"];
  return release.is_paused ? ["warning", "paused"] : ["off", "under way"];
}

/** @param {Api.ShownRelease} release */
function changesOf(release) {
  const back = release.is_withdrawn ? [] : ["back"];
  if (release.is_stopped) return ["again", ...back];
  return release.is_withdrawn ? [] : [release.is_paused ? "resume" : "pause", ...back];
}
