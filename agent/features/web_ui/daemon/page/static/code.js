// Code of jobs and models: who has signed it, which sites wait for it, and what has changed since the last approved version.

import { fromBase64 } from "./admin_key.js";
import { changesIn, compared, hasInvisible, linesOf, listing, visible } from "./code_text.js";
import { badge, bytes, choice, element, explanation, instant, mountItems, nextStep, plural, setChildren, setFacts, setText, table, unansweredText } from "./elements.js";

const SHORT = 12;
const NAMED_MAX = 8;
const OPEN_MAX = 20; // files that are drawn before somebody opens them
const SETTINGS = "(settings and packages)";

/** @param {Site} site */
export const mount = (root, site) => mountItems(root, site, showAll, showOne);

const some = (names) => names.slice(0, NAMED_MAX).join(", ") + (names.length > NAMED_MAX ? ` and ${names.length - NAMED_MAX} more` : "");
/** @param {Api.CodeRow} row */
const users = (row) => some([...row.jobs.map((one) => `job ${one.id}`), ...row.models.map((one) => `model ${one.name}:${one.version}`)]);
/** @param {Api.CodeRow} row */
const signers = (row) => some(row.reviews.map((one) => one.name)) || "nobody";

/** @param {Api.CodeRow} row */
function here(row) {
  if (row.refused) return badge("bad", "revoked by the operator");
  if (row.approved_by.length) return badge("good", `approved by ${some(row.approved_by)}`);
  return row.approved_at ? badge("good", "approved by the operator") : badge("off", "not approved");
}

/** @param {Api.AskedSites} sites */
function coverage({ asked, living, unanswered }) {
  const sample = asked < living ? `A sample of ${asked} of the ${plural(living, "site")} was asked. ` : "";
  return sample + unansweredText({ unanswered });
}

/** @param {Site} site */
function showAll(place, site) {
  const note = element("p", { class: "hint", role: "status" }, "Asking the sites …");
  /** @type {Table<Api.ReviewedCode>} */
  const list = table({
    caption: "Code of jobs and models",
    key: (row) => row.digest,
    open: (row) => site.show(row.digest),
    empty: nextStep({ title: "No code to review", text: "The code of training jobs and Python models appears here, for reviewers to read and sign.", guide: "compliance/approvals" }),
    sortBy: 4,
    columns: [
      { title: "Digest", value: (row) => row.digest.slice(0, SHORT) },
      { title: "Of", value: users },
      { title: "Author", value: (row) => row.author },
      { title: "Submitted", value: (row) => -row.at, show: (row) => instant(row.at) },
      { title: "Waiting", value: (row) => -row.waiting, show: (row) => (row.waiting ? badge("warning", plural(row.waiting, "site")) : "–") },
      { title: "Signed by", value: signers },
      { title: `At ${site.name}`, value: (row) => here(row).textContent, show: here },
    ],
  });
  place.append(element("section", { class: "panel" }, list.element), note);
  return site.follow("/1/reviews", (answer, error) => {
    setText(note, answer ? coverage(answer) : explanation(error));
    if (answer) list.update(answer.code);
  });
}

/** @param {Api.WaitingSite} row */
function waitsFor({ refused, missing, reviewers }) {
  if (refused) return "its operator, who has revoked this code";
  return missing ? `${plural(missing, "more signature")}: ${some(reviewers)}` : "its operator: the site names no reviewers";
}

