// Data flows: what left one site or all, to whom and under which label, and what was refused, from the sites' audit logs.

import { asOfNow, badge, byName, bytes, choice, element, explanation, instant, number, offer, setText, svg, table } from "./elements.js";
import { together } from "./flow_logs.js";
import { sankey } from "./sankey.js";
import { saveTable } from "./table_files.js";

/** @typedef {import("./flow_logs.js").Flow} Flow */
/** @typedef {import("./flow_logs.js").Reason} Reason */
/** @typedef {import("./flow_logs.js").Together} Together */

const PERIODS = [[3600, "Hour"], [86400, "Day"], [604800, "Week"], [0, "All"]];
const KINDS = { forward: "request", blob: "file", other: "other" };
const MEASURES = [["bytes", "Bytes"], ["entries", "Transfers"]];
const GIVEN_UP = "given up: another site was faster, or the caller stopped waiting";
const FILES = "A file counts with its whole size, once for each site that received it. Fewer bytes may have left a sender: the receiver may have had parts of the file, or fetched them from other sites.";
const HEIGHT = 56;
const ROWS_MAX = 1000; // of a table; two hundred sites may have a hundred times as many
const NAMED_MAX = 5;

/** @param {Site} site */
export function mount(root, site) {
  /** @type {[number, string, string, Together & {asOf?: string}, () => void]} */
  let [period, measure, whose, told, stop] = [86400, "bytes", site.name, null, () => {}];
  let latest = null; // what was asked last
  let names = [site.name];
  const log = element("select", { id: "flows-log" });
  offer(log, names, "every site");
  log.value = whose;
  const receiver = element("select", { id: "flows-site" });
  const model = element("select", { id: "flows-what" });
  const since = element("p", { class: "hint", role: "status" }, "Reading …");
  const problem = element("p", { class: "problem", role: "alert" });
  const forbidden = element("p", {});
  const detour = element("p", { class: "hint" });
  const again = element("button", { type: "button", hidden: true, onclick: () => follow() }, "Read again");
  const time = element("div", { class: "over-time" });
  const aboutFiles = element("p", { class: "hint about-files", hidden: true }, FILES);
  const picture = sankey("Where data went");
  /** @type {Table<Flow>} */
  const flows = table({
    caption: "What was sent",
    key: (row) => [row.from, row.kind, row.what, row.label, row.site, row.jurisdiction].join("\n"),
    sortBy: 9, // what was not allowed comes first
    columns: [
      { title: "From", value: (row) => row.from },
      { title: "What", value: (row) => whatOf(row) },
      { title: "Kind", value: (row) => kindOf(row) },
      { title: "May be in", value: (row) => labelOf(row) },
      { title: "Went to", value: (row) => row.site },
      { title: "In", value: (row) => row.jurisdiction || "unknown" },
      { title: "Transfers", value: (row) => row.entries, numeric: true },
      { title: "Bytes", value: (row) => row.bytes, show: (row) => bytes(row.bytes), numeric: true },
      { title: "Bytes back", value: (row) => row.bytes_back, show: (row) => (row.kind === "forward" ? bytes(row.bytes_back) : "–"), numeric: true },
      { title: "Allowed", value: (row) => allowed(row)[1], show: (row) => badge(...allowed(row)) },
    ],
  });
  const refused = reasons("What labels and policies refused", "Asked by");
  const failed = reasons("Sent without a response", "Sent to");
  const relayed = relays();
  const count = (title) => [title, element("strong", {}, "–")];
  const tabs = [count("What left"), count("Refused"), count("No response"), count("Relayed")];
  const field = (control, title) => element("span", { class: "choose" }, element("label", { for: control.id }, title), control);
  const download = (isWorkbook) => told && (relayed.element.hidden ? saveFlows : saveRelayed)(told, whose || "all-sites", isWorkbook);
  const save = element("button", { type: "button", onclick: () => download(false) }, "Table as CSV");
  const saveSheet = element("button", { type: "button", onclick: () => download(true) }, "Excel workbook");
  const saveLog = element("a", { class: "button for-admins", href: "data/flows/export", download: "" }, "Whole log");
  const cut = element("p", { class: "hint" });
  const details = element("details", { class: "long", ontoggle: () => fillTable() }, element("summary", {}, "Table"), flows.element, cut);
  const left = element(
    "section",
    { class: "panel" },
    element("div", { class: "bar" }, forbidden, detour, element("span", { class: "actions" }, choice("Thickness", MEASURES, measure, (one) => ((measure = one), draw())))),
    details,
    picture.element,
    time,
    aboutFiles,
  );
  root.classList.add("stack");
  root.append(
    element(
      "div",
      { class: "bar" },
      site.isAdmin() && field(log, "Log of"),
      choice("Period", PERIODS, period, (one) => ((period = one), follow())),
      field(receiver, "To"),
      field(model, "What"),
      again,
      element("span", { class: "actions" }, save, saveSheet, saveLog),
    ),
    problem,
    element("div", { class: "bar" }, choice("Show", tabs.map((title, index) => [index, title]), 0, showTab), since),
    left,
    refused.element,
    failed.element,
    relayed.element,
  );
  function showTab(chosen) {
    [left, refused.element, failed.element, relayed.element].forEach((one, index) => (one.hidden = index !== chosen));
  }
  showTab(0);
  log.addEventListener("change", () => ((whose = log.value), follow()));
  for (const control of [receiver, model]) control.addEventListener("change", () => follow());
  const stopSites = site.follow("/data/site-names", (answer) => {
    if (!answer) return;
    names = answer.names;
    offer(log, names, "every site");
  });

  function follow() {
    stop();
    stop = () => {};
    const from = period ? Math.floor(Date.now() / 60_000) * 60 - period : 0;
    /** @type {Record<string, any>} */
    const wanted = { since: from, site: receiver.value, what: model.value };
    const isOwn = whose === site.name;
    latest = wanted;
    again.hidden = isOwn;
    saveLog.hidden = !isOwn;
    if (!isOwn) {
      askOthers(whose ? [whose] : names, wanted);
      return;
    }
    stop = site.follow(`/1/audit/flows?${new URLSearchParams(wanted)}`, (answer, error) => {
      setText(problem, explanation(error));
      if (!answer) return;
      told = together([answer]);
      draw();
    });
  }

  async function askOthers(asked, wanted) {
    function goesOn(count) {
      if (latest === wanted) setText(since, asked.length > 1 ? `Reading logs: ${count} of ${asked.length} …` : `Asking ${asked[0]} …`);
      return latest === wanted;
    }
    const found = await site.attempt(() => site.askAll(asked, "data-flows", wanted, goesOn));
    if (latest !== wanted) return;
    if (!found) {
      log.value = whose = site.name;
      follow();
      return;
    }
    const missing = found.missing.map(([name]) => name).sort(byName);
    const some = `${missing.slice(0, NAMED_MAX).join(", ")}${missing.length > NAMED_MAX ? " and others" : ""}`;
    setText(problem, missing.length ? `${missing.length} of ${asked.length} logs could not be read, and what they hold is missing here: ${some}` : "");
    told = { ...together(found.answers), asOf: asOfNow() };
    draw();
  }

  function draw() {
    if (!told) return;
    const from = told.since ? `since ${instant(told.since)}` : "since the start of the log";
    const total = told.flows.reduce((sum, one) => sum + one.bytes, 0);
    const wrong = told.flows.filter((one) => one.is_within === false).length;
    const passed = told.relayed.filter((one) => !isCarried(one));
    const places = [...new Set(passed.map((one) => one.relay_jurisdiction || "an unknown place"))].sort().join(", ");
    const bound = passed.filter((one) => one.kind === "blob").length > 1 ? "Up to " : ""; // each way has the whole size of a file
    setText(detour, passed.length ? `${bound}${bytes(passed.reduce((sum, one) => sum + one.bytes, 0))} passed relays in ${places}, encrypted` : "");
    setText(forbidden, wrong ? `${wrong} of these flows went where a label forbids it` : "No flow went where a label forbids it");
    forbidden.className = wrong ? "problem" : "hint";
    const sum = (rows, key) => rows.reduce((all, one) => all + one[key], 0).toLocaleString("en");
    [sum(told.flows, "entries"), sum(told.refused, "count"), sum(told.failed, "count"), sum(told.relayed, "entries")].forEach((all, index) => setText(tabs[index][1], all));
    setText(since, `${told.isUpperBound ? "At most " : ""}${bytes(total)} from ${told.whose} ${from}, by ${told.isOne ? "its own audit log" : "their own audit logs"}${told.asOf ? `. ${told.asOf}` : ""}`);
    offer(receiver, [...told.flows.map((one) => one.site), ...told.relayed.map((one) => one.name)], "every site");
    offer(model, told.flows.map((one) => one.what).filter(Boolean), "everything");
    picture.update(linksOf(told), measure === "bytes" ? bytes : number, measure);
    time.replaceChildren(...overTime(told));
    aboutFiles.hidden = !told.flows.some((one) => one.kind === "blob");
    fillTable();
    refused.update(told.refused);
    relayed.update(told.relayed);
    failed.update(told.failed.map((one) => (one.why === "given up" ? { ...one, why: GIVEN_UP } : one)));
  }

  function fillTable() {
    if (!details.open || !told) return;
    // @ts-expect-error: booleans subtract as 0 and 1
    const first = told.flows.toSorted((a, b) => (b.is_within === false) - (a.is_within === false) || b.bytes - a.bytes);
    flows.update(first.slice(0, ROWS_MAX));
    setText(cut, first.length > ROWS_MAX ? `Showing ${number(ROWS_MAX)} of ${number(first.length)}, forbidden and largest first; the CSV file has all.` : "");
  }

  follow();
  return () => ((latest = null), stop(), stopSites());
}

