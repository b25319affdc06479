// What an admin does with a model: serve another version, change where it is served, roll back, stop serving it, or remove it.

import { actionButton, fieldGrid, moreFields } from "./actions.js";
import { commaList, commandAction, signingAdvice } from "./command_action.js";
import { badge, byName, bytes, day, duration, element, explanation, plural, setChildren, setFacts, setText, someNames, table } from "./elements.js";

const MIB = 1 << 20;
const LISTS = ["sites", "regions", "tiers", "jurisdictions"];

/**
 * The dialog shows what would change before anything is signed.
 * @param {Site} site
 */
export function rollback(site, name) {
  const preview = element("pre", { class: "preview-change", role: "status", tabindex: "0" }, "Finding the previous version …");
  const options = { "previous-version": true };
  const looking = new AbortController();
  let text = "";
  const print = (more) => (text += more);
  site.run("rollback deployment", [name], { ...options, "dry-run": true }, { print, note: print, signal: looking.signal }).then(
    () => setText(preview, text.trim()),
    (error) => setText(preview, explanation(error)),
  );
  return commandAction(site, {
    title: `Roll back ${name}?`,
    consequence: "The version before this one serves again, with the placement that it had. All sites switch at once.",
    more: preview,
    answer: "Roll back",
    isDangerous: true,
    orders: () => [["rollback deployment", [name], options]],
    onClose: () => looking.abort(),
  });
}

/**
 * The command replaces the choice of sites as a whole, so the form has every part of it.
 * @param {Site} site
 * @param {Partial<Api.Placement>} now
 */
function changePlacement(site, name, now) {
  const text = (key, title, value, placeholder) => ({ name: key, title, value: String(value || ""), placeholder, isOptional: true });
  const list = (key, title, placeholder = "any") => text(key, title, now[key]?.join(", "), placeholder);
  const scaling = [
    text("replicas-max", "Replicas at most", now.replicas_max, "no autoscaling"),
    text("replicas-min", "Replicas at least", now.replicas_max && String(now.replicas_min), "1"),
    text("idle", "Unload when idle for", now.replicas_max && `${now.idle_s}s`, "1h"),
  ];
  const hardware = [
    text("memory-min", "Memory at least, MiB", Math.ceil(now.memory_bytes_min / MIB), "any"),
    text("power-min", "Spare power at least, W", now.power_free_w_min, "any"),
    { name: "gpu", title: "Only with a GPU", value: Boolean(now.accelerator) },
  ];
  function optionsOf(values) {
    const options = { ...values, ...Object.fromEntries(LISTS.map((key) => [key, commaList(values[key])])) };
    if (now.replicas_max && !values["replicas-max"]) Object.assign(options, { "replicas-max": "0", "replicas-min": "", idle: "" });
    return { ...options, everywhere: ![...LISTS, "replicas", "memory-min", "power-min", "gpu"].some((key) => options[key]) };
  }
  return commandAction(site, {
    title: `Where to serve ${name}`,
    consequence: "It is served at the sites that match every field. The tiers are edge, regional and core. You are asked first if a site would lose it.",
    answer: "Change",
    fields: [
      list("sites", "Sites", "all sites"),
      fieldGrid([list("regions", "Regions"), list("tiers", "Tiers"), list("jurisdictions", "Jurisdictions"), text("replicas", "Number of replicas", now.replicas, "one each")]),
      moreFields("Autoscaling", scaling, Boolean(now.replicas_max)),
      moreFields("Hardware", hardware, hardware.some((one) => one.value)),
    ],
    orders: (values) => [["model deploy", [name], optionsOf(values)]],
  });
}

/** @param {Api.Placement} placement */
function placementFacts(placement) {
  const { sites, regions, tiers, jurisdictions, replicas, replicas_min: least, replicas_max: most } = placement;
  const hardware = [placement.accelerator && "a GPU", placement.memory_bytes_min && `${bytes(placement.memory_bytes_min)} of memory`, placement.power_free_w_min && `${placement.power_free_w_min} W to spare`].filter(Boolean);
  const filters = [["Sites", sites], ["Regions", regions], ["Tiers", tiers], ["Jurisdictions", jurisdictions], ["Hardware", hardware]].filter(([, names]) => names.length);
  const count = most ? `${least} to ${most}, by demand; unloaded after ${duration(placement.idle_s)} without a request` : replicas ? String(replicas) : "one at each of these sites";
  return [...(filters.length ? filters.map(([title, names]) => [title, someNames(names)]) : [["Sites", "all"]]), ["Replicas", count]];
}

const withDetail = (shown, detail) => element("div", {}, shown, element("span", { class: "why" }, detail));

/** @param {Api.ShownVersion} version */
export function versionState(version) {
  const ready = version.states.ready ?? 0;
  if (version.is_retired) return badge("off", "removed");
  // A new version is not the default until some site has it ready.
  if (!version.deployed && !ready) return badge("off", ["loading", "fetching"].find((state) => version.states[state]) ?? "not served");
  const kind = ready ? "good" : version.follows_demand ? "off" : "warning";
  return withDetail(badge(kind, version.deployed ? "default" : "served"), `ready at ${plural(ready, "site")}`);
}

