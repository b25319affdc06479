// Applications: their tokens, limits and usage. The address of one is #/applications/NAME.

import { actionButton } from "./actions.js";
import { changeLimits, create, issueToken, remove, revokeToken, suspendOrResume } from "./application_actions.js";
import { signingAdvice } from "./command_action.js";
import { badge, day, element, explanation, mountItems, plural, searchField, setAttribute, setChildren, setFacts, setText, someNames, table } from "./elements.js";
import { listLimits, meter, usedPart, watchLimits } from "./limits.js";
import { monthSummary } from "./usage.js";

const ROWS_MAX = 200; // who has more finds them by name
const STATES = { active: ["good", "active"], suspended: ["warning", "suspended"], withdrawn: ["off", "inactive"] };
const TOKEN_STATES = { valid: ["good", "valid"], elsewhere: ["good", "valid at other sites"], suspended: ["warning", "suspended"], ended: ["off", "expired"], revoked: ["off", "revoked"] };

/** @param {Site} site */
export const mount = (root, site) => mountItems(root, site, showAll, showOne);

/** @param {Api.ApplicationRow} row */
const stateBadge = (row) => badge(...(STATES[row.state] ?? ["off", row.state]));
/** @param {Api.ApplicationRow} row */
const listed = (row, key, otherwise) => someNames([row.entry?.[key] ?? []].flat()) || otherwise;

/**
 * What a person must know about this site: `{element, update(answer)}`.
 * @param {Site} site
 */
function notices(site) {
  const open = element(
    "p",
    { class: "message warning tokenless", hidden: true },
    element("strong", {}, "Requests without a token are not limited."),
    " This site takes them, and no application's models, limits or quotas apply to them. To require a token, remove ",
    element("code", {}, 'http_tokens = "never"'),
    " under ",
    element("code", {}, "[listen]"),
    " in ",
    element("a", { href: "docs/operate/applications.html#require-a-token", target: "_blank" }, "the site's settings"),
    ".",
  );
  const advice = signingAdvice(site);
  return {
    element: [open, advice && element("p", { class: "hint advice" }, advice)].filter(Boolean),
    /** @param {Api.ApplicationList} answer */
    update: (answer) => (open.hidden = answer.is_token_required || !answer.applications.length),
  };
}

/** @param {Site} site */
function showAll(place, site) {
  /** @type {[Api.ApplicationRow[], Api.LimitedApplication[], string]} */
  let [applications, limited, found] = [null, [], ""];
  /** @param {Api.ApplicationRow} row */
  const nearest = (row) => (row.state === "active" ? listLimits(row, limited) : []).toSorted((a, b) => usedPart(b) - usedPart(a))[0];
  /** @type {Table<Api.ApplicationRow>} */
  const list = table({
    caption: "Applications",
    key: (row) => row.name,
    open: (row) => site.show(row.name),
    empty: "No application has this name.",
    columns: [
      { title: "Application", value: (row) => row.name },
      { title: "State", value: (row) => row.state, show: stateBadge },
      { title: "Models", value: (row) => listed(row, "models", "all") },
      { title: "Access tokens", numeric: true, value: (row) => row.tokens },
      { title: "Nearest limit", value: (row) => (nearest(row) ? -usedPart(nearest(row)) : null), show: (row) => (nearest(row) ? meter(nearest(row), true) : row.state === "active" ? "no limits" : "–") },
    ],
  });
  const find = searchField("Find an application", "Find an application", (text) => ((found = text), draw(true)));
  const summary = element("p", { class: "hint", role: "status" });
  const problem = element("p", { class: "problem", role: "alert" });
  const limitsProblem = element("p", { class: "problem" });
  const told = notices(site);
  const panel = element("section", { class: "panel", hidden: true }, list.element);
  const first = element(
    "section",
    { class: "panel stack", hidden: true },
    element("h2", {}, "No applications yet"),
    element("p", { class: "hint" }, "An application is a program or a customer that calls your models. It has its own tokens, limits and quotas, and its usage is counted."),
  );
  const button = actionButton("Create an application", () => create(site), undefined, "primary for-admins");
  place.append(element("div", { class: "bar" }, find, summary, element("span", { class: "actions" }, button)), problem, limitsProblem, ...told.element, first, panel);

  function draw(isAsked = false) {
    if (!applications) return;
    const rows = applications.filter((row) => row.name.includes(found));
    list.update(rows.slice(0, ROWS_MAX), isAsked);
    first.hidden = applications.length > 0;
    find.hidden = summary.hidden = panel.hidden = !first.hidden;
    setText(summary, panel.hidden ? "" : plural(rows.length, "application") + (rows.length > ROWS_MAX ? `; the first ${ROWS_MAX} are listed` : ""));
  }

  const limits = watchLimits("", (answer, text) => ((limited = answer), setText(limitsProblem, text), draw()));
  const stop = site.follow("/1/applications", (answer, error) => {
    setText(problem, explanation(error));
    if (!answer) return;
    applications = answer.applications;
    told.update(answer);
    draw();
    limits.refresh();
  });
  return () => (stop(), limits.stop());
}

/**
 * The tokens of one application, which only admins see: `{element, stop()}`.
 * @param {Site} site
 */