/** @param {Flow | Api.RelayedRow} row */
const labelOf = (row) => row.label.join(", ") || "anywhere";
/** @param {Api.RelayedRow} row */
const isCarried = (row) => row.kind === "carried";
/** @param {Flow} row */
const whatOf = (row) => row.what || (row.kind === "blob" ? "files" : "others");
/** @param {Flow} row */
const kindOf = (row) => (row.kind === "blob" && row.what ? (row.what.includes(":") ? "model" : "training") : (KINDS[row.kind] ?? row.kind));
/** @param {Flow} row */
const allowed = (row) => ({ true: ["good", "yes"], false: ["bad", "no"] })[row.is_within] ?? ["off", "unknown"];

/**
 * For each flow, the nodes that it passes from left to right.
 * @param {Together} answer
 */
function linksOf(answer) {
  return answer.flows.map((row) => ({
    path: [`${row.from} (${row.from_jurisdiction})`, `${kindOf(row)}: ${whatOf(row)}`, row.label.length ? `only ${labelOf(row)}` : "anywhere", row.jurisdiction || "unknown place", row.site],
    kind: row.is_within === false ? "forbidden" : kindOf(row),
    bytes: row.bytes,
    entries: row.entries,
  }));
}

/** @param {Together} answer */
function overTime(answer) {
  const { bytes_by_bin: sent, refused_by_bin: refused, bin_s: step, since } = answer;
  const top = Math.max(...sent, 1);
  const width = 100 / sent.length;
  const label = `Bytes over time, at most ${bytes(top)} in ${number(step / 60)} minutes; ${refused.reduce((a, b) => a + b, 0)} refusals`;
  const bars = sent.map((value, index) => {
    const height = value ? Math.max(1, ((HEIGHT - 10) * value) / top) : 0;
    const at = since ? instant(since + index * step) : "";
    return [
      svg("rect", { class: "sent", x: index * width, y: HEIGHT - height, width: width * 0.85, height }, svg("title", {}, `${at} ${bytes(value)}`)),
      refused[index] ? svg("rect", { class: "refused", x: index * width, y: 0, width: width * 0.85, height: 5 }, svg("title", {}, `${at} ${refused[index]} refused`)) : null,
    ];
  });
  return [
    svg("svg", { role: "img", "aria-label": label, viewBox: `0 0 100 ${HEIGHT}`, preserveAspectRatio: "none", height: HEIGHT }, bars.flat()),
    element("p", { class: "hint ends" }, element("span", {}, since ? instant(since) : ""), element("span", {}, "bytes over time; marks above: refusals"), element("span", {}, "now")),
  ];
}

