// One site: how it is, what it serves, its log and settings, and the buttons that manage it.

import { actionButton } from "./actions.js";
import { badge, bytes, day, duration, element, explanation, instant, number, percent, plural, setChildren, setFacts, setText, withQuery } from "./elements.js";
import { move, remove, rename, renew, restart } from "./site_actions.js";
import { openLog } from "./site_log.js";
import { hasSensorFault } from "./device_states.js";
import { FLEET, KINDS, key } from "./streams.js";
import { upgradeSite } from "./upgrade_changes.js";

const NO_SENSOR = "not measured";
const WAYS = { reversed: ": it connects to this site when asked", relayed: ", which cannot decrypt the traffic" };

/**
 * How the page's own site reaches the site of a row.
 * @param {Api.SiteRow} row
 */
export const connectionOf = (row) => (row.is_here ? "this site" : row.via ? `relayed by ${row.via}` : row.connection || "none");

/**
 * The label of a row's state. The API's value stays `away`.
 * @param {Partial<Api.SiteRow>} row
 */
export const stateName = (row) => (row.state === "away" ? "unreachable" : row.state);

/** @param {Api.SiteRow} row */
export const heardOf = (row) => (row.silent_min === null ? "" : `${row.silent_min ? duration(60 * row.silent_min) : "< 1 min"} ago`);

/**
 * Fills `aside`; `near()` returns the nearest sites. What can be pressed stands above all that changes its length.
 * @param {Site} site
 */
export function siteDetails(aside, name, site, near) {
  const heading = element("h2", { tabindex: "-1" }, name);
  const state = element("p", { class: "state" });
  const drain = element("button", { type: "button", class: "drain", disabled: true, onclick: changeDrain }, "Drain");
  const log = element("button", { type: "button", onclick: () => openLog(site, name) }, "Log");
  const settings = element("button", { type: "button", onclick: () => site.open(`Settings of ${name}`, readSettings) }, "Settings");
  const upgrade = element("button", { type: "button", class: "upgrade", disabled: true, onclick: offerUpgrade }, "Upgrade");
  /** @type {Api.SiteRow} */
  let latest = null; // the site's row
  const action = (title, describe, look) => Object.assign(actionButton(title, () => describe(site, latest), title, look), { disabled: true });
  const changes = [action("Restart", restart), action("Renew", renew), action("Rename", rename), action("Move", move)];
  const removal = action("Remove", remove, "danger");
  const asking = [drain, log, settings, ...changes]; // these need the site's answer
  const causes = element("ul", { class: "causes" });
  const facts = element("dl", { class: "facts" });
  const models = element("ul", { class: "models" });
  const sources = element("ul", { class: "sources" });
  const sourcesPart = element("div", { hidden: true }, element("h3", {}, "Cameras and devices"), sources);
  const history = element("p", {}, element("a", { href: `#/history/${name}/` }, "Requests and load over time"));
  const content = element("div", { class: "site-content", hidden: true }, history, causes, sourcesPart, facts, element("h3", {}, "Models"), models);
  let isDraining = false;
  aside.replaceChildren(
    element("div", { class: "bar title" }, heading, element("button", { type: "button", class: "quiet", "aria-label": "Close", onclick: () => site.show("") }, "✕")),
    state,
    element("div", { class: "site-actions for-admins" }, drain, log, settings, upgrade, changes, removal),
    content,
  );
  heading.focus({ preventScroll: false });

  async function drainConsequences() {
    const { holdings } = await site.get(`/1/holdings?operation=drain&name=${encodeURIComponent(name)}`);
    return ["It takes no more work from other sites until you undrain it, also after a restart.", ...holdings.map(({ text }) => `${text[0].toUpperCase()}${text.slice(1).replace("); ", "): ")}.`)];
  }

  function changeDrain() {
    return site.attempt(async () => {
      const question = isDraining ? `Give ${name} work again?` : `Drain ${name}?`;
      const why = isDraining ? "Other sites send it requests and training rounds again." : await drainConsequences();
      if (!(await site.confirm(question, isDraining ? "Undrain" : "Drain", why))) return;
      const { draining, is_kept: isKept } = await (isDraining ? site.ask(name, "undrain") : site.ask(name, "drain", { keep: true }));
      if (!draining) site.tell(`${name} takes work again`);
      else site.tell(isKept ? `${name} is draining` : `${name} is draining, but only until it restarts, because its agent is older than 0.5`);
    });
  }

  function offerUpgrade() {
    return site.attempt(async () => upgradeSite(site, name, latest.version, (await site.get(`/data/upgrade/release?site=${encodeURIComponent(name)}`)).release));
  }

  async function readSettings() {
    const { settings: parts } = await site.ask(name, "settings");
    const lines = Object.entries(parts).flatMap(([part, keys]) => [`[${part}]`, ...Object.entries(keys).map(([key, value]) => (value === null ? `# ${key} is not set` : `${key} = ${JSON.stringify(value)}`)), ""]);
    return lines.join("\n");
  }

  const stopReports = site.follow(`/data/sites/${name}`, (answer, error) => {
    if (!answer) {
      state.replaceChildren(element("span", { class: "problem" }, explanation(error)));
      for (const one of [...asking, removal]) one.disabled = true;
      return;
    }
    content.hidden = false;
    const { site: row, report, serving, problem } = answer;
    isDraining = row.state === "draining";
    latest = row;
    upgrade.disabled = removal.disabled = false;
    setChildren(state, [badge(row.kind, stateName(row))]);
    setText(drain, isDraining ? "Undrain" : "Drain");
    for (const one of asking) one.disabled = row.kind === "bad" || row.state === "left";
    setChildren(causes, row.causes.map((one) => element("li", {}, one)));
    setFacts(facts, factsOf(row, report, problem, near()));
    const rows = report ? report.models.map((one) => [`${one.name}:${one.version}`, one.state]) : serving.map((one) => [one, "ready"]);
    const items = rows.map(([model, how]) => element("li", {}, how === "ready" ? badge("good", model) : badge(["refused", "failing"].includes(how) ? "bad" : "off", `${model}, ${how}`)));
    setChildren(models, items.length ? items : [element("li", { class: "empty" }, "None")]);
  });

  const stopStreams = site.follow(withQuery(FLEET, { site: name }), (answer) => {
    sourcesPart.hidden = !answer?.streams?.length;
    setChildren(sources, (answer?.streams ?? []).map(sourceItem));
  });

  return { close: () => (stopReports(), stopStreams()) };
}

