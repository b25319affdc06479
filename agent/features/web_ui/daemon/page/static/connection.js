// Talks to the site: reads, changes, and the stream of events that tells which reads have changed.

const REFRESH_MS = 45_000; // the site forgets paths that nobody has asked for in a minute
const RETRY_MS = 3_000;
const SILENT_MS = 40_000; // the site tells something every 15 s; a lost network tells nothing
const ANSWER_MS = 60_000;
export const PROXY_REFUSES = 407;
const STREAM_MS = 3_600_000; // longer than the site lets a command run

/** A failure as the site tells it: what happened, why, and how to mend it. */
export class SiteError extends Error {
  /**
   * @param {number} status
   * @param {Record<string, string>} error
   */
  constructor(status, { what, why, mend }) {
    super(what);
    Object.assign(this, { status, why, mend });
  }
}

const silent = () => new SiteError(0, { what: "The site does not respond", why: "", mend: "" });

/** A proxy may show the page under a sub-path. */
const relative = (path) => path.replace(/^\//, "");

/** The site repeats a read every second for a while if it `isFollowed`, to tell when its answer changes. */
function send(method, path, body, timeoutMs = ANSWER_MS, sending = new AbortController(), isFollowed = false) {
  setTimeout(() => sending.abort(), timeoutMs);
  return fetch(relative(path), {
    method,
    headers: { ...(body !== undefined && { "Content-Type": "application/json" }), ...(method === "GET" && !isFollowed && { "Atoll-Once": "1" }) },
    body: body === undefined ? undefined : JSON.stringify(body),
    signal: sending.signal,
    redirect: "manual", // the site never redirects; a proxy does, to its sign-in
  }).catch(() => Promise.reject(silent()));
}

async function answerOf(response) {
  const answer = await response.json().catch(() => null);
  if (answer?.error?.what) throw new SiteError(response.status, answer.error);
  if (response.ok && answer) return answer;
  if (response.ok && response.headers.get("Content-Type")?.includes("json")) throw silent(); // it was cut off
  if (response.ok || response.type === "opaqueredirect" || [401, 403].includes(response.status)) {
    throw new SiteError(PROXY_REFUSES, { what: "The proxy did not pass the request on", why: "Your session there may have ended", mend: "Reload the page to sign in again" });
  }
  if ([502, 503, 504].includes(response.status)) throw silent(); // a proxy answers in the site's place
  const mend = response.status === 413 ? "Raise the proxy's limit on uploads (client_max_body_size in nginx)" : "";
  throw new SiteError(response.status, { what: `The request failed with status ${response.status}`, why: response.statusText, mend });
}

/** @type {<Method extends string, Path extends string>(method: Method, path: Path, body?: object, timeoutMs?: number) => Promise<Answer<Method, Path>>} */
export const request = async (method, path, body, timeoutMs) => answerOf(await send(method, path, body, timeoutMs));

/** Sends a file; `sent(bytes)` learns how far it is, which fetch does not tell. */
export const upload = (path, file, sent) =>
  new Promise((resolve, reject) => {
    const sending = new XMLHttpRequest();
    sending.upload.onprogress = (event) => sent(event.loaded);
    sending.onload = () => resolve(answerOf(new Response(sending.responseText, { status: sending.status })));
    sending.onerror = () => reject(new SiteError(0, { what: `${file.name} was not sent`, why: "The site does not respond, or the file cannot be read", mend: "" }));
    sending.open("PUT", relative(path));
    sending.send(file);
  });

const hasLines = (response) => response.ok && response.headers.get("Content-Type") === "application/x-ndjson";

/**
 * A POST whose answer has an object in each line.
 * @template {string} Path
 * @param {Path} path
 * @returns {Promise<AnswerLine<Path extends `/1/questions/${infer Question}` ? Question : string>[]>}
 */
export async function requestLines(path, body) {
  const response = await send("POST", path, body);
  if (!hasLines(response)) return answerOf(response);
  const text = await response.text().catch(() => Promise.reject(silent()));
  return text.split("\n").filter(Boolean).map((line) => JSON.parse(line));
}

/**
 * The same, but yields each object as it arrives. The lines just end if the connection is lost or `signal` aborts.
 * @template {string} Path
 * @param {Path} path
 * @returns {AsyncGenerator<Answer<"POST", Path>>}
 */
export async function* streamLines(path, body, signal) {
  const sending = new AbortController();
  signal.addEventListener("abort", () => sending.abort());
  try {
    const response = await send("POST", path, body, STREAM_MS, sending);
    if (!hasLines(response)) await answerOf(response);
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    let rest = "";
    for (;;) {
      /** @type {{value?: string, done: boolean}} */
      const { value, done } = await reader.read().catch(() => ({ done: true }));
      if (done) return;
      const lines = (rest + value).split("\n");
      rest = lines.pop();
      for (const line of lines) if (line) yield JSON.parse(line);
    }
  } finally {
    sending.abort();
  }
}

/**
 * Opens the stream. `told(isConnected, refusal)` learns whether the site answers, `signedOut()` that the session is over. A hidden
 * tab has none: browsers open only six connections to a site, and each stream keeps one.
 */
export function connect({ told, signedOut }) {
  const followed = new Map(); // path -> {handlers, timer, asked, shown}: the last two number the requests
  const reads = new Set(); // what aborts each that is under way
  let source = null;
  let retry = 0;
  let silence = 0;

  function listen() {
    clearTimeout(retry);
    if (source || document.hidden) return;
    source = new EventSource("events");
    source.onopen = () => {
      heard();
      told(true);
      for (const path of followed.keys()) refresh(path);
    };
    source.onerror = lost;
    source.addEventListener("alive", heard);
    for (const path of followed.keys()) source.addEventListener(path, changed);
  }

  function heard() {
    clearTimeout(silence);
    silence = setTimeout(() => (pause(), lost()), SILENT_MS);
  }

  async function lost() {
    told(false);
    if (source?.readyState === EventSource.CONNECTING) return; // the browser tries again
    pause();
    /** @type {Api.SessionState} */
    const session = await request("GET", "/session").catch((error) => void ([403, PROXY_REFUSES].includes(error.status) && told(false, error)));
    if (session && !session.signed_in) signedOut();
    else retry = setTimeout(listen, RETRY_MS);
  }

  function pause() {
    clearTimeout(retry);
    clearTimeout(silence);
    source?.close();
    source = null;
    for (const entry of followed.values()) clearTimeout(entry.timer);
  }

  function changed(event) {
    heard();
    refresh(event.type);
  }

  async function refresh(path) {
    const entry = followed.get(path);
    if (!entry) return;
    clearTimeout(entry.timer);
    if (source) entry.timer = setTimeout(refresh, REFRESH_MS, path);
    const number = (entry.asked += 1);
    const read = new AbortController();
    reads.add(read);
    const [answer, error] = await send("GET", path, undefined, ANSWER_MS, read, true).then(answerOf).then((one) => [one, null], (one) => [null, one]);
    reads.delete(read);
    if (number < entry.shown || followed.get(path) !== entry) return; // a later request was faster, or nobody looks
    if (error?.status === 401) {
      signedOut();
      return;
    }
    if (error && source) {
      // No event tells that a read works again.
      clearTimeout(entry.timer);
      entry.timer = setTimeout(refresh, RETRY_MS, path);
    }
    if (error && !error.status) return; // without an answer, what is shown stays
    entry.shown = number;
    for (const handler of entry.handlers) handler(answer, error);
  }

  const showOrHide = () => (document.hidden ? pause() : listen());
  document.addEventListener("visibilitychange", showOrHide);
  listen();

  return {
    /** Calls `handler(answer, error)` now and whenever the answer of `path` changes; returns what ends it. */
    follow(path, handler) {
      let entry = followed.get(path);
      if (!entry) {
        followed.set(path, (entry = { handlers: new Set(), timer: 0, asked: 0, shown: 0 }));
        source?.addEventListener(path, changed);
      }
      entry.handlers.add(handler);
      refresh(path);
      return () => {
        entry.handlers.delete(handler);
        if (entry.handlers.size || followed.get(path) !== entry) return;
        clearTimeout(entry.timer);
        followed.delete(path);
        source?.removeEventListener(path, changed);
      };
    },
    /** Goes on after somebody has signed in again. */
    resume() {
      pause(); // the stream may have outlived the session
      listen();
    },
    refreshAll() {
      for (const path of followed.keys()) refresh(path);
    },
    close() {
      document.removeEventListener("visibilitychange", showOrHide);
      pause();
      followed.clear();
      for (const read of reads) read.abort();
    },
  };
}