function reasons(title, whoTitle) {
  const empty = element("p", { class: "empty", hidden: true }, "None in this period.");
  const cut = element("p", { class: "hint" });
  /** @type {Table<Reason>} */
  const rows = table({
    caption: title,
    key: (row) => [row.from, row.what, row.who, row.why].join("\n"),
    columns: [
      { title: "Last at", value: (row) => -row.last_at, show: (row) => instant(row.last_at) },
      { title: "At site", value: (row) => row.from },
      { title: "What", value: (row) => row.what || "others" },
      { title: whoTitle, value: (row) => row.who },
      { title: "Times", value: (row) => row.count, numeric: true },
      { title: "Why", value: (row) => row.why },
    ],
  });
  return {
    element: element("section", { class: "panel reasons" }, element("h2", {}, title), empty, rows.element, cut),
    /** @param {Reason[]} given */
    update(given) {
      empty.hidden = given.length > 0;
      rows.element.hidden = !given.length;
      rows.update(given.toSorted((a, b) => b.last_at - a.last_at).slice(0, ROWS_MAX));
      setText(cut, given.length > ROWS_MAX ? `The latest ${number(ROWS_MAX)} of ${number(given.length)}; the sites' logs have all.` : "");
    },
  };
}

/** Two tables, because a sender and its relay each record the same bytes. */
function relays() {
  /** @type {Column<Api.RelayedRow>} */
  const sender = { title: "From", value: (row) => `${row.sender} (${row.sender_jurisdiction || "unknown"})` };
  /** @type {Column<Api.RelayedRow>} */
  const receiver = { title: "To", value: (row) => `${row.name} (${row.jurisdiction || "unknown"})` };
  /** @type {Column<Api.RelayedRow>[]} */
  const relay = [{ title: "Relay", value: (row) => row.relay }, { title: "In", value: (row) => row.relay_jurisdiction || "unknown" }];
  /** @type {Column<Api.RelayedRow>} */
  const size = { title: "Bytes", value: (row) => row.bytes, show: (row) => (row.unmeasured ? "at least " : "") + bytes(row.bytes), numeric: true };
  /** @type {(title: string) => Column<Api.RelayedRow>} */
  const times = (title) => ({ title, value: (row) => row.entries, numeric: true });
  function part(title, about, columns) {
    /** @param {Api.RelayedRow} row */
    const key = (row) => [row.kind, row.relay, row.relay_jurisdiction, sender.value(row), receiver.value(row), row.label].join("\n");
    const [rows, cut] = [table({ caption: title, key, columns, empty: "None in this period." }), element("p", { class: "hint" })];
    return {
      element: element("section", { class: "panel reasons" }, element("h2", {}, title), element("p", { class: "hint" }, about), rows.element, cut),
      /** @param {Api.RelayedRow[]} given */
      update(given) {
        rows.update(given.toSorted((a, b) => b.bytes - a.bytes).slice(0, ROWS_MAX));
        setText(cut, given.length > ROWS_MAX ? `The largest ${number(ROWS_MAX)} of ${number(given.length)}; the CSV file has all.` : "");
      },
    };
  }
  const sent = part("Sent through a relay", "A part of what left. It is encrypted for the receiver, so the relay cannot read it.", [
    ...relay, sender, receiver, { title: "Kind", value: kindOf }, { title: "May be in", value: labelOf }, times("Transfers"), size,
  ]);
  const carried = part("Carried for other sites", "The relay's own record, written when a connection ends. It is not the relay's data, and does not count as having left it.", [
    ...relay, sender, receiver, times("Connections"), size,
  ]);
  return {
    element: element("div", { class: "stack" }, sent.element, carried.element),
    /** @param {Api.RelayedRow[]} given */
    update(given) {
      sent.update(given.filter((one) => !isCarried(one)));
      carried.update(given.filter(isCarried));
    },
  };
}

