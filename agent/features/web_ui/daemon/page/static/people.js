// People and keys: who may sign what, which sites admit others, and the keys of machines and applications.
// What needs the root key ends in a command for a terminal: a site must never learn that key's passphrase.

import { TIERS, actionButton, copyable } from "./actions.js";
import { keyId } from "./admin_key.js";
import { badge, day, element, explanation, instant, setText, table } from "./elements.js";

/** @typedef {{id: string, name: string}} Key */
/**
 * @template {string} Path
 * @template Row
 * @typedef {object} Section
 * @property {string} title
 * @property {string} about
 * @property {any} [add]
 * @property {Path} path
 * @property {(answer: Answer<"GET", Path>) => Row[]} rows
 * @property {Column<Row>[]} columns
 * @property {(row: Row) => any} [actions]
 * @property {(row: Row) => unknown} [key]
 */

const ID_DIGITS = 16;
const CHANGES_SHOWN = 20;
const ROOT = "This needs the root key, which never enters a web page. Run this where that key is:";
const NAME = { name: "name", title: "Name" };
const PUBLIC = { name: "key", title: "Public key", hint: "The 64 digits that atoll admin key --out FILE prints for its owner." };
const TIME = "Such as 12h or 90d.";

/** @param {Key} row */
const short = (row) => row.id.slice(0, ID_DIGITS);
/** @param {Key} row */
const nameOf = (row) => row.name || short(row);
const inTerminal = (title, consequence, command) => ({ title, consequence, more: [element("p", {}, ROOT), copyable(command)] });
/** @type {Column<Key>} */
const keyColumn = { title: "Key", value: short, show: (row) => element("code", {}, short(row)) };
/** @type {Column<{state: string}>} */
const stateColumn = { title: "State", value: (row) => row.state, show: (row) => badge({ valid: "good", unreachable: "warning" }[row.state] ?? "off", row.state) };
/** @type {Column<{expires_at: number}>} */
const expiryColumn = { title: "Expires", value: (row) => row.expires_at, show: (row) => (row.expires_at ? day(row.expires_at) : "never") };

/** @param {Site} site */
export function mount(root, site) {
  root.classList.add("stack");
  const parts = [admins, publishers, submitters, reviewers, viewers, issuers, enrolmentKeys, applicationKeys, changes];
  root.append(...parts.map((describe) => section(site, describe(site))));
}

/**
 * A panel with a table of `rows(answer)` for the answers of `path`, and with `actions(row)` in its last column.
 * @param {Site} site
 * @param {Section<any, any>} section
 */
function section(site, { title, about, add, path, rows, columns, actions, key = (row) => `${row.id} ${row.name}` }) {
  const last = actions ? [{ title: "Actions", value: () => "", show: (row) => element("span", { class: "row-actions" }, actions(row)) }] : [];
  const list = table({ caption: title, key, empty: "None.", columns: [...columns, ...last] });
  const problem = element("p", { class: "problem", role: "alert" });
  site.follow(path, (answer, error) => (setText(problem, explanation(error)), answer && list.update(rows(answer), true)));
  const head = element("div", { class: "bar" }, element("h2", {}, title), add && element("span", { class: "actions" }, actionButton(add.title, () => add)));
  return element("section", { class: "panel stack" }, head, element("p", { class: "hint" }, about), problem, list.element);
}

/** Runs a command that prints a secret. */
async function withSecret(site, command, name, options, progress, use) {
  let secret = "";
  await site.run(command, [name], options, { ...progress, print: (text) => (secret += text) });
  return [element("p", {}, `${use} It is shown only now.`), copyable(secret.trim())];
}

/**
 * @param {Site} site
 * @returns {Section<"/1/trust", Key>}
 */
