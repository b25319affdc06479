// The state of an upgrade of the agent at a site, and the changes that somebody may sign.
//
// Every site installs for root what an admin signs, and a page is only as honest as the site that serves it. So no key in a
// browser signs this: where the site has no admin key of its own, there are commands instead of buttons.

import { element } from "./elements.js";
import { stageBadge } from "./rollouts.js";

/**
 * Adds a site to the newest upgrade, or says how it gets one: the page has no package.
 * @param {Site} site
 * @param {Api.ShownRelease} release
 */
export function upgradeSite(site, name, version, release) {
  const isOffered = release && !release.is_withdrawn && release.version !== version;
  const stage = isOffered && release.waves.flat().find((one) => one.name === name)?.stage;
  if (stage) return site.explain(`${name} is part of the upgrade to ${release.version}`, stageBadge(stage), "The Upgrades view shows what it is waiting for, and how to continue.");
  if (isOffered && site.signsHere()) return changeUpgrade(site, "add", `Upgrade ${name} to ${release.version}?`, "Upgrade", { site: name });
  return site.explain(
    `Upgrade ${name}`,
    `${version ? `It runs Atoll ${version}. ` : ""}Run this with the package of a newer version, at a site with an admin key:`,
    element("code", {}, `atoll upgrade FILE.deb --sites ${name}`),
    "The Upgrades view then shows the progress.",
  );
}

/**
 * Asks, has an admin's key sign the change, and submits it.
 * @param {Site} site
 */
export const changeUpgrade = (site, change, question, answer, body = {}) =>
  site.attempt(async () => {
    if (!(await site.confirm(question, answer))) return;
    await site.sign(await site.post(`/data/upgrade/${change}`, body));
    site.tell("The change is signed. Sites follow within seconds");
  });