/**
 * The columns of `atoll audit report --relays-csv`.
 * @param {Together} answer
 */
function saveRelayed(answer, name, isWorkbook) {
  const keys = ["kind", "label", "relay", "relay_jurisdiction", "sender", "sender_jurisdiction", "receiver", "jurisdiction", "entries", "bytes", "unmeasured"];
  const rows = answer.relayed.map((row) => ({ ...row, receiver: row.name, label: isCarried(row) ? "unknown" : row.label.join(",") || "anywhere" }));
  saveTable(`relayed-${name}`, keys.map((key) => key.replace("_", " ")), rows.map((row) => keys.map((key) => row[key])), isWorkbook);
}

/**
 * The columns of `atoll audit report --csv`, what the data was, and who sent it.
 * @param {Together} answer
 */
function saveFlows(answer, name, isWorkbook) {
  const titles = ["kind", "what", "label", "receiver", "jurisdiction", "entries", "bytes", "answered", "bytes back", "allowed", "sender"];
  const lines = answer.flows.map((row) => [
    row.kind, row.what, row.label.join(",") || "anywhere", row.site, row.jurisdiction, row.entries, row.bytes,
    row.kind === "forward" ? row.answered : "–", row.bytes_back, allowed(row)[1], row.from,
  ]);
  saveTable(`data-flows-${name}`, titles, lines, isWorkbook);
}
