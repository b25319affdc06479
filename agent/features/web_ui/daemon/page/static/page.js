// The frame: sign-in, navigation, messages, and the `site` that each view gets.
//
// A view is a module with `export function mount(root, site)`, which fills `root` and returns a function that ends it.
// A feature names its views (`View` in agent/daemon/api/roles.py), and the session lists those of its role.
// `site` offers:
//   name                        the site that serves the page
//   signsHere()                 whether this site's own admin key signs, which somebody at this machine could use anyway
//   offers(view)                whether the session has the view of this name; a site may lack its feature
//   isAdmin()                   whether the session may change things; controls of the class for-admins are hidden if not
//   get(path), post(path, body) a read or a change; both throw a SiteError {message, why, mend}
//   follow(path, handler)       calls handler(answer, error) now and at each change; returns what ends it
//   ask(name, question, arguments)  asks any site ("log", "drain", ...); an admin's key signs the question
//   askAll(names, question, arguments, goesOn)  the same for many: returns {answers, missing: [[name, error]]}, and throws if
//                               none answers; goesOn(count) learns how many are done, and ends it by returning false
//   statistics(asked)           the statistics of {dataset, columns, classes} over all sites; an admin's key signs the request
//   sign(draft)                 has an admin's key sign the documents of {bodies: [base64]}, and submits them
//   run(command, names, options, progress)  runs a command of agent/features/web_ui/daemon/page/commands.py; progress: see actions.js
//   mayReview()                 whether the session may read code and sign it
//   review(digest, isApproved)  signs code with the key of a reviewer or an admin, or withdraws that
//   item, onItem(handler)       what follows the view's name in the address: #/sites/shop-7
//   show(item)                  changes it
//   tell(text, kind)            a message; kind "bad" for a failure
//   attempt(action)             runs an async action and tells its failure
//   confirm(question, answer)   asks before something that is hard to undo
//   explain(title, ...parts)    a window with a paragraph for each part
//   open(title, read)           a window with the text that the async function read() returns
//
// The types in comments, such as Site and Api.SessionState, are defined in tests/web_ui_types, where the compiler checks them.

import { forgetKey, fromBase64, keyId, publicKey, readKey, signBytes } from "./admin_key.js";
import { SiteError, connect, request, requestLines, streamLines } from "./connection.js";
import { clock, element, explanation, setAttribute, setText, showDialog } from "./elements.js";
import { fillMenu, markCurrent, markUnused } from "./menu.js";

const ROLES = { admin: "", reviewer: "reviewer ", viewer: "read-only ", labeller: "labeller " };
const NO_EVENTS = { close() {}, follow() {}, refreshAll() {}, resume() {} }; // for labellers, who may not learn what changes in the cluster
const FORMER_NAMES = new Map([["limits", "applications"]]); // of views, for bookmarks
const LINK = /^#link=([0-9a-f]+)(\/.*)?$/; // a sign-in link, and the place that it opens
const MESSAGE_MS = 8_000;
const RETRY_MS = 3_000;

const main = document.getElementById("main");
const top = document.getElementById("top");
const messages = document.getElementById("messages");
const state = document.getElementById("connection");

/** @type {Api.SessionState} */
let session = null;
let connection = null;
let views = [];
let endedDialog = null; // open while the session has ended
let view = { name: null, end: null, onItem: null };

// --- sign-in -----------------------------------------------------------------------------------
/** Signs in with the link in the address, if there is one. A link that names no place leads to the hash `otherwise`. */
async function useLink(otherwise = "") {
  const [, link, place] = LINK.exec(location.hash) ?? [];
  if (!link) return;
  history.replaceState(null, "", location.pathname + (place ? `#${place}` : otherwise)); // neither history nor a bookmark keeps it
  await request("POST", "/session", { link });
}

/** A link that is opened in this tab changes only the hash, so the browser does not load the page again. */
async function useLinkInOpenPage(formerHash) {
  if (!connection) return begin();
  try {
    await useLink(formerHash);
    await resumeSession();
  } catch (error) {
    if (endedDialog) setText(endedDialog.querySelector(".problem"), explanation(error));
    else tell(explanation(error), "bad");
  }
  return location.hash === formerHash ? undefined : navigate();
}

async function begin() {
  try {
    await useLink();
  } catch (error) {
    return askForKey(error);
  }
  try {
    session = await request("GET", "/session");
  } catch (error) {
    main.replaceChildren(element("p", { class: "problem" }, `${explanation(error)}. Trying again …`));
    setTimeout(begin, RETRY_MS);
    return undefined;
  }
  return session.signed_in ? open() : askForKey(refusalOf(session));
}

