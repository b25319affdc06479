// The cases on which a candidate and the served version differ, and the buttons with which an admin decides.

import { actionButton } from "./actions.js";
import { badge, element, explanation, instant, number, setChildren, setText, table } from "./elements.js";

const OUTCOMES = { win: ["good", "candidate"], loss: ["bad", "served version"], tie: ["off", "neither"] };
const NO_DISPUTES =
  "This comparison has not counted a labelled case on which the versions differ yet." +
  " Cases from before it began may not count, as after a decline.";
const CHECKING = "The site is still checking which alarms the candidate keeps, and the required cases.";
const DISCARDED =
  "The cases compared so far no longer count, even if you compare this version again. Their labels are kept.";

const labelText = (label) => (Array.isArray(label) ? `${label.length} boxes` : typeof label === "number" ? number(label) : label);
export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;

/**
 * @param {Api.Disagreement} dispute
 * @param {"served" | "candidate"} side
 */
function answerText(dispute, side) {
  const alarms = dispute[`${side}_alarms`];
  return labelText(dispute[side]) + (alarms ? ` in ${number(alarms)} of ${number(dispute.readings)} readings` : "");
}

/**
 * For a data set of the site that serves the page: `{element, read()}`. `onDecided` is called after a verdict.
 * @param {Site} site
 */
export function reviewPanel(site, dataset, onDecided) {
  /** @type {`/1/samples/${string}/review`} */
  const path = `/1/samples/${encodeURIComponent(dataset)}/review`;
  const [heading, findings, note] = [element("h3"), element("div"), element("p", { class: "hint" })];
  /** @type {Table<Api.Disagreement>} */
  const list = table({
    caption: "Cases on which the versions differ",
    key: (row) => `${row.device ?? row.sample} ${row.start_s}`,
    empty: NO_DISPUTES,
    sortBy: 1,
    columns: [
      { title: "Case", value: (row) => row.device ?? row.sample },
      { title: "From", value: (row) => -row.start_s, show: (row) => instant(row.start_s) },
      { title: "Until", value: (row) => -row.end_s, show: (row) => (row.end_s > row.start_s ? instant(row.end_s) : "–") },
      { title: "Label", value: (row) => labelText(row.label) },
      { title: "Served version", value: (row) => answerText(row, "served") },
      { title: "Candidate", value: (row) => answerText(row, "candidate") },
      { title: "Who is right", value: (row) => row.outcome, show: (row) => badge(...OUTCOMES[row.outcome]) },
    ],
  });
  /** @type {Api.Review} */
  let shown = null;

  // The dialog keeps the versions that were shown when it opened, so the site refuses the verdict if either has changed.
  function action(isAccepted) {
    const { model, version, served } = shown.comparison;
    const losses = shown.lost_alarms.map((alarm) => ` It raises no alarm when ${alarm.symptom}.`).join("");
    return {
      title: `${isAccepted ? "Accept" : "Decline"} ${model}:${version}`,
      consequence: isAccepted
        ? `It replaces version ${served} at this site, without proof that it is better.${losses}`
        : `This site keeps version ${served} until a later candidate is better. ${DISCARDED}`,
      answer: isAccepted ? "Accept" : "Decline",
      async run() {
        await site.post(path, { version, served, is_accepted: isAccepted });
        onDecided();
        return "Your verdict is in the audit log.";
      },
    };
  }

  const buttons = element("div", { class: "bar" }, actionButton("Accept", () => action(true), "Accept the candidate"), actionButton("Decline", () => action(false), "Decline the candidate"));
  const panel = element("section", { class: "panel stack", hidden: true }, heading, findings, list.element, note, buttons);

  async function read() {
    try {
      const review = await site.get(path);
      panel.hidden = !review.comparison;
      if (!review.comparison) return;
      shown = review;
      const { version, served } = review.comparison;
      setText(heading, `Decide between candidate ${version} and version ${served}`);
      const lost = review.lost_alarms.map((alarm) => `Only version ${served} raises an alarm when ${alarm.symptom}, and no label refutes that.`);
      const checking = review.is_checking && !review.problem && CHECKING;
      setChildren(findings, [...lost, review.problem, checking].filter(Boolean).map((text) => element("p", {}, text)));
      list.update(review.disputes);
      const older = review.disputes_total - review.disputes.length;
      setText(note, older ? `${number(older)} older cases are not shown.` : "");
    } catch (error) {
      setText(note, explanation(error));
    }
  }
  return { element: panel, read };
}