function admins(site) {
  /** @param {Key} row */
  const remove = (row) => ({
    title: `Remove the admin ${nameOf(row)}`,
    consequence: "The key can never sign or sign in again. Another admin takes over what it has signed, so models and jobs keep running.",
    answer: "See what it has signed",
    async run(_, progress) {
      await site.run("admin remove --dry-run", [row.id], {}, progress);
      const then = "If the key was stolen, add --review FILE. Afterwards, revoke the enrolment keys and application keys that its owner knows.";
      return [element("p", {}, ROOT), copyable(`atoll admin remove ${short(row)}`), element("p", { class: "hint" }, then)];
    },
  });
  /** @param {Key} row */
  const rename = (row) => inTerminal(`Rename the admin ${nameOf(row)}`, "The name is shown beside what the key signs.", `atoll admin name ${short(row)} NAME`);
  return {
    title: "Admins",
    about: "They sign models, jobs and settings, and manage every site.",
    add: inTerminal("Add an admin", "The new admin first runs atoll admin key --out FILE, and sends you the public key that it prints.", "atoll admin add PUBLIC --name NAME"),
    path: "/1/trust",
    rows: (trust) => trust.admins.map((id) => ({ id, name: trust.admin_names?.[id] ?? "" })),
    columns: [{ title: "Name", value: (row) => (row.name || "no name") + (row.id === keyId() ? " (you)" : "") }, keyColumn],
    actions: (row) => [actionButton("Rename", () => rename(row), `Rename admin ${nameOf(row)}`), actionButton("Remove", () => remove(row), `Remove admin ${nameOf(row)}`, "danger")],
  };
}

/** @returns {Section<"/1/people", Api.PublisherRow>} */
function publishers(site) {
  const about = "A publisher's key belongs to a team or a pipeline. It publishes and deploys only its own models, at its own sites.";
  /** @param {Api.PublisherRow} row */
  const extend = ({ name }) => ({
    title: `Change when the key of ${name} expires`,
    consequence: "Its models are served also after that.",
    answer: "Change",
    fields: [{ name: "expires", title: "Valid from now for", value: "90d", hint: `${TIME} Or never.` }],
    run: (options, progress) => site.run("publisher change", [name], options, progress),
  });
  /** @param {Api.PublisherRow} row */
  const remove = ({ name }) => ({
    title: `Remove the publisher ${name}?`,
    consequence: "The key can sign nothing more. Its models and jobs keep running in your name.",
    answer: "Remove",
    isDangerous: true,
    run: (_, progress) => site.run("publisher remove", [name], {}, progress),
  });
  return {
    title: "Publishers",
    about,
    add: { title: "Add a publisher", consequence: about, more: [element("p", {}, "This command prints an invitation for atoll login:"), copyable("atoll publisher add NAME --models 'NAME-*' --sites SITE,SITE")] },
    path: "/1/people",
    rows: (people) => people.publishers,
    columns: [
      { title: "Name", value: (row) => row.name },
      stateColumn,
      { title: "Models", value: (row) => row.models.join(", ") },
      { title: "Sites", value: (row) => row.place },
      { title: "Jobs", value: (row) => (row.may_submit_jobs ? "yes" : "no") },
      expiryColumn,
      keyColumn,
    ],
    actions: (row) => [actionButton("Extend", () => extend(row), `Extend publisher ${row.name}`), actionButton("Remove", () => remove(row), `Remove publisher ${row.name}`, "danger")],
  };
}

/** @returns {Section<"/1/people", Api.NamedKey>} */
function signers(site, role, title, about, removal) {
  /** @param {Api.NamedKey} key */
  const remove = ({ name }) => ({ title: `Remove the ${role} ${name}?`, answer: "Remove", isDangerous: true, ...removal, run: (options, progress) => site.run(`${role} remove`, [name], options, progress) });
  return {
    title,
    about,
    add: { title: `Add a ${role}`, consequence: about, answer: "Add", fields: [NAME, PUBLIC], run: ({ name, key }, progress) => site.run(`${role} add`, [name, key], {}, progress) },
    path: "/1/people",
    rows: (people) => people[`${role}s`],
    columns: [{ title: "Name", value: (row) => row.name }, keyColumn],
    actions: (row) => actionButton("Remove", () => remove(row), `Remove ${role} ${row.name}`, "danger"),
  };
}

const submitters = (site) =>
  signers(site, "submitter", "Submitters", "A submitter signs training jobs, and nothing else.", { consequence: "The key can submit no more jobs. Those that it has submitted keep running in your name." });