/**
 * Why the account that a proxy has named is not signed in.
 * @param {Pick<Api.SessionState, "refusal">} state
 */
const refusalOf = ({ refusal }) => refusal && new SiteError(403, refusal);

/** What a sign-in needs; `done` is called once somebody is signed in. */
function signInForm(problem, done) {
  const told = element("p", { role: "alert", class: "problem" }, explanation(problem));
  const file = element("input", { type: "file", id: "key" });
  file.addEventListener("change", async () => {
    try {
      await signIn(file.files[0]);
      await done();
    } catch (error) {
      setText(told, explanation(error));
      file.value = "";
    }
  });
  return [
    told,
    element("label", { for: "key" }, "Your key file"),
    file,
    element("p", { class: "hint" }, "The key is used only in this browser and is never sent anywhere."),
    element("p", { class: "hint" }, "At the site itself, ", element("code", {}, "atoll ui"), " opens this page without a key."),
  ];
}

function askForKey(problem) {
  leave();
  main.replaceChildren(
    element(
      "section",
      { class: "sign-in" },
      element("img", { src: "static/icon.svg", alt: "", width: "40", height: "40" }),
      element("h1", {}, "Sign in to Atoll"),
      signInForm(problem, begin),
    ),
  );
}

async function signIn(file) {
  if (!file) return;
  const admin = await readKey(file);
  const { challenge } = await request("POST", "/session/challenge", {});
  const signed = new TextEncoder().encode(`atoll: sign in to ${location.origin} with ${challenge}`);
  await request("POST", "/session", { challenge, admin, signature: await signBytes(signed) });
  adminKey = admin; // with any other key, the session may do nothing that an admin signs
}

/** @param {Api.SessionState} state */
const showSession = ({ person, role, name }) => setText(document.getElementById("whereabouts"), `${person ? `${person}, ` : ""}${ROLES[role]}at ${name}`);

async function open() {
  views = await Promise.all(session.views.map(loadView));
  top.hidden = false;
  document.body.dataset.role = session.role;
  showSession(session);
  setText(document.getElementById("sign-out"), session.person ? "Use a key" : "Sign out"); // only the proxy can end its session
  fillMenu(session.views);
  markUnused(session.views.filter((one) => !one.is_used).map((one) => one.name));
  connection = session.role === "labeller" ? NO_EVENTS : connect({ told: tellConnection, signedOut: signInAgain });
  connection.follow("/data/unused-views", (/** @type {Api.UnusedViews} */ answer) => answer && markUnused(answer.names));
  navigate();
}

function leave() {
  view.end?.();
  view = { name: null, end: null, onItem: null };
  connection?.close();
  connection = null;
  top.hidden = true;
  messages.replaceChildren();
  state.replaceChildren();
}

/** A session ends while somebody works: the view and what was entered there stay behind the dialog. */
function signInAgain() {
  state.replaceChildren(); // the site has responded
  if (document.getElementById("key")) return;
  const content = [element("h2", {}, "Your session has ended"), ...signInForm(null, resumeSession)];
  endedDialog = openDialog(content, [["Leave", () => askForKey()]]);
  // `atoll ui` signs the whole browser in, in another tab.
  const looking = setInterval(() => resumeSession().catch(() => null), RETRY_MS);
  endedDialog.addEventListener("close", () => (clearInterval(looking), (endedDialog = null)));
}

/** Goes on with the view that is open, if somebody is signed in again. */
async function resumeSession() {
  const now = await request("GET", "/session");
  if (!now.signed_in || !connection) return;
  if (now.role !== session.role || now.person !== session.person) {
    location.reload(); // the views were made for the other role
    return;
  }
  showSession((session = { ...now, page: session.page })); // another site may have taken over
  endedDialog?.close("done");
  connection.resume();
  checkPage();
}

/** Below the view, where it moves nothing. */
function tellConnection(isConnected, refusal) {
  if (refusal) {
    state.replaceChildren(element("p", { class: "message warning" }, explanation(refusal)));
  } else if (isConnected) {
    if (state.firstChild) checkPage();
    state.replaceChildren();
  } else if (!state.firstChild) {
    const time = clock(Date.now() / 1000);
    state.replaceChildren(element("p", { class: "message warning" }, `${session.name} has not responded since ${time}. This is its last known state; the page updates when it responds again.`));
  }
}

