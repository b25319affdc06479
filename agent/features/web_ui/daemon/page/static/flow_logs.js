// Adds up the data flows in the audit logs of several sites. No site keeps the log of another.

/** @typedef {{from: string, from_jurisdiction: string}} Sender */
/** @typedef {Api.FlowRow & Sender} Flow */
/** @typedef {Api.ReasonRow & Sender} Reason */
/** @typedef {Pick<Api.Flows, "since" | "bin_s" | "bytes_by_bin" | "refused_by_bin">} Bins */
/** @typedef {Bins & {whose: string, isOne: boolean, flows: Flow[], refused: Reason[], failed: Reason[], relayed: Api.RelayedRow[]}} Together */

const BINS = 48;

/**
 * One answer made of several; each row gets the site whose log has it, as `from` and `from_jurisdiction`.
 * @param {Api.Flows[]} answers
 * @returns {Together}
 */
export function together(answers) {
  /** @type {(key: keyof Api.Flows & ("flows" | "refused" | "failed")) => any[]} */
  const rows = (key) => answers.flatMap((one) => one[key].map((row) => ({ ...row, from: one.name, from_jurisdiction: one.jurisdiction })));
  const whose = answers.length === 1 ? `${answers[0].name} (${answers[0].jurisdiction})` : `${answers.length} sites`;
  return { ...bins(answers), whose, isOne: answers.length === 1, flows: rows("flows"), refused: rows("refused"), failed: rows("failed"), relayed: answers.flatMap((one) => one.relayed ?? []) }; // older sites have no relayed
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