const reviewers = (site) =>
  signers(site, "reviewer", "Reviewers", "A reviewer signs code. That counts at the sites whose settings name the key.", {
    consequence: "The key can sign no more code.",
    fields: [{ name: "keep-signatures", title: "Keep its signatures", value: true, hint: "Clear this if the key was stolen. Code that needs its signature then stops." }],
  });

/** @returns {Section<"/1/people", Key & {role: string, how: string}>} */
const viewers = (site) => ({
  title: "Viewers and company groups",
  about: `They may sign in to this page. [page] in the settings file of ${site.name} lists them.`,
  path: "/1/people",
  rows: (people) => [...people.viewers.map((one) => ({ ...one, role: "viewer", how: `key ${short(one)}` })), ...people.groups.map(([name, role]) => ({ id: role, name, role, how: "company account" }))],
  columns: [
    { title: "Name", value: (row) => row.name },
    { title: "Role", value: (row) => row.role },
    { title: "Signs in with", value: (row) => row.how },
  ],
});

/** @returns {Section<"/1/trust", Api.IssuerRow & {sites: number}>} */
function issuers(site) {
  /** @param {Api.IssuerRow} row */
  const retire = (row, answer) => ({
    title: `${answer} the issuer ${nameOf(row)}?`,
    consequence: row.is_retired ? "It admits sites and renews certificates again." : "Renewals and enrolment move to the other issuers. This waits for the running sites, and names those that are off. You can undo it.",
    answer,
    run: (_, progress) => site.run("issuer retire", [row.id], { undo: Boolean(row.is_retired) }, progress),
  });
  /** @param {Api.IssuerRow} row */
  const remove = (row) => inTerminal(`Remove the issuer ${nameOf(row)}`, "Every site that still has its certificate is shut out permanently, so retire it first.", `atoll issuer remove ${short(row)}`);
  return {
    title: "Issuers",
    about: "These sites admit new sites and renew certificates.",
    add: inTerminal("Add an issuer", "Choose a running site that the others can call.", "atoll issuer add SITE"),
    path: "/1/trust",
    rows: (trust) => trust.issuers.map((one) => ({ ...one, sites: trust.sites.filter(({ issuer }) => issuer === one.id).length })),
    columns: [
      { title: "Site", value: nameOf },
      { title: "State", value: (row) => Boolean(row.is_retired), show: (row) => (row.is_retired ? badge("off", "retired") : badge("good", "active")) },
      { title: "Sites with its certificate", value: (row) => row.sites },
      expiryColumn,
    ],
    actions(row) {
      const answer = row.is_retired ? "Reinstate" : "Retire";
      return [actionButton(answer, () => retire(row, answer), `${answer} ${nameOf(row)}`), actionButton("Remove", () => remove(row), `Remove issuer ${nameOf(row)}`, "danger")];
    },
  };
}

/** @returns {Section<"/1/enrolment", Api.EnrolmentKeyRow>} */
function enrolmentKeys(site) {
  /** @param {Api.EnrolmentKeyRow} row */
  const change = ({ name }) => ({
    title: `Change the enrolment key ${name}`,
    consequence: "Images with this key keep working. An empty field changes nothing.",
    answer: "Change",
    fields: [
      { name: "limit", title: "Machines in all", isOptional: true },
      { name: "ttl", title: "Valid from now for", hint: TIME, isOptional: true },
    ],
    run: (options, progress) => site.run("enrol key change", [name], options, progress),
  });
  /** @param {Api.EnrolmentKeyRow} row */
  const revoke = ({ name }) => ({
    title: `Revoke the enrolment key ${name}?`,
    consequence: "No machine can enrol with it again, so its images need a new key. Sites that have enrolled stay.",
    answer: "Revoke",
    isDangerous: true,
    run: (_, progress) => site.run("enrol key revoke", [name], {}, progress),
  });
  return {
    title: "Enrolment keys",
    about: "Machines that boot from an image with such a key ask to become sites.",
    add: {
      title: "Create an enrolment key",
      consequence: "Each machine that has it waits under Add a site until an admin accepts it.",
      answer: "Create",
      fields: [
        NAME,
        { name: "names", title: "Names of its sites", hint: "Optional. Such as shop-*.", isOptional: true },
        { name: "region", title: "Region" },
        { name: "tier", title: "Tier", options: TIERS },
        { name: "jurisdiction", title: "Jurisdiction" },
        { name: "limit", title: "Machines in all", value: "100" },
        { name: "ttl", title: "Valid for", value: "90d" },
      ],
      run: ({ name, ...options }, progress) => withSecret(site, "enrol key create", name, options, progress, "Put this into /etc/atoll/join.token of your image."),
    },
    path: "/1/enrolment",
    rows: (answer) => answer.keys,
    columns: [
      { title: "Name", value: (row) => row.name },
      stateColumn,
      { title: "Machines", value: (row) => row.used, show: (row) => `${row.used ?? "?"} of ${row.limit}` },
      { title: "Place", value: (row) => `${row.region}, ${row.tier}, ${row.jurisdiction}` },
      expiryColumn,
    ],
    actions: (row) => row.state !== "revoked" && [actionButton("Change", () => change(row), `Change enrolment key ${row.name}`), actionButton("Revoke", () => revoke(row), `Revoke enrolment key ${row.name}`, "danger")],
  };
}

