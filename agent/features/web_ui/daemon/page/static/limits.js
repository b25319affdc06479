// The rates and quotas of applications, and how much of each is used.

import { request } from "./connection.js";
import { badge, element, explanation, instant, number, someNames, withQuery } from "./elements.js";
import { shareBar } from "./plots.js";

const WARNING_PART = 0.8; // as for the alert
const REFRESH_MS = 10_000; // each read asks other sites, also over metered links

/** The keys of an entry, with their titles. */
export const REQUEST_LIMITS = { requests_per_day: "Requests per day", requests_per_month: "Requests per month", requests_per_minute: "Requests per minute", requests_at_once: "Concurrent requests" };
export const TOKEN_LIMITS = { tokens_per_day: "Model tokens per day", tokens_per_month: "Model tokens per month", tokens_per_minute: "Model tokens per minute" };
const TITLES = { ...REQUEST_LIMITS, ...TOKEN_LIMITS };

/** @typedef {{title: string, size: number, balance?: Api.LimitBalance}} Limit */

/**
 * The limits in an application's entry, each with its balance if that is known.
 * @param {Api.ApplicationRow} application
 * @param {Api.LimitedApplication[]} limited
 * @returns {Limit[]}
 */
export function listLimits({ name, entry }, limited) {
  const balances = limited.find((one) => one.application === name)?.limits ?? {};
  const set = Object.entries(TITLES).filter(([key]) => entry?.[key]);
  return set.map(([key, title]) => ({ title, size: Number(entry[key]), balance: balances[key]?.limit === entry[key] ? balances[key] : undefined }));
}

/** @param {Limit} limit */
export const usedPart = ({ size, balance }) => (balance ? 1 - balance.remaining / size : -1);

/**
 * Says which of an application's quotas are used up; empty if none is. A rate is left out, as it recovers within a minute.
 * @param {Api.LimitedApplication} application
 */
export function usedUpText({ limits }) {
  const ended = Object.entries(limits).filter(([, balance]) => balance.resets_at && balance.remaining <= 0);
  if (!ended.length) return "";
  const quotas = ended.map(([key, balance]) => `${number(balance.limit)} ${TITLES[key].toLowerCase()}`).join(" and ");
  return `has used up its quota of ${quotas}, until ${instant(Math.max(...ended.map(([, balance]) => balance.resets_at)))}`;
}

/**
 * A bar with its figures. `isShort` leaves out what is held and when it is renewed.
 * @param {Limit} limit
 */
export function meter(limit, isShort = false) {
  const { title, size, balance } = limit;
  const part = usedPart(limit);
  const kind = part >= 1 ? "bad" : part >= WARNING_PART ? "warning" : "";
  const figures = balance ? `${number(balance.used)} of ${number(size)}` : `unknown, of ${number(size)}`;
  const more = balance && [`${number(balance.remaining)} left`, balance.held && `${number(balance.held)} held by running requests`, balance.resets_at && `starts anew on ${instant(balance.resets_at)}`];
  return element(
    "div",
    { class: `meter ${kind}` },
    element("span", {}, title),
    kind ? badge(kind, kind === "bad" ? `${figures}, used up` : figures) : element("span", {}, figures),
    shareBar(part),
    !isShort && more && element("span", { class: "why" }, more.filter(Boolean).join(", ")),
  );
}

/**
 * One sentence for each reason, because a silent site concerns many applications alike.
 * @param {Api.LimitedApplication[]} applications
 */
export function problemsText(applications) {
  const problems = new Set(applications.map((row) => row.problem).filter(Boolean));
  const listNames = (problem) => applications.filter((row) => row.problem === problem).map((row) => row.application);
  return [...problems].map((problem) => `${someNames(listNames(problem))}: ${problem}.`).join(" ");
}

/**
 * Reads the balances of one application, or of all, whenever `refresh()` is called and at intervals after that.
 * `leastS()` may ask for longer intervals.
 * @param {(limited: Api.LimitedApplication[], problem: string) => void} show
 */
export function watchLimits(application, show, leastS = () => 0) {
  let [timer, asked] = [0, 0];
  async function refresh() {
    const mine = ++asked;
    clearTimeout(timer);
    timer = setTimeout(refresh, Math.max(REFRESH_MS, 1000 * leastS()));
    if (document.hidden) return;
    try {
      const { applications } = await request("GET", withQuery("/1/limits", { application }));
      if (mine === asked) show(applications, problemsText(applications));
    } catch (error) {
      if (error.status === 401) return; // the page asks for a new sign-in, and this message would outlast it
      if (mine === asked) show([], error.status === 404 ? "" : explanation(error)); // 404: it has no limits
    }
  }
  return { refresh, stop: () => (clearTimeout(timer), ++asked) };
}
