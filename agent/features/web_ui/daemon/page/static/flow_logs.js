// Adds up the data flows in the audit logs of several sites. No site keeps the log of another.

/** @typedef {{from: string, from_jurisdiction: string}} Sender */
/** @typedef {Api.FlowRow & Sender} Flow */
/** @typedef {Api.ReasonRow & Sender} Reason */
/** @typedef {Pick<Api.Flows, "since" | "bin_s" | "bytes_by_bin" | "refused_by_bin">} Bins */
/** @typedef {Bins & {whose: string, isOne: boolean, isUpperBound: boolean, flows: Flow[], refused: Reason[], failed: Reason[], relayed: Api.RelayedRow[]}} Together */

import { someNames } from "./elements.js";

const BINS = 48;

/**
 * One answer made of several; each row gets the site whose log has it, as `from` and `from_jurisdiction`.
 * @param {Api.Flows[]} given
 * @returns {Together}
 */
export function together(given) {
  const answers = structuredClone(given);
  const shared = takeSharedFiles(answers);
  /** @type {(key: keyof Api.Flows & ("flows" | "refused" | "failed")) => any[]} */
  const rows = (key) => answers.flatMap((one) => one[key].map((row) => ({ ...row, from: one.name, from_jurisdiction: one.jurisdiction })));
  const whose = answers.length === 1 ? `${answers[0].name} (${answers[0].jurisdiction})` : `${answers.length} sites`;
  const flows = [...rows("flows").filter((row) => row.entries || row.bytes || row.bytes_back), ...shared];
  const relayed = answers.flatMap((one) => one.relayed ?? []); // older sites have none
  return { ...bins(answers), whose, isOne: answers.length === 1, isUpperBound: mayRepeatFiles(given), flows, refused: rows("refused"), failed: rows("failed"), relayed };
}

/**
 * A site fetches a file from several sites at once, and each of them records the whole size; no log tells who supplied how
 * much. Takes such files out of their senders' rows and bins, and returns rows that have each once, from all its senders.
 * @param {Api.Flows[]} answers
 * @returns {Flow[]}
 */
function takeSharedFiles(answers) {
  const copies = answers.flatMap((log) => (log.files ?? []).map((file) => ({ log, file, row: log.flows[file.flow] })));
  /** @param {Api.FlowRow} row */
  const destination = (row) => JSON.stringify([row.site, row.jurisdiction, row.label, row.is_within]); // a forbidden flow stays one
  const shared = new Map();
  for (const same of Map.groupBy(copies, ({ file, row }) => file.digest + destination(row)).values()) {
    const senders = [...new Set(same.map(({ log }) => log))];
    if (senders.length < 2) continue;
    const [first] = same;
    const from = someNames(senders.map((log) => log.name).sort());
    const key = JSON.stringify([from, first.row.what, destination(first.row)]);
    const from_jurisdiction = [...new Set(senders.map((log) => log.jurisdiction))].sort().join(", ");
    if (!shared.has(key)) shared.set(key, { ...first.row, from, from_jurisdiction, entries: 0, bytes: 0 });
    shared.get(key).bytes += first.file.bytes;
    for (const one of same) {
      one.row.bytes -= one.file.bytes;
      if (one !== first) one.log.bytes_by_bin[one.file.bin] -= one.file.bytes;
      const moved = one.row.bytes ? 1 : one.row.entries; // with its last file go the entries that repeat files
      one.row.entries -= moved;
      shared.get(key).entries += moved;
    }
  }
  return [...shared.values()];
}

/**
 * Whether a site may have got the same file from two others unnoticed: an answer names only its largest files, and that of
 * an older site none.
 * @param {Api.Flows[]} answers
 */
function mayRepeatFiles(answers) {
  const sent = answers.flatMap((log) => {
    const named = Map.groupBy(log.files ?? [], (file) => file.flow);
    const hasUnnamed = (row, index) => row.bytes > (named.get(index) ?? []).reduce((sum, file) => sum + file.bytes, 0);
    return log.flows.flatMap((row, index) => (row.kind === "blob" ? [{ log, to: row.site, hasUnnamed: hasUnnamed(row, index) }] : []));
  });
  return [...Map.groupBy(sent, (one) => one.to).values()].some((same) => same.some((one) => one.hasUnnamed) && same.some((one) => one.log !== same[0].log));
}

/**
 * Logs begin at different times, so their bars have different widths.
 * @param {Api.Flows[]} answers
 */
function bins(answers) {
  const used = answers.filter((one) => one.since);
  if (used.length < 2) return used[0] ?? answers[0];
  const since = Math.min(...used.map((one) => one.since));
  const step = (Math.max(...used.map((one) => one.since + one.bin_s * one.bytes_by_bin.length)) - since) / BINS;
  function added(key) {
    const sums = Array(BINS).fill(0);
    for (const one of used) one[key].forEach((value, index) => (sums[Math.floor((one.since + (index + 0.5) * one.bin_s - since) / step)] += value));
    return sums;
  }
  return { since, bin_s: step, bytes_by_bin: added("bytes_by_bin"), refused_by_bin: added("refused_by_bin") };
}