/** @returns {Section<"/1/applications/tokens", Api.TokenRow>} */
function applicationKeys(site) {
  /** @param {Api.TokenRow} row */
  const where = (row) => (row.is_fleet ? "the cluster" : site.name);
  /** @param {Api.TokenRow} row */
  const hasOneId = (row) => row.id && !row.id.includes(",");
  /** @param {Api.TokenRow} row */
  const revoke = (row) => ({
    title: `Revoke the key of ${row.name}?`,
    consequence: `${row.is_fleet ? "Every site" : site.name} refuses the requests that carry it. This cannot be undone.`,
    answer: "Revoke",
    isDangerous: true,
    run: (_, progress) => site.run("app token revoke", [row.name], { fleet: row.is_fleet, ...(hasOneId(row) && { id: row.id }) }, progress),
  });
  return {
    title: "Application keys",
    about: `The tokens of the cluster and of ${site.name}. Other sites may have tokens of their own.`,
    add: {
      title: "Create an application key",
      consequence: "Whoever has it can do what its scopes allow.",
      answer: "Create",
      fields: [
        { name: "name", title: "Application" },
        { name: "scope", title: "Scopes", hint: "One or more of infer:MODEL, infer:*, events:STREAM, events:*, read, repository." },
        { name: "expires", title: "Valid for", value: "90d", hint: `${TIME} Empty: until it is revoked.`, isOptional: true },
        { name: "fleet", title: "Valid at every site", value: true, hint: `Otherwise only at ${site.name}.` },
      ],
      run: ({ name, scope, ...options }, progress) => withSecret(site, "app token create", name, { ...options, scope: scope.split(/[\s,]+/) }, progress, `${name} sends this as Authorization: Bearer TOKEN.`),
    },
    path: "/1/applications/tokens",
    rows: (answer) => answer.tokens,
    key: (row) => `${row.name} ${row.is_fleet} ${row.id} ${row.created_at}`,
    columns: [{ title: "Application", value: (row) => row.name }, stateColumn, { title: "Token of", value: where }, { title: "Scopes", value: (row) => row.scopes.join(", ") }, expiryColumn, { title: "Id", value: (row) => row.id }],
    actions: (row) => ["valid", "elsewhere", "suspended"].includes(row.state) && actionButton("Revoke", () => revoke(row), `Revoke ${row.name} of ${where(row)}`, "danger"),
  };
}

/** @returns {Section<"/1/trust", Api.TrustEntryRow>} */
const changes = () => ({
  title: "Latest changes",
  about: "The end of the trust log, which records admins, issuers and removed sites.",
  path: "/1/trust",
  rows: (trust) => trust.entries.slice(-CHANGES_SHOWN),
  key: (row) => row.height,
  columns: [
    { title: "When", value: (row) => -row.height, show: (row) => instant(row.at) },
    { title: "By", value: (row) => row.by },
    { title: "Change", value: (row) => row.text },
  ],
});