/** A site that was upgraded may answer in a way that this page does not know. */
async function checkPage() {
  /** @type {Api.SessionState} */
  const now = await request("GET", "/session").catch(() => null);
  if (now?.signed_in && now.name !== session.name) showSession((session = { ...session, name: now.name })); // it was renamed
  if (!now?.signed_in || now.page === session.page) return;
  const load = element("button", { type: "button", onclick: () => location.reload() }, "Load it");
  state.replaceChildren(element("p", { class: "message warning" }, `${session.name} has a new version of this page. `, load));
}

document.getElementById("sign-out").addEventListener("click", async () => {
  leave(); // first, or the view's reads would be refused, and ask for a sign-in of their own
  forgetKey();
  await request("DELETE", "/session").catch(() => null);
  askForKey();
});

// --- views -------------------------------------------------------------------------------------
/**
 * A module that cannot be loaded costs only its own view.
 * @param {Api.MenuEntry} view
 */
async function loadView({ name, title, module }) {
  try {
    return { name, title, mount: (await import(`./${module}`)).mount };
  } catch (error) {
    return { name, title, mount() { throw error; } };
  }
}

function address() {
  const [given, ...rest] = location.hash.replace(/^#\//, "").split("/");
  const name = FORMER_NAMES.get(given) ?? given;
  const known = views.some((one) => one.name === name) ? name : views[0].name;
  let item = rest.join("/");
  try {
    item = decodeURIComponent(item);
  } catch {
    item = "";
  }
  return { name: known, item };
}

function navigate() {
  if (!connection) return;
  const { name, item } = address();
  const { title, mount } = views.find((one) => one.name === name);
  document.title = [item, title, session.name, "Atoll"].filter(Boolean).join(" · ");
  markCurrent(name);
  if (view.name === name) {
    view.onItem?.(item);
    return;
  }
  view.end?.();
  for (const one of messages.querySelectorAll(".bad")) one.remove(); // they are about the view before
  const mine = (view = { name, end: null, onItem: null });
  const root = element("div", { class: `view ${name}` }, element("h1", {}, title));
  scrollTo(0, 0);
  main.replaceChildren(root, element("p", { class: "loading", role: "status" }, "Loading …"));
  try {
    const { site, stop } = siteFor(mine, root);
    mine.end = stop; // also if the view fails halfway
    const end = mount(root, site);
    mine.end = () => {
      end?.();
      stop();
    };
  } catch (error) {
    console.error(error);
    root.append(element("p", { class: "problem" }, `This view does not work: ${error.message}`));
  }
}

function siteFor(mine, root) {
  const ends = [];
  const end = (one) => (ends.push(one), one);
  const unanswered = new Set();
  /** Marks the view as loading until the returned function is called. */
  function loading() {
    const done = () => unanswered.delete(done) && setAttribute(root, "aria-busy", unanswered.size > 0);
    unanswered.add(done);
    setAttribute(root, "aria-busy", true);
    return done;
  }
  let latestRead = null; // a view that repeats a read still shows the answer before
  /** @type {Site} */
  const site = {
    get name() {
      return session.name;
    },
    signsHere,
    isAdmin,
    offers: (name) => views.some((one) => one.name === name),
    get(path) {
      const done = path === latestRead ? undefined : loading();
      latestRead = path;
      return request("GET", path).finally(done);
    },
    async post(path, body = {}) {
      const answer = await request("POST", path, body);
      connection?.refreshAll();
      return answer;
    },
    follow(path, handler) {
      const done = loading();
      const stop = connection.follow(path, (answer, error) => (done(), handler(answer, error)));
      return end(() => (done(), stop()));
    },
    ask,
    askAll: (...given) => askAll(...given).finally(loading()),
    statistics,
    sign,
    run,
    mayReview: () => ["reviewer", "admin"].includes(session.role),
    review,
    get item() {
      return address().item;
    },
    onItem(handler) {
      mine.onItem = handler;
    },
    show(item) {
      location.hash = item ? `#/${mine.name}/${encodeURIComponent(item)}` : `#/${mine.name}`;
    },
    tell,
    attempt,
    confirm,
    explain: (title, ...parts) => openDialog([element("h2", {}, title), ...parts.map((one) => element("p", {}, one))], [["Close", () => null]]),
    open: openText,
  };
  return { site, stop: () => ends.forEach((one) => one()) };
}

window.addEventListener("hashchange", ({ oldURL }) => (LINK.test(location.hash) ? useLinkInOpenPage(new URL(oldURL).hash) : navigate()));
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  main.focus();
});

// --- what views use ----------------------------------------------------------------------------
const isAdmin = () => session.role === "admin";
const signsHere = () => session.is_local && session.signs;