/**
 * The panels of a model's versions and of its placement: `{versions, placement, update(details)}`.
 * @param {Site} site
 */
export function managementPanels(site, name) {
  /** @type {Api.ModelDetails} */
  let told = null;
  const act = (action) => commandAction(site, action);
  const kept = () => told.versions.filter((one) => !one.is_retired);
  const serve = (version) =>
    act({
      title: `Serve version ${version} of ${name}?`,
      consequence: "It becomes the version for requests that name none. The placement stays, and so do the waves of a rollout if the model has any.",
      answer: "Serve it",
      orders: () => [["model deploy", [`${name}:${version}`]]],
    });
  const removeVersion = (version) =>
    act({
      title: `Remove version ${version} of ${name}?`,
      consequence: "No site serves it any more, and sites may delete its files. If it is the default version, the one before it takes its place.",
      answer: "Remove",
      isDangerous: true,
      orders: () => [["model remove", [`${name}:${version}`]]],
    });
  const stopServing = () =>
    act({
      title: `Stop serving ${name}?`,
      consequence: "Its requests fail at all sites. Its versions stay, so you can serve it again.",
      answer: "Stop serving",
      isDangerous: true,
      orders: () => [["model undeploy", [name]]],
    });
  function removeModel() {
    /** @type {import("./command_action.js").Order[]} */
    const orders = kept().map((one) => ["model remove", [`${name}:${one.version}`]]);
    if (told.placement?.is_active) orders.unshift(["model undeploy", [name]]);
    return act({
      title: `Remove ${name}?`,
      consequence: "Its requests fail at all sites, and sites may delete the files of all its versions. To get it back, you must push it again.",
      answer: "Remove",
      isDangerous: true,
      fields: [{ name: "name", title: `Type ${name} to confirm`, mustBe: name }],
      orders: () => orders,
    });
  }

  /** @param {Api.ShownVersion} row */
  function rowActions({ version, is_retired: isRetired, deployed }) {
    const isWanted = told.placement ? told.placement.is_active && told.placement.version === version : deployed;
    const buttons = [!isWanted && actionButton("Serve", () => serve(version), `Serve version ${version}`), actionButton("Remove", () => removeVersion(version), `Remove version ${version}`, "danger")];
    return isRetired ? "" : element("span", { class: "row-actions" }, buttons);
  }
  /** @type {Table<Api.ShownVersion>} */
  const versions = table({
    caption: `Versions of ${name}`,
    key: (row) => row.version,
    sortBy: 2,
    columns: [
      { title: "Version", value: (row) => row.version },
      { title: "State", value: (row) => Number(!row.deployed), show: versionState },
      { title: "Published", value: (row) => -row.published_ms, show: (row) => withDetail(row.published_ms ? day(row.published_ms / 1000) : "–", row.source) },
      { title: "Size", numeric: true, value: (row) => row.bytes, show: (row) => bytes(row.bytes) },
      ...(site.isAdmin() ? [{ title: "Actions", value: () => "", show: rowActions }] : []),
    ],
  });
  const buttons = {
    back: actionButton("Roll back", () => rollback(site, name)),
    remove: actionButton("Remove the model", removeModel, undefined, "danger"),
    place: actionButton("Change", () => changePlacement(site, name, told.placement ?? {}), "Change the placement"),
    stop: actionButton("Stop serving", stopServing, undefined, "danger"),
  };
  for (const button of Object.values(buttons)) button.disabled = true;
  const facts = element("dl", { class: "facts" });
  const about = element("p", { class: "hint" });
  const advice = signingAdvice(site);
  const head = (title, ...parts) => element("div", { class: "bar" }, element("h3", {}, title), element("span", { class: "actions for-admins" }, parts));
  const add = element("a", { class: "button", href: `#/models/-deploy:${encodeURIComponent(name)}` }, "Add a version");

  return {
    versions: element("section", { class: "panel versions" }, head("Versions", add, buttons.back, buttons.remove), versions.element, advice && element("p", { class: "hint advice" }, advice)),
    placement: element("section", { class: "panel" }, head("Placement", buttons.place, buttons.stop), facts, about),
    /** @param {Api.ModelDetails} details */
    update(details) {
      told = details;
      const { placement } = details;
      const isServed = placement ? placement.is_active : details.versions.some((one) => one.deployed);
      versions.update(details.versions.toSorted((a, b) => byName(b.version, a.version)));
      if (placement?.is_active) setFacts(facts, placementFacts(placement));
      else setChildren(facts, []);
      const idle = kept().length ? "It is not served. Serve one of its versions." : "It was removed. Add a version to serve it again.";
      setText(about, !isServed ? idle : placement ? "" : "The training job that published it says where it is served.");
      buttons.place.disabled = buttons.stop.disabled = !isServed;
      buttons.back.disabled = !placement || kept().length < 2;
      buttons.remove.disabled = !kept().length;
    },
  };
}
