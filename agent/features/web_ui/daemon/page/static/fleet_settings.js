// Fleet settings: each document of the catalog, how far its waves are, and why a site waits, refuses or went back.

import { openAction } from "./actions.js";
import { badge, duration, element, explanation, mountItems, nextStep, plural, searchField, setChildren, setFacts, setText, table, unansweredText, withQuery } from "./elements.js";
import { HELD, WAIVER, changeButtons, stageBadge, waves } from "./rollouts.js";

/** @typedef {Api.WaveSite & {wave: number}} SiteRow */

const PATH = "/1/settings/overview";
const CHANGES = {
  pause: ["settings pause", {}, "No further site begins. Sites that have the settings keep them."],
  resume: ["settings resume", {}, "The remaining sites take the settings, wave by wave."],
  again: ["settings resume", { again: true }, "The same settings are tried again, from the first wave."],
  unmeasured: ["settings resume", { unmeasured: true }, WAIVER],
  back: ["rollback settings", {}, "The previous version of these settings is published again, in waves."],
};

/** @param {Site} site */
export const mount = (root, site) => mountItems(root, site, showAll, showOne);

/**
 * The sites at one of these stages, or at any.
 * @param {Api.ShownSettings} one
 */
const count = (one, ...stages) => one.counts.flatMap(Object.entries).reduce((sum, [stage, sites]) => sum + (!stages.length || stages.includes(stage) ? sites : 0), 0);
/** @param {Api.ShownSettings} one */
const done = (one) => `${count(one, "passed", "ended", "unchanged")} of ${count(one)}`;
/** @param {Api.ShownSettings} one */
const selection = (one) => Object.entries(one.selects).map(([key, names]) => `${key}: ${names.join(", ")}`).join("; ") || "all sites";

/** @param {Api.ShownSettings} one */
function stateOf(one) {
  const without = count(one, "refuses", "alone", "older");
  if (!one.is_signed) return ["bad", "signed by a removed admin"];
  if (one.is_stopped) return ["bad", "stopped by a failure"];
  if (one.is_paused) return ["warning", "paused"];
  if (one.is_held) return HELD;
  if (count(one, "waiting", "trying")) return ["off", one.is_active ? "under way" : "being withdrawn"];
  if (!one.is_active) return ["off", "withdrawn"];
  if (without) return ["warning", `not in effect at ${plural(without, "site")}`];
  if (count(one, "silent")) return ["off", `no report from ${plural(count(one, "silent"), "site")}`];
  return count(one) ? ["good", "done"] : ["warning", "no site takes part"];
}

/** The settings as the lines of a TOML file, with dotted keys. */
const lines = (values, path = "") => Object.entries(values).flatMap(([key, value]) => (value && typeof value === "object" && !Array.isArray(value) ? lines(value, `${path}${key}.`) : `${path}${key} = ${JSON.stringify(value)}`));

/** @param {Site} site */
function showAll(place, site) {
  const problem = element("p", { class: "problem", role: "alert" });
  /** @type {Table<Api.ShownSettings>} */
  const list = table({
    caption: "Settings resources",
    key: (row) => row.name,
    open: (row) => site.show(row.name),
    empty: nextStep({ title: "No settings for the cluster", text: "To change a setting at many sites in waves, apply a file with a [settings.NAME].", command: "atoll apply FILE", guide: "operate/fleet-settings" }),
    columns: [
      { title: "Resource", value: (row) => row.name },
      { title: "State", value: (row) => stateOf(row)[1], show: (row) => badge(...stateOf(row)) },
      { title: "Sites done", value: done },
      { title: "For", value: selection },
      { title: "Sections", value: (row) => Object.keys(row.values).join(", ") },
    ],
  });
  const how = element("p", { class: "hint" }, element("code", {}, "atoll apply FILE"), " publishes settings for many sites. They take them in waves, and go back by themselves if a change harms them.");
  place.append(element("section", { class: "panel stack" }, element("h2", {}, "Cluster settings"), how, problem, list.element));
  return site.follow(PATH, (answer, error) => (setText(problem, explanation(error)), answer && list.update(answer.documents)));
}

/** @param {Site} site */
function showOne(place, site, name) {
  let stop = () => {};
  const [state, facts, values, listed] = [element("span"), element("dl", { class: "facts" }), element("pre", { class: "values" }), element("span", { class: "hint" })];
  const problem = element("p", { class: "problem", role: "alert" });
  const act = (change, answer) => {
    const [command, options, consequence] = CHANGES[change];
    openAction({ title: `${answer}: the settings ${name}`, consequence, answer, run: (_, progress) => site.run(command, [name], options, progress) });
  };
  const bars = waves(() => act("unmeasured", "Let pass"));
  const buttons = changeButtons(act);
  /** @type {Table<SiteRow>} */
  const sites = table({
    caption: "Sites of the rollout",
    key: (row) => row.name,
    open: (row) => (location.hash = `#/sites/${encodeURIComponent(row.name)}`),
    sortBy: 1,
    empty: "No site matches.",
    columns: [
      { title: "Site", value: (row) => row.name },
      { title: "Wave", value: (row) => row.wave, numeric: true },
      { title: "State", value: (row) => row.stage, show: (row) => stageBadge(row.stage) },
      { title: "Why", value: (row) => row.reason || (row.presence === "away" ? "it is unreachable" : "") },
    ],
  });
  const content = element(
    "div",
    { class: "stack", hidden: true },
    element("section", { class: "panel" }, element("div", { class: "bar" }, state, buttons.element), bars.element),
    element("section", { class: "panel stack" }, element("h3", {}, "Settings"), values, facts),
    element("section", { class: "panel stack" }, element("div", { class: "bar" }, element("h3", {}, "Sites"), searchField("Find sites", "Name", follow), listed), sites.element),
  );
  place.append(element("p", {}, element("a", { href: "#/settings" }, "All cluster settings")), element("h2", { class: "item" }, name), problem, content);

  /** @param {Api.SettingsOverview} answer */
  function show(answer, error) {
    const one = answer?.documents[0];
    setText(problem, one ? "" : explanation(error) || `The catalog has no settings ${name}.`);
    if (!one) return;
    content.hidden = false;
    setChildren(state, [badge(...stateOf(one))]);
    bars.update(one);
    buttons.allow(one.is_signed ? [one.is_stopped ? "again" : one.is_paused ? "resume" : "pause", "back"] : []);
    setText(values, lines(one.values).join("\n"));
    setFacts(facts, [["For", selection(one)], ["Priority", one.priority], ["Bake time at each site", duration(one.observe_s)], ["Signed by", one.author]]);
    const rows = one.waves.flatMap((wave, index) => wave.map((row) => ({ ...row, wave: index + 1 })));
    sites.update(rows);
    const share = rows.length < count(one) ? `${rows.length} of ${plural(count(one), "site")}` : "";
    setText(listed, [share, unansweredText(one)].filter(Boolean).join(". "));
  }

  function follow(find) {
    stop();
    stop = site.follow(withQuery(PATH, { name, find }), show);
  }
  follow("");
  return () => stop();
}
