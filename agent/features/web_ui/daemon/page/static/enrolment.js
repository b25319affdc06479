// Add a site: accept a machine that waits, or create a join token. Both are questions to the issuers, which only admins may ask.

import { TIERS, copyable } from "./actions.js";
import { keyId } from "./admin_key.js";
import { badge, day, duration, element, explanation, nextStep, setText, table } from "./elements.js";

const ASK_EVERY_MS = 5_000;
const LOCAL = "local"; // the jurisdiction of the site of `atoll serve`, until it is in a cluster
const ID_DIGITS = 12;
const LIFETIMES = [
  [3_600, "1 hour"],
  [86_400, "1 day"],
  [604_800, "7 days"],
];

const labelled = (title, control) => element("span", { class: "choose" }, element("label", { for: control.id }, title), control);
const textField = (id, more) => element("input", { type: "text", id, required: true, autocomplete: "off", autocapitalize: "none", spellcheck: "false", ...more });
const select = (id, options) => element("select", { id }, options.map(([value, title]) => element("option", { value }, title)));
const panel = (title, ...parts) => element("section", { class: "panel stack" }, element("h2", {}, title), ...parts);
/** @param {Api.WaitingMachine | Api.EnrolmentKeyRow} row */
const placeOf = (row) => `${row.region}, ${row.tier}, ${row.jurisdiction}`;
const submitting = (action) => (event) => (event.preventDefault(), action());

/** @param {Site} site */
export function mount(root, site) {
  let issuers = null; // names of those that answer, this site first
  const problem = element("p", { class: "problem", role: "alert" });
  const waiting = waitingMachines(site, () => issuers);
  /** @type {Table<Api.EnrolmentKeyRow>} */
  const keys = table({
    caption: "Enrolment keys",
    key: (row) => row.name,
    empty: "There is no enrolment key.",
    columns: [
      { title: "Key", value: (row) => row.name },
      { title: "State", value: (row) => row.state, show: (row) => badge(row.state === "valid" ? "good" : "off", row.state) },
      { title: "Machines", value: (row) => row.used, show: (row) => `${row.used ?? "?"} of ${row.limit}`, numeric: true },
      { title: "Expires", value: (row) => row.expires_at, show: (row) => day(row.expires_at) },
      { title: "Names", value: (row) => row.names },
      { title: "Place", value: placeOf },
    ],
  });
  const how = element("p", { class: "hint" }, "For many machines, put a key from ", element("a", { href: "#/people" }, "People and keys"), " into their image. Each machine then waits here.");
  const grow = nextStep({ title: "Grow into a cluster", text: "This site of atoll serve is not open to other sites yet. Run this beside it, and then the command that it prints on the second machine.", command: "atoll site add NAME", guide: "start/grow" });
  const growing = element("section", { class: "panel", hidden: true }, grow);
  site.follow("/data/sites", (page) => (growing.hidden = grow.hidden = !(page?.total === 1 && page.sites[0]?.jurisdiction === LOCAL)));
  root.append(element("div", { class: "stack" }, growing, problem, waiting.element, tokenForm(site, () => issuers), panel("Enrolment keys", how, keys.element)));

  site.follow("/1/enrolment", (answer, error) => {
    if (!answer) return setText(problem, explanation(error));
    const isFirst = !issuers;
    // @ts-expect-error: booleans subtract as 0 and 1
    issuers = answer.issuers.filter((one) => !one.problem).map((one) => one.name).sort((a, b) => (b === site.name) - (a === site.name));
    setText(problem, answer.issuers.filter((one) => one.problem).map((one) => `The issuer ${one.problem}.`).join(" "));
    keys.update(answer.keys);
    return isFirst && waiting.refresh();
  });
  const timer = setInterval(() => document.hidden || waiting.refresh(), ASK_EVERY_MS);
  return () => clearInterval(timer);
}

