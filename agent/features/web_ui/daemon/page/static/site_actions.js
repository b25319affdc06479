// What an admin does to one site: each function describes a dialog of actions.js for the site's row.

import { TIERS, copyable } from "./actions.js";
import { PROXY_REFUSES, request } from "./connection.js";
import { duration, instant } from "./elements.js";

const LOOK_MS = 1_000;
const BACK_MS = 300_000; // as `atoll restart`
const LOADING_S_MAX = 20; // a model whose server is down never loads

/** @param {Api.Report | Api.Place} one */
const placeOf = (one) => `${one.region}, ${one.tier}, ${one.jurisdiction}`;
/** @param {Api.Report} report */
const isServing = (report) => report.state !== "starting" && (report.uptime_s > LOADING_S_MAX || report.models.every((one) => one.state !== "loading"));

/**
 * The site's first report that `isNew` accepts. The page waits itself, as a command would end with the page's own site.
 * @param {(report: Api.Report) => unknown} isNew
 */
async function cameBack(name, signal, isNew) {
  for (const until = performance.now() + BACK_MS; !signal.aborted && performance.now() < until; ) {
    await new Promise((resolve) => setTimeout(resolve, LOOK_MS));
    const report = await request("POST", `/1/sites/${name}/report`, {}).catch((error) => (error.status === PROXY_REFUSES ? Promise.reject(error) : null));
    if (report && isServing(report) && (await isNew(report))) return report;
  }
  throw new Error(`${name} is not back after ${duration(BACK_MS / 1000)}. Its log, or journalctl -u atoll on its machine, says why`);
}

/**
 * @param {Site} site
 * @param {Api.SiteRow} row
 */
async function change(site, row, wanted, { print, warn, signal }) {
  const { after, notes, deletes, waits_for: waits, bodies } = await site.post("/1/moves/plan", { site: row.name, ...wanted });
  if (!bodies.length) return ["This changes nothing", ...notes].join("; ");
  // A new name keeps what selects the site, so only the notes of a move need a decision.
  const warnings = [...(wanted.name ? [] : notes), ...deletes, ...waits];
  if (warnings.length) await warn(warnings);
  for (const one of notes) print(`${one}\n`);
  const before = waits.length ? null : await request("POST", `/1/sites/${row.name}/report`, {});
  signal.throwIfAborted();
  await site.sign({ bodies });
  if (waits.length) return [`It is ordered, but waits: ${waits.join("; ")}. This withdraws it:`, copyable(`atoll site move ${row.name} --cancel`)];
  print(`Waiting for ${row.name} to come back with its new certificate …\n`);
  /** @param {Api.PendingMoves} moves */
  const isDone = ({ moves }) => moves.every((one) => one.site !== row.site);
  const now = await cameBack(after.name, signal, (one) => one.boot_epoch !== before.boot_epoch && request("GET", "/1/moves").then(isDone, () => false));
  site.show(after.name);
  if (placeOf(now) !== placeOf(after)) throw new Error(`Another order has replaced this one: ${now.name} is in ${placeOf(now)}`);
  return `It is now ${now.name}, in ${placeOf(now)}.`;
}

/**
 * @param {Site} site
 * @param {Api.SiteRow} row
 */
export const restart = (site, { name }) => ({
  title: `Restart ${name}?`,
  consequence: "Its agent finishes the requests that it has begun, and starts again. The machine keeps running.",
  answer: "Restart",
  fields: [
    { name: "now", title: "Now", value: false, hint: "Also outside its maintenance windows." },
    { name: "force", title: "Force", value: false, hint: "Also during an upgrade, or if no other site serves one of its models. Requests may then fail." },
  ],
  async run({ force, now }, { print, signal }) {
    const { boot_epoch: former } = await site.ask(name, "restart", { force, now });
    print(`Waiting for ${name} to come back …\n`);
    const report = await cameBack(name, signal, (one) => one.boot_epoch !== former);
    return `${name} is ${report.state} again.`;
  },
});

/**
 * @param {Site} site
 * @param {Api.SiteRow} row
 */
export const renew = (site, { name }) => ({
  title: `Renew the certificate of ${name}?`,
  consequence: "It asks an issuer for a new certificate now, before that is due. It keeps serving.",
  answer: "Renew",
  async run() {
    const { renewed_by: by, expires_at: until } = await site.ask(name, "renew");
    return `Renewed by ${by === "this site itself" ? name : by}, and valid until ${instant(until)}.`;
  },
});

/**
 * @param {Site} site
 * @param {Api.SiteRow} row
 */
export const rename = (site, row) => ({
  title: `Rename ${row.name}`,
  consequence: "It keeps its identity, models, history and budgets, and restarts once with a new certificate.",
  answer: "Rename",
  fields: [{ name: "name", title: "New name", value: row.name }],
  run: (wanted, progress) => change(site, row, wanted, progress),
});

/**
 * @param {Site} site
 * @param {Api.SiteRow} row
 */
export const move = (site, row) => ({
  title: `Move ${row.name}`,
  consequence: "It keeps its identity, history and budgets. The deployments, policies and settings of its new place then apply to it.",
  answer: "Move",
  fields: [
    { name: "region", title: "Region", value: row.region },
    { name: "tier", title: "Tier", value: row.tier, options: TIERS },
    { name: "jurisdiction", title: "Jurisdiction", value: row.jurisdiction, hint: "A change needs the site's own consent. You first see which data and models must go." },
    { name: "force", title: "Force", value: false, hint: "Also if a model loses its last server, or a stream its model." },
  ],
  run: (place, progress) => change(site, row, place, progress),
});

/**
 * @param {Site} site
 * @param {Api.SiteRow} row
 */
export function remove(site, row) {
  if (row.is_here) return { title: `${row.name} serves this page`, consequence: "Remove it in the web UI of another site, which can tell the rest of the cluster." };
  return {
    title: `Remove ${row.name}?`,
    consequence: "It is drained, and then every site refuses it. This cannot be undone: the machine can only join again as a new site. Its disk is not erased.",
    answer: "Remove",
    isDangerous: true,
    fields: [
      { name: "reason", title: "Reason", isOptional: true, hint: "Optional. It is shown to the site, and kept in the trust log." },
      { name: "at_once", title: "Immediately, without draining", value: row.kind === "bad" || row.state === "left", hint: "For a machine that is stolen or off. Its running requests fail." },
      { name: "confirm", title: `Type ${row.name} to confirm`, mustBe: row.name },
    ],
    async run({ reason, at_once: isUrgent }, progress) {
      await site.run(isUrgent ? "site revoke" : "site retire --force", [row.site], { reason }, progress);
      site.show("");
    },
  };
}