async function ask(name, question, given = {}) {
  /** @type {`/1/sites/${string}`} */
  const path = `/1/sites/${encodeURIComponent(name)}`;
  const text = JSON.stringify(given);
  const { site, challenge } = await request("POST", `${path}/challenge`, {});
  if (!challenge) return request("POST", `${path}/${question}`, { arguments: text }); // it is this site
  if (signsHere()) return request("POST", `/ask/${encodeURIComponent(name)}/${question}`, { arguments: text });
  if (!hasAdminKey()) return haveKey().then(() => ask(name, question, given)); // the challenge may expire meanwhile
  return request("POST", `${path}/${question}`, { arguments: text, proof: await prove(name, site, question, challenge, text) });
}

const ASKED_TOGETHER = 16; // the site asks eight at a time and waits 15 s for each; a challenge is valid for 60 s

/** @type {Site["askAll"]} */
async function askAll(names, question, given, goesOn) {
  const [text, answers, missing] = [JSON.stringify(given), [], []];
  /** @returns {Promise<Api.SiteLine[]>} */
  async function answered(path, body) {
    /** @type {Api.SiteLine[]} */
    const lines = await requestLines(path, body);
    for (const one of lines) if (one.error) missing.push([one.site, new SiteError(one.status, one.error)]);
    return lines.filter((one) => !one.error);
  }
  if (!signsHere() && names.some((name) => name !== session.name)) await haveKey(); // first, as challenges expire
  for (let done = 0; done < names.length && goesOn(done); done += ASKED_TOGETHER) {
    /** @type {AnswerLine<"challenge">[]} */
    const present = await answered("/1/questions/challenge", { sites: names.slice(done, done + ASKED_TOGETHER) });
    const body = { sites: present.map((one) => one.site), arguments: text };
    if (!signsHere()) {
      body.proofs = {};
      for (const { site: name, answer } of present) if (answer.challenge) body.proofs[name] = await prove(name, answer.site, question, answer.challenge, text);
    }
    for (const one of await answered(`${body.proofs ? "/1/questions" : "/ask"}/${question}`, body)) answers.push(one.answer);
  }
  if (missing.length && !answers.length) throw missing[0][1];
  return { answers, missing };
}

async function prove(name, site, question, challenge, text) {
  await haveKey();
  const signed = new TextEncoder().encode(["atoll-question-1", name, site, question, challenge, text].join("\n"));
  return { author: keyId(), challenge, signature: await signBytes(signed) };
}

const STATISTICS_MS = 3_600_000; // as long as the request is valid; a large fleet takes minutes

/** @type {Site["statistics"]} */
async function statistics(asked) {
  if (!signsHere()) await haveKey();
  const { site } = await request("POST", "/1/sites/-/challenge", {});
  const text = JSON.stringify({ ...asked, site, at: Date.now() / 1000 });
  const proof = signsHere()
    ? await request("POST", "/sign/statistics", { request: text })
    : { author: keyId(), signature: await signBytes(new TextEncoder().encode(`atoll-statistics-1\n${text}`)) };
  return request("POST", "/1/statistics", { request: text, ...proof }, STATISTICS_MS);
}

async function sign(draft) {
  if (signsHere()) return request("POST", "/sign", draft);
  await haveKey();
  return signWithKey(draft);
}

/**
 * @param {string} command
 * @param {string[]} names
 * @param {object} options
 * @param {{print(text: string): void, note(text: string): void, warn(texts: string[]): Promise<void>, signal: AbortSignal}} progress
 */
async function run(command, names, options, { print, note, warn, signal }) {
  /** @type {[string, Api.CommandMessage]} */
  let [id, end] = [null, null];
  const reply = (text) => (signal.throwIfAborted(), request("POST", `/commands/${id}`, { reply: text }));
  for await (const message of streamLines("/commands", { command, names, options }, signal)) {
    if ("id" in message) id = message.id;
    else if ("output" in message) print(message.output);
    else if ("note" in message) note(message.note);
    else if ("key" in message) await Promise.resolve(haveKey()).then(() => reply(publicKey()));
    else if ("sign" in message) await reply(await signBytes(fromBase64(message.sign)));
    else if ("warnings" in message) await warn(message.warnings).then(() => reply(""));
    else end = message;
  }
  connection?.refreshAll();
  if (!end) throw new Error(`The connection to ${session.name} ended first, so the change may or may not have been made. Check before you try again`);
  if (end.error) throw new SiteError(400, end.error);
  if (end.code) throw new Error("It is not complete; the lines above say what remains");
}