/** @param {Site} site */
function showOne(place, site, given) {
  /** @type {Api.CodeReview} */
  let row = null;
  let drawn = null; // the digest with which the files are compared; empty: none
  const heading = element("h2", { class: "item" }, `Code ${given.slice(0, SHORT)}`);
  const problem = element("p", { class: "problem", role: "alert" });
  const facts = element("dl", { class: "facts" });
  const approve = element("button", { type: "button", class: "primary", disabled: true, onclick: () => sign(true) }, "Approve");
  const withdraw = element("button", { type: "button", disabled: true, onclick: () => sign(false) }, "Withdraw my signature");
  /** @type {Table<Api.WaitingSite>} */
  const waiting = table({
    caption: "Sites that wait for this code",
    key: (one) => one.site,
    empty: "No site waits for it.",
    columns: [
      { title: "Site", value: (one) => one.site },
      { title: "Waits for", value: waitsFor },
    ],
  });
  const note = element("p", { class: "hint" });
  const files = element("div", { class: "stack" }, !site.mayReview() && element("p", { class: "hint" }, "Only reviewers and admins can read the code."));
  place.append(
    element("p", {}, element("a", { href: "#/code" }, "All code")),
    element("div", { class: "bar" }, heading, problem, site.mayReview() && element("span", { class: "actions" }, approve, withdraw)),
    element("div", { class: "columns" }, element("section", { class: "panel" }, facts), element("section", { class: "panel long" }, element("h3", {}, "Waiting"), waiting.element, note)),
    files,
  );

  const sign = (isApproved) =>
    site.attempt(async () => {
      const short = row.digest.slice(0, SHORT);
      const asked = isApproved
        ? site.confirm(`Approve code ${short}?`, "Sign", "Sites that name you as a reviewer may then run exactly these files on their data, in any job or model.")
        : site.confirm(`Withdraw your signature on ${short}?`, "Withdraw", "Sites that need it stop the code.");
      if (!(await asked)) return;
      await site.review(row.digest, isApproved);
      site.tell(isApproved ? "Signed. Sites follow within seconds" : "Withdrawn. Sites follow within seconds");
    });

  /** @param {Api.CodeReview} review */
  async function readFiles({ digest, previous }) {
    const against = (drawn = previous?.digest ?? "");
    /** @type {{status: string, value?: Api.BundleContent, reason?: any}[]} */
    const [bundle, former] = await Promise.allSettled([digest, against].map((one) => one && site.get(`/1/code/${one}`)));
    if (drawn !== against) return;
    approve.disabled = !bundle.value; // nobody signs here what cannot be read here
    if (!bundle.value) {
      const again = element("button", { type: "button", onclick: () => readFiles(row) }, "Try again");
      files.replaceChildren(element("div", { class: "bar" }, element("p", { class: "problem" }, explanation(bundle.reason)), again));
      return;
    }
    let about = "No earlier version of this job or model is approved.";
    if (previous) about = `Last approved: ${against.slice(0, SHORT)} of ${previous.of}, by ${some(previous.by)}. ${explanation(former.reason)}`;
    files.replaceChildren(...filePanels(filesOf(bundle.value), former.value ? filesOf(former.value) : null, about));
  }

  return site.follow(`/1/reviews/${encodeURIComponent(given)}`, (answer, error) => {
    setText(problem, explanation(error));
    if (!answer) return;
    row = answer;
    setFacts(facts, [
      ["Digest", element("code", {}, row.digest)],
      ["Of", users(row) || "no present job or model"],
      ["Author", row.author || "–"],
      ["Signed by", signers(row)],
      [`At ${site.name}`, here(row)],
    ]);
    waiting.update(row.waiting);
    setText(note, coverage(row));
    withdraw.disabled = !row.reviews.length;
    if (site.mayReview() && drawn !== (row.previous?.digest ?? "")) readFiles(row);
  });
}

/**
 * {content, size, lines} by path. All else that the digest covers comes first, as one more file, under a key that no path can be.
 * @param {Api.BundleContent} content
 */
function filesOf({ digest, files, wheels, ...settings }) {
  const isSet = (value) => JSON.stringify(value).length > 2 || typeof value === "number";
  const lines = [
    ...Object.entries(settings).filter(([, value]) => isSet(value)).map(([key, value]) => `${key}: ${typeof value === "string" ? value : JSON.stringify(value)}`),
    ...wheels.map((one) => `wheel: ${one.file}, ${one.bytes} bytes, SHA-256 ${one.sha256}`),
  ];
  /** @type {Map<string, {content: string, size?: number, lines: string[]}>} */
  const found = new Map([["", { content: JSON.stringify([settings, wheels]), lines }]]);
  for (const { path, content } of files) {
    const data = fromBase64(content);
    found.set(path, { content, size: data.length, lines: linesOf(path, data, path === settings.main) });
  }
  return found;
}

function filePanels(now, former, about) {
  const panels = element("div", { class: "stack" });
  const hiding = [...now].filter(([, one]) => one.lines?.some(hasInvisible)).map(([path]) => path || SETTINGS);
  function draw(mode) {
    const paths = mode === "all" ? [...now.keys()] : [...new Set([...now.keys(), ...former.keys()])].filter((path) => now.get(path)?.content !== former.get(path)?.content);
    panels.replaceChildren(...paths.map((path, index) => filePanel(path, now.get(path), mode === "all" ? undefined : (former.get(path) ?? null), index < OPEN_MAX)));
    if (paths.length < now.size) panels.append(element("p", { class: "hint" }, "All other files are unchanged."));
  }
  draw(former ? "changes" : "all");
  return [
    element("div", { class: "bar" }, former && choice("Show", [["changes", "Changes"], ["all", "All files"]], "changes", draw), element("span", { class: "hint" }, about)),
    hiding.length && element("p", { class: "message warning" }, "Invisible characters are shown by their numbers. They are in ", visible(some(hiding)), "."),
    panels,
  ].filter(Boolean);
}

/** `former`: the file before; null if there was none, undefined to show the whole file. */
function filePanel(path, file, former, isOpen) {
  const change = former === undefined ? "" : !former ? "new" : !file ? "deleted" : "changed";
  const title = element("summary", {}, element("code", {}, path ? visible(path) : SETTINGS), element("span", { class: "hint" }, [change, path && file && bytes(file.size)].filter(Boolean).join(", ")));
  const body = element("div");
  const panel = element("details", { class: "panel source", open: isOpen, ontoggle: fill }, title, body);
  function fill() {
    if (!panel.open || body.firstChild) return;
    const say = (text) => setChildren(body, [element("p", { class: "hint" }, text)]);
    if (file && !file.lines) return say("It is no text. The code can read it, and could run what it holds.");
    if (!change) return body.append(listing(file.lines.map((text, index) => ({ kind: "same", text, number: index + 1 }))));
    const rows = compared(former?.lines ?? [], file?.lines ?? []);
    return rows.some((one) => one.kind !== "same") ? body.append(listing(changesIn(rows))) : say(file ? "Only line ends or invalid bytes differ." : "It was no text.");
  }
  fill();
  return panel;
}