/** @param {Site} site */
function waitingMachines(site, issuers) {
  /** @type {[Api.WaitingMachine, number, boolean]} */
  let [chosen, asked, isAsking] = [null, 0, false];
  /** @param {Api.WaitingMachine} row */
  const button = (title, row, action) => element("button", { type: "button", "aria-label": `${title} ${row.machine.slice(0, ID_DIGITS)}`, "data-issuer": row.issuer, onclick: () => action(row) }, title);
  /** @type {Table<Api.WaitingMachine>} */
  const rows = table({
    caption: "Machines that wait",
    key: (row) => row.machine,
    sortBy: 5,
    empty: "No machine waits.",
    columns: [
      { title: "Machine", value: (row) => row.machine.slice(0, ID_DIGITS) },
      { title: "Serial number", value: (row) => row.serial || row.mac },
      { title: "Hardware", value: (row) => [row.host, row.hardware].filter(Boolean).join(": ") },
      { title: "Address", value: (row) => row.address },
      { title: "Key", value: (row) => row.key },
      { title: "Waits", value: (row) => row.since, show: (row) => duration(Math.max(0, row.heard - row.since)), numeric: true },
      { title: "Decision", value: () => "", show: (row) => element("span", { class: "bar" }, button("Accept", row, choose), button("Reject", row, reject)) },
    ],
  });
  const problem = element("p", { class: "problem", role: "alert" });
  const unlock = element("button", { type: "button", hidden: true, onclick: () => refresh(true) }, "Show them with your admin key");
  const about = element("span");
  const name = textField("machine-name");
  const replace = element("input", { type: "checkbox", id: "machine-replaces" });
  const form = element(
    "form",
    { class: "bar", hidden: true, onsubmit: submitting(() => site.attempt(accept)) },
    about,
    labelled("Name", name),
    labelled("Replace the site of that name", replace),
    element("button", { type: "submit", class: "primary" }, "Accept"),
    element("button", { type: "button", onclick: () => (form.hidden = true) }, "Cancel"),
  );

  /** Nobody is asked for a key file unless they have clicked. */
  async function refresh(isAsked = false) {
    const names = issuers();
    if (!names || (isAsking && !isAsked)) return;
    const maySign = isAsked || site.signsHere() || keyId() || names.every((one) => one === site.name);
    unlock.hidden = Boolean(maySign);
    if (!maySign) return;
    const mine = (asked += 1);
    isAsking = true;
    try {
      const { answers, missing } = await site.askAll(names, "waiting", {}, () => true);
      if (mine !== asked) return;
      const heard = answers.flatMap((one) => one.machines).sort((a, b) => a.heard - b.heard);
      rows.update([...new Map(heard.map((one) => [one.machine, one])).values()].filter((one) => !one.is_rejected), isAsked);
      setText(problem, missing.map(([, error]) => explanation(error)).join(" "));
    } catch (error) {
      setText(problem, explanation(error));
    } finally {
      isAsking = false;
    }
  }

  /** @param {Api.WaitingMachine} row */
  function choose(row) {
    chosen = row;
    setText(about, `${row.machine.slice(0, ID_DIGITS)} at ${row.address} becomes a site in ${placeOf(row)}.`);
    [name.value, replace.checked, form.hidden] = [row.names.split("*")[0], false, false];
    name.focus();
  }

  async function accept() {
    const [row, wanted] = [chosen, name.value.trim()];
    if (replace.checked && !(await site.confirm(`Replace ${wanted}?`, "Replace", "The site that has this name is shut out permanently."))) return;
    await site.ask(row.issuer, "accept", { machine: row.machine, name: wanted, replace: replace.checked });
    form.hidden = true;
    site.tell(`${wanted} joins when it next asks.`);
    await refresh(true);
  }

  /** @param {Api.WaitingMachine} row */
  const reject = (row) =>
    site.attempt(async () => {
      await site.ask(row.issuer, "reject", { machine: row.machine });
      form.hidden ||= chosen.machine === row.machine;
      site.tell(`${row.machine.slice(0, ID_DIGITS)} is rejected.`);
      await refresh(true);
    });

  const caution = element("p", { class: "hint" }, "Serial number and hardware are what each machine says. Only its address was seen by the issuer.");
  return { element: panel("Machines that wait", caution, element("div", {}, unlock), problem, form, rows.element), refresh };
}

/** @param {Site} site */
function tokenForm(site, issuers) {
  const fields = {
    name: textField("site-name", { placeholder: "shop-8" }),
    region: textField("site-region", { placeholder: "south" }),
    tier: select("site-tier", TIERS.map((one) => [one, one])),
    jurisdiction: textField("site-jurisdiction", { placeholder: "FR", size: 6 }),
  };
  const lifetime = select("token-lifetime", LIFETIMES);
  const problem = element("p", { class: "problem", role: "alert" });
  const result = element("div", { class: "stack", role: "status" });

  /** A token of an issuer that cannot be called works only in its own network, so the others are asked too. */
  async function tokenFor(wanted) {
    /** @type {[Api.CreatedToken, Error]} */
    let [best, failure] = [null, new Error("No issuer responds")];
    for (const issuer of issuers() ?? []) {
      try {
        const made = await site.ask(issuer, "token", wanted);
        if (!made.warning) return made;
        best ??= made;
      } catch (error) {
        if (!error.status) throw error; // the admin has cancelled, or this site is gone
        failure = error;
      }
    }
    return best ?? Promise.reject(failure);
  }

  async function create() {
    const wanted = Object.fromEntries(Object.entries(fields).map(([key, control]) => [key, control.value.trim()]));
    setText(problem, "");
    result.replaceChildren();
    try {
      const { members } = await site.get("/1/members");
      const why = "A machine that joins with this token replaces that site permanently.";
      if (members.some((one) => one.name === wanted.name) && !(await site.confirm(`There is a site ${wanted.name} already`, "Create the token", why))) return;
      const { token, warning } = await tokenFor({ ...wanted, ttl_s: Number(lifetime.value) });
      result.append(
        element("p", {}, `Install Atoll on the machine that will be ${wanted.name}, and run one of these there. The token works once, and is shown only now.`),
        element("p", { class: "hint" }, "In a terminal, without root. It joins, and serves until Ctrl-C:"),
        copyable(`atoll serve --join ${token}`, "Copy the command for a terminal"),
        element("p", { class: "hint" }, "For a service of the Debian package:"),
        copyable(`sudo atoll join ${token}`, "Copy the command for a service"),
      );
      setText(problem, warning);
    } catch (error) {
      setText(problem, explanation(error));
    }
  }

  const titles = { name: "Name", region: "Region", tier: "Tier", jurisdiction: "Jurisdiction" };
  const form = element(
    "form",
    { class: "bar", onsubmit: submitting(create) },
    Object.entries(fields).map(([key, control]) => labelled(titles[key], control)),
    labelled("Valid for", lifetime),
    element("button", { type: "submit", class: "primary" }, "Create a token"),
  );
  return panel("One machine, with a token", form, problem, result);
}
