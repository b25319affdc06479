// What an admin does with an application: create it, change its limits, issue and revoke its tokens, suspend it, or remove it.

import { copyable, fieldGrid, moreFields } from "./actions.js";
import { commaList, commandAction } from "./command_action.js";
import { request } from "./connection.js";
import { element } from "./elements.js";
import { REQUEST_LIMITS, TOKEN_LIMITS } from "./limits.js";
import { requestToCopy } from "./model_request.js";

const EXPIRES = { name: "expires", title: "Its token is valid for", value: "90d", hint: "Such as 12h or 90d. Empty: until it is revoked.", isOptional: true };
/** The word with which the command removes each key from an entry. */
const UNSET = { models: "any", residency: "any", time_zone: "UTC", ...Object.fromEntries(Object.keys({ ...REQUEST_LIMITS, ...TOKEN_LIMITS }).map((key) => [key, "none"])) };

const textOf = (entry, key) => [entry?.[key] ?? []].flat().join(", ");

function entryFields(entry) {
  const text = (name, title, placeholder, more) => ({ name, title, placeholder, value: textOf(entry, name), isOptional: true, ...more });
  const limits = (titles) => Object.entries(titles).map(([name, title]) => text(name, title, "no limit", { inputmode: "numeric" }));
  const folded = (title, fields) => moreFields(title, fields, fields.some((one) => one.value));
  return [
    text("models", "Models that it may call", "all models", { hint: "Such as chat, whisper-*." }),
    fieldGrid(limits(REQUEST_LIMITS)),
    folded("Limits for language models", limits(TOKEN_LIMITS)),
    folded("Residency and time zone", [text("residency", "Served only in", "anywhere", { hint: "Such as DE, FR." }), text("time_zone", "Time zone of quotas", "UTC", { hint: "Such as Europe/Berlin." })]),
  ];
}

/** The options for the fields that differ from the entry, so that what somebody else changes meanwhile stays. */
function changedOptions(entry, values) {
  const valueOf = (key, text) => (["models", "residency"].includes(key) ? commaList(text) : text);
  const changed = Object.keys(UNSET).filter((key) => valueOf(key, values[key]) !== valueOf(key, textOf(entry, key)));
  return Object.fromEntries(changed.map((key) => [key.replaceAll("_", "-"), valueOf(key, values[key]) || UNSET[key]]));
}

const matches = (patterns, name) => patterns.some((one) => new RegExp(`^${one.split("*").map((part) => part.replace(/\W/g, "\\$&")).join(".*")}$`).test(name));

/**
 * The new token, and a request with it for a model that matches each of the lists of patterns.
 * @param {Site} site
 */
async function showToken(site, token, ...allowed) {
  const parts = [element("p", {}, element("strong", {}, "Copy the token now."), " It is stored nowhere, and cannot be shown again."), copyable(token, "Copy the token")];
  const overview = await request("GET", "/data/models").catch(() => null); // the token must be shown whatever fails
  const model = overview?.models.find((one) => one.is_default && one.sites.includes("r") && allowed.every((patterns) => matches(patterns, one.name)));
  if (!model) return [...parts, element("p", { class: "hint" }, "The application sends it with each request, as the header Authorization: Bearer TOKEN.")];
  const example = requestToCopy(site, model.name, token);
  example.load();
  return [...parts, element("h3", {}, `Call ${model.name} with it`), example.element];
}

/** @param {Site} site */
export const create = (site) =>
  commandAction(site, {
    title: "Create an application",
    consequence: "It gets a token that is valid at all sites. Its limits hold for the whole cluster.",
    answer: "Create",
    fields: [{ name: "name", title: "Name", hint: "Lower-case letters, digits and . _ -" }, ...entryFields(null), EXPIRES],
    orders: (values) => [
      ["app create", [values.name || "NAME"], changedOptions(null, values)],
      ["app token create", [values.name || "NAME"], { fleet: true, expires: values.expires }],
    ],
    showSecret(token, { name, models }) {
      site.show(name);
      return showToken(site, token, (commaList(models) || "*").split(","));
    },
  });

/**
 * @param {Site} site
 * @param {Api.ApplicationRow} application
 */
export const changeLimits = (site, { name, entry }) =>
  commandAction(site, {
    title: `Change the limits of ${name}`,
    consequence: "They hold for all its tokens together, in the whole cluster. What it has used so far still counts.",
    answer: "Change",
    fields: entryFields(entry),
    orders: (values) => [["app set", [name], changedOptions(entry, values)]],
  });

/**
 * @param {Site} site
 * @param {Api.ApplicationRow} application
 */
export function issueToken(site, { name, entry }) {
  const scopesOf = (values) => commaList(values.scope).split(",");
  const modelsOf = (values) => scopesOf(values).filter((scope) => scope.startsWith("infer:")).map((scope) => scope.slice("infer:".length));
  return commandAction(site, {
    title: `Issue a token for ${name}`,
    consequence: "It is valid at all sites. The application's other tokens stay valid, and share their limits with it.",
    answer: "Issue",
    fields: [{ ...EXPIRES, title: "Valid for" }, { name: "scope", title: "Scopes", value: "infer:*", hint: "infer:* allows all the application's models. Others are infer:MODEL, events:STREAM and events:*." }],
    orders: (values) => [["app token create", [name], { fleet: true, scope: scopesOf(values), expires: values.expires }]],
    showSecret: (token, values) => showToken(site, token, modelsOf(values), entry?.models ?? ["*"]),
  });
}

/**
 * @param {Site} site
 * @param {Api.TokenRow} token
 */
export const revokeToken = (site, { name, id, is_fleet: isFleet }) =>
  commandAction(site, {
    title: `Revoke this token of ${name}?`,
    consequence: `${isFleet ? "Every site" : site.name} refuses the requests that carry it. This cannot be undone.`,
    answer: "Revoke",
    isDangerous: true,
    orders: () => id.split(",").map((one) => ["app token revoke", [name], { fleet: isFleet, id: one }]), // an older resource lists several
  });

/**
 * Suspends an active application, and resumes any other.
 * @param {Site} site
 * @param {Api.ApplicationRow} application
 */
export function suspendOrResume(site, { name, state }) {
  const isActive = state === "active";
  const answer = isActive ? "Suspend" : "Resume";
  return commandAction(site, {
    title: `${answer} ${name}?`,
    consequence: isActive ? "All sites refuse its tokens until you resume it." : "Those of its tokens that were not revoked become valid again.",
    answer,
    isDangerous: isActive,
    orders: () => [["app set", [name], { suspend: isActive, resume: !isActive }]],
  });
}

/**
 * @param {Site} site
 * @param {Api.ApplicationRow} application
 */
export const remove = (site, { name }) =>
  commandAction(site, {
    title: `Remove ${name}?`,
    consequence: "All its tokens are revoked, which cannot be undone. Its usage stays in the reports.",
    answer: "Remove",
    isDangerous: true,
    fields: [{ name: "name", title: `Type ${name} to confirm`, mustBe: name }],
    orders: () => [["app remove", [name]]],
  });