function tokensPanel(site, name, issue) {
  /** @param {Api.TokenRow} row */
  const isLive = (row) => ["valid", "elsewhere", "suspended"].includes(row.state);
  /** @type {Table<Api.TokenRow>} */
  const list = table({
    caption: `Tokens of ${name}`,
    key: (row) => `${row.is_fleet} ${row.id}`,
    sortBy: 1,
    empty: "It has no token yet, so it cannot call a model.",
    columns: [
      { title: "Id", value: (row) => row.id, show: (row) => element("code", {}, row.id) },
      { title: "State", value: (row) => Number(!isLive(row)), show: (row) => badge(...(TOKEN_STATES[row.state] ?? ["off", row.state])) },
      { title: "Valid at", value: (row) => (row.is_fleet ? "all sites" : site.name) },
      { title: "Scopes", value: (row) => row.scopes.join(", ") },
      { title: "Expires", value: (row) => row.expires_at, show: (row) => (row.expires_at ? day(row.expires_at) : "never") },
      { title: "Actions", value: () => "", show: (row) => (isLive(row) ? element("span", { class: "row-actions" }, actionButton("Revoke", () => revokeToken(site, row), `Revoke the token ${row.id}`, "danger")) : "") },
    ],
  });
  const problem = element("p", { class: "problem", role: "alert" });
  const stop = site.follow("/1/applications/tokens", (answer, error) => {
    setText(problem, explanation(error));
    if (answer) list.update(answer.tokens.filter((row) => row.name === name));
  });
  const head = element("div", { class: "bar" }, element("h3", {}, "Access tokens"), element("span", { class: "actions" }, issue));
  return { element: element("section", { class: "panel long tokens" }, head, problem, list.element), stop };
}

/** @param {Site} site */
function showOne(place, site, name) {
  /** @type {[Api.ApplicationRow, Api.LimitedApplication[]]} */
  let [application, limited] = [null, []];
  const button = (title, describe, look = "") => actionButton(title, () => describe(site, application), title, `for-admins ${look}`);
  const buttons = { change: button("Change limits", changeLimits), issue: button("Issue a token", issueToken), suspend: button("Suspend", suspendOrResume), remove: button("Remove", remove, "danger") };
  const state = element("span");
  const problem = element("p", { class: "problem", role: "alert" });
  const limitsProblem = element("p", { class: "problem" });
  const facts = element("dl", { class: "facts" });
  const meters = element("div", { class: "stack meters" });
  const told = notices(site);
  const usage = monthSummary(name);
  const limits = watchLimits(name, (answer, text) => {
    limited = answer;
    setText(limitsProblem, text);
    draw();
    if (answer.length) usage.follow(Object.values(answer[0].limits).map((balance) => balance.used).join());
  });
  const tokens = site.isAdmin() ? tokensPanel(site, name, buttons.issue) : null;
  const panel = (title, action, ...parts) => element("section", { class: "panel stack" }, element("div", { class: "bar" }, element("h3", {}, title), element("span", { class: "actions" }, action)), parts);
  const refresh = element("button", { type: "button", "data-action": "Refresh", onclick: () => (limits.refresh(), usage.load()) }, "Refresh");
  const report = element("p", {}, element("a", { href: `#/usage/${encodeURIComponent(name)}` }, "Its usage by day, model and site"));
  const content = element(
    "div",
    { class: "stack", hidden: true },
    element("div", { class: "pair" }, panel("Limits and quotas", buttons.change, meters, limitsProblem, facts), panel("Usage this month (UTC)", refresh, usage.element, report)),
    tokens?.element,
  );
  const actions = element("span", { class: "actions", hidden: true }, buttons.suspend, buttons.remove);
  place.append(element("p", {}, element("a", { href: "#/applications" }, "All applications")), element("div", { class: "bar" }, element("h2", { class: "item" }, name), state, actions), problem, ...told.element, content);

  function draw() {
    content.hidden = actions.hidden = !application;
    if (!application) return;
    const isActive = application.state === "active";
    const all = listLimits(application, limited);
    const none = element("p", { class: "hint" }, isActive ? "It has no limits or quotas." : "All sites refuse its requests.");
    setChildren(state, [stateBadge(application)]);
    setChildren(meters, all.length && isActive ? all.map((one) => meter(one)) : [none]);
    setFacts(facts, [["Models", listed(application, "models", "all")], ["Served in", listed(application, "residency", "any jurisdiction")], ["Time zone", listed(application, "time_zone", "UTC")]]);
    setText(buttons.suspend, isActive ? "Suspend" : "Resume");
    for (const attribute of ["aria-label", "data-action"]) setAttribute(buttons.suspend, attribute, buttons.suspend.textContent);
    buttons.issue.disabled = !isActive;
    buttons.remove.disabled = !application.entry || application.state === "withdrawn"; // without an entry, it is only its tokens
  }

  const stop = site.follow("/1/applications", (answer, error) => {
    setText(problem, explanation(error));
    if (!answer) return;
    const isFirst = !application;
    application = answer.applications.find((row) => row.name === name);
    told.update(answer);
    draw();
    if (!application) return setText(problem, `There is no application ${name}.`);
    if (isFirst) usage.load();
    return limits.refresh();
  });
  return () => (stop(), limits.stop(), tokens?.stop());
}