/**
 * The names of devices need the site's consent and leave a record, so they are on the linked page.
 * @param {Api.FleetStream} run
 */
function sourceItem(run) {
  const silent = run.silent_devices ? `, ${run.silent_devices} silent` : "";
  const about = [`${run.stream}: ${hasSensorFault(run) ? "sensor fault" : run.state}`, run.devices ? plural(run.devices, "device") + silent : run.fps && number(run.fps, "/s")];
  const link = element("a", { href: `#/streams/${key(run)}` }, badge(hasSensorFault(run) ? "sensor" : (KINDS[run.state] ?? "off"), run.source));
  return element("li", {}, link, " ", element("span", { class: "hint" }, about.filter(Boolean).join(", ")));
}

/**
 * @param {Api.SiteRow} row
 * @param {Api.Report} report
 * @param {[number, Api.SiteRow][]} near
 */
function factsOf(row, report, problem, near) {
  const disk = report?.disk;
  return [
    ["Place", [row.region, row.tier, row.jurisdiction].filter(Boolean).join(", ")],
    ["Version", row.version],
    ["Running for", report && duration(report.uptime_s)],
    ["Processors", Number.isFinite(row.cpu_share) && `${percent(row.cpu_share)} busy`],
    ["Inference slots", `${percent(row.load)} busy`],
    ["Power", row.power_w === null ? report && NO_SENSOR : number(row.power_w, "W")],
    ["Temperature", row.temperature_c === null ? report && NO_SENSOR : number(row.temperature_c, "°C")],
    ["Throttled", report?.throttling?.reason],
    ["Round trip", row.is_here || row.rtt_ms === null ? null : number(row.rtt_ms, "ms")],
    ["Connection", !row.is_here && connectionOf(row) + (WAYS[row.connection] ?? "")],
    ["Address", row.address && row.address + (row.hidden ? " (accepts no calls)" : "")],
    ["Home relays", row.homes.join(", ") || (row.hidden && "none")],
    ["Last heard", row.last_heard_at ? `${heardOf(row)}, ${instant(row.last_heard_at)}` : heardOf(row)],
    ["Nearest", near.map(([ms, other]) => `${other.name} (${number(ms, "ms")})`).join(", ")],
    ["Disk", disk && `${bytes(disk.free_bytes)} of ${bytes(disk.total_bytes)} free`],
    ["Hardware", report?.hardware?.profile],
    ["Certificate", report?.certificate?.expires_at && `until ${day(report.certificate.expires_at)}`],
    ["No report", problem],
  ].filter(([, value]) => value);
}