/** A review is a person's, so it is never signed with the site's own key. */
async function review(digest, approved) {
  if (!keyId()) await chooseKey();
  await signWithKey(await request("POST", "/1/reviews", { digest, key: keyId(), approved }));
  connection?.refreshAll();
}

/** @param {Api.ReviewDraft} draft */
async function signWithKey(draft) {
  const { unsigned } = await request("POST", "/sign/prepare", { ...draft, admin: keyId() });
  const documents = [];
  for (const text of unsigned) documents.push({ unsigned: text, signature: await signBytes(fromBase64(text)) });
  return request("POST", "/sign/submit", { documents });
}

let choosing = null;
let adminKey = ""; // the id of the last key that the site has confirmed as an admin's

const hasAdminKey = () => keyId() === adminKey;

async function checkAdminKey() {
  const id = keyId();
  const now = await request("GET", `/session?key=${id}`);
  if (!now.signed_in) throw new Error("Your session has ended. Reload the page to sign in again.");
  if (!now.is_admin_key) throw new Error("This is not the key of an admin of this cluster. Choose another file.");
  adminKey = id;
}

/** The key in the browser may be a reviewer's, or one of another cluster. */
const findAdminKey = () => (keyId() ? checkAdminKey() : Promise.reject()).catch(() => (forgetKey(), chooseKey(checkAdminKey)));

/** Questions to several sites wait for one dialog. */
const haveKey = () => hasAdminKey() || (choosing ??= findAdminKey().finally(() => (choosing = null)));

/** @returns {Promise<void>} */
function chooseKey(check) {
  const told = element("p", { role: "alert", class: "problem" });
  const file = element("input", { type: "file", id: "signing-key" });
  return new Promise((resolve, reject) => {
    const dialog = openDialog(
      [
        element("h2", {}, "This needs your signature"),
        element("label", { for: "signing-key" }, "Your key file"),
        file,
        told,
        element("p", { class: "hint" }, "The key is used only in this browser and is never sent anywhere."),
      ],
      [["Cancel", () => reject(new Error("Nothing was done: your signature is missing"))]],
    );
    file.addEventListener("change", async () => {
      try {
        await readKey(file.files[0]);
        await check?.();
        dialog.close("done");
        resolve();
      } catch (error) {
        forgetKey();
        setText(told, explanation(error));
        file.value = "";
      }
    });
  });
}

/** A dialog; the last answer is also that of the Escape key. */
function openDialog(content, answers) {
  const dialog = element("dialog", {}, content);
  const buttons = answers.map(([text, action, kind]) =>
    element("button", { type: "button", class: kind, onclick: () => (dialog.close("done"), action()) }, text),
  );
  dialog.append(element("div", { class: "answers" }, buttons.reverse())); // the safe one has the focus
  dialog.addEventListener("close", () => {
    if (dialog.returnValue !== "done") answers.at(-1)[1]();
    dialog.remove();
  });
  const heading = dialog.querySelector("h2");
  heading.id = `dialog-${document.querySelectorAll("dialog").length}`; // a window may ask for a key in another one
  dialog.setAttribute("aria-labelledby", heading.id);
  showDialog(dialog);
  return dialog;
}

function confirm(question, answer, why = "") {
  return new Promise((resolve) => {
    openDialog(
      [element("h2", {}, question), ...[why].flat().filter(Boolean).map((paragraph) => element("p", {}, paragraph))],
      [
        [answer, () => resolve(true), "primary"],
        ["Cancel", () => resolve(false)],
      ],
    );
  });
}

async function openText(title, read) {
  const text = element("pre", { tabindex: "0", "aria-label": title }, "…");
  const dialog = openDialog(
    [element("h2", {}, title), text],
    [["Close", () => null]],
  );
  dialog.classList.add("wide");
  try {
    setText(text, await read());
  } catch (error) {
    text.replaceWith(element("p", { class: "problem" }, explanation(error)));
  }
}

function tell(text, kind = "good") {
  const message = element("p", { class: `message ${kind}` }, text);
  // @ts-expect-error: the first child is a text node
  const same = [...messages.children].find((one) => one.firstChild.data === text);
  if (same && kind !== "good") return; // it stays until somebody closes it
  same?.remove();
  messages.append(message);
  if (kind === "good") setTimeout(() => message.remove(), MESSAGE_MS);
  else message.append(element("button", { type: "button", class: "quiet", "aria-label": "Close", onclick: () => message.remove() }, "✕"));
}

async function attempt(action) {
  try {
    return await action();
  } catch (error) {
    tell(explanation(error), "bad");
    return undefined;
  }
}

begin();
