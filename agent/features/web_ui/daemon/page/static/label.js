// Labels the samples of this site or of another (NAME@SITE), one at a time and by keyboard. The model's answer is the suggestion.

import { badge, choice, element, explanation, instant, mountItems, nextStep, plural, setChildren, setText, table, withQuery } from "./elements.js";
import { boxEditor } from "./label_boxes.js";

/** @typedef {Api.SampleCounts & {name: string}} Dataset */

const REASONS = {
  random: "chosen at random",
  doubt: "the model was in doubt",
  missed: "it moved, and the model found nothing",
  disputed: "two versions disagreed",
  feedback: "kept for its feedback",
};
const LABELLERS = { "": "No label", model: "Model-labelled", application: "From feedback", person: "By a person", import: "Imported" };
const DIGITS = 9;
const LOOK_MS = 3_000;
const LOOK_ELSEWHERE_MS = 60_000; // the link may be metered

/** @param {Site} site */
export const mount = (root, site) => mountItems(root, site, showAll, (place, _, item) => (item.startsWith("@") ? showAll(place, site, item.slice(1)) : showOne(place, site, item)));

/** Calls `look` now and every few seconds; returns what ends that. */
function repeat(other, look) {
  const timer = setInterval(() => document.hidden || look(), other ? LOOK_ELSEWHERE_MS : LOOK_MS);
  look();
  return () => clearInterval(timer);
}

/** @param {Site} site */
function showAll(place, site, other = "") {
  /** @type {(title: string, value: Column<Dataset>["value"]) => Column<Dataset>} */
  const count = (title, value) => ({ title, value, numeric: true });
  /** @type {Table<Dataset>} */
  const list = table({
    caption: `Datasets that collect at ${other || site.name}`,
    columns: [
      { title: "Dataset", value: (row) => row.name },
      { title: "Model", value: (row) => row.model },
      count("No label", (row) => row.samples - row.labelled),
      count("Labelled", (row) => row.labelled),
      count("Model-labelled", (row) => row.model_labelled),
    ],
    key: (row) => row.name,
    open: (row) => site.show(row.name),
    empty: other ? `${other} lets this site label no dataset. Its [remote_access] must name one whose residency allows that.` : nextStep({ title: "No dataset collects at this site", text: "Samples appear here for labelling once the site's operator sets collect in [datasets.NAME].", guide: "train/learning" }),
  });
  const problem = element("p", { class: "problem", role: "alert" });
  const name = element("input", { type: "text", id: "label-site", value: other || site.name, required: true, autocapitalize: "none" });
  const onsubmit = (event) => (event.preventDefault(), site.show(`@${name.value.trim()}`));
  const form = element("form", { class: "bar", onsubmit }, element("label", {}, "Samples of site ", name), element("button", { type: "submit" }, "Show"));
  const hint = element("p", { class: "hint" }, "Another site shows its samples only if its own settings consent, and records who sees them.");
  place.append(form, problem, element("section", { class: "panel" }, list.element), hint);
  return repeat(other, () =>
    site.get(withQuery("1/samples", { site: other })).then(
      ({ datasets }) => (setText(problem, ""), list.update(Object.entries(datasets).map(([name, row]) => ({ name, ...row })))),
      (error) => setText(problem, explanation(error)),
    ),
  );
}

/** @param {Site} site */
function showOne(place, site, name) {
  /** @type {`1/samples/${string}`} */
  const path = `1/samples/${encodeURIComponent(name)}`;
  const [dataset, other] = name.split("@");
  const classes = new Set(); // only grows, so that a digit keeps its meaning
  let labeller = "";
  let task = "class";
  /** @type {Api.ListedSample[]} */
  let samples = []; // all that were loaded, so that one can go back
  let at = 0;
  let editor = null;
  let picture = null;
  let isBusy = false;

  const counts = element("span", { class: "hint" });
  const problem = element("p", { class: "problem", role: "alert" });
  const about = element("p", { class: "bar sample-about", "aria-live": "polite" });
  const stage = element("div", { class: "sample", tabindex: "-1" });
  const buttons = element("div", { class: "label-classes" });
  const known = element("datalist", { id: "label-classes" });
  const field = element("input", { type: "text", list: "label-classes", autocomplete: "off" });
  const fieldTitle = element("span");
  const help = element("dl", { class: "facts" });
  const button = (key, title, run, more) => element("button", { type: "button", onclick: () => (run(), focus()), ...more }, element("kbd", {}, key), " ", title);
  const focus = () => stage.focus({ preventScroll: true });

  /** One thing at a time: a key that is pressed meanwhile would label a sample that nobody has seen. */
  async function act(action) {
    if (isBusy) return;
    isBusy = true;
    try {
      await action();
      setText(problem, "");
    } catch (error) {
      setText(problem, explanation(error));
    }
    isBusy = false;
  }

  async function go(to) {
    for (let skip = 0; to >= samples.length; ) {
      const [into, found] = [samples, await site.get(withQuery(path, { labeller, skip }))];
      if (into !== samples) return; // another list was chosen meanwhile
      const ids = new Set(samples.map((one) => one.id));
      samples.push(...found.samples.filter((one) => !ids.has(one.id)));
      task = found.task;
      const used = found.samples.flatMap((one) => one.label ?? one.answer ?? []).map((one) => String(one.label ?? one));
      for (const one of found.classes.length || task === "value" ? found.classes : used.sort()) classes.add(one);
      if (!found.samples.length) break;
      skip += found.samples.length;
    }
    at = Math.max(0, Math.min(to, samples.length));
    draw();
  }

  const suggestion = () => samples[at]?.label ?? samples[at]?.answer;

  const save = (label) =>
    act(async () => {
      const sample = samples[at];
      if (!sample || label === null || picture?.naturalWidth === 0) return;
      const { labelled } = await site.post(`${path}/labels`, { labels: { [sample.id]: label } });
      if (!labelled) site.tell("That sample has expired or was forgotten.", "bad");
      Object.assign(sample, { label, labeller: "person" });
      for (const one of task === "value" ? [] : [label].flat()) classes.add(String(one.label ?? one));
      await go(at + 1);
      if (other) showCounts();
    });
  const accept = () => save(editor ? editor.boxes() : suggestion());
  const pick = (label) => (editor ? editor.name(label) : save(label));
  const step = (by) => act(() => go(at + by));
  const forget = () =>
    act(async () => {
      if (!samples[at] || other || !site.isAdmin() || !(await site.confirm("Delete this sample permanently?", "Forget"))) return;
      await site.post(`${path}/forget`, { id: samples[at].id });
      samples.splice(at, 1);
      await go(at);
    });

  function draw() {
    const sample = samples[at];
    stage.dataset.id = sample?.id ?? "";
    picture = sample?.file ? element("img", { src: `${path}/pictures/${sample.id}`, alt: "The sample", draggable: "false" }) : null;
    editor = picture && task === "boxes" ? boxEditor(picture, sample, suggestion() ?? [], [...classes]) : null;
    const cells = Object.entries(sample?.cells ?? {}).flatMap(([column, cell]) => [element("dt", {}, column), element("dd", {}, typeof cell === "string" ? cell : JSON.stringify(cell))]);
    const nothing = element("p", { class: "empty" }, "No further samples. New ones appear here by themselves.");
    stage.replaceChildren(editor?.element ?? picture ?? (sample ? element("dl", { class: "facts" }, cells) : nothing));
    about.replaceChildren(...(sample ? describe(sample) : []));
    const pressed = (one) => (editor ? {} : { "aria-pressed": String(one === String(suggestion())) });
    buttons.replaceChildren(...[...classes].slice(0, DIGITS).map((one, index) => button(String(index + 1), one, () => pick(one), pressed(one))));
    setChildren(known, [...classes].map((value) => element("option", { value })));
    setText(fieldTitle, task === "value" ? " Number" : " Another class");
    help.replaceChildren(...(editor?.help ?? []).flatMap(([keys, text]) => [element("dt", {}, element("kbd", {}, keys)), element("dd", {}, text)]));
    field.value = "";
    if (task === "value" && sample) field.focus();
  }

  /** @param {Api.ListedSample} sample */
  function describe(sample) {
    const origin = sample.labeller === "model" ? `Model-labelled (teacher: ${sample.teacher})` : (LABELLERS[sample.labeller] ?? `Suggested by version ${sample.version}`);
    return [
      ...(sample.held_for ? [badge("warning", `Disagreement with ${sample.held_for}`)] : []),
      element("strong", {}, editor ? origin : `${origin}: ${suggestion() ?? "nothing"}`),
      element("span", { class: "hint" }, [sample.source || sample.application, instant(sample.at), REASONS[sample.reason]].join(" · ")),
    ];
  }

  function enter() {
    const text = field.value.trim();
    focus();
    if (!text) accept();
    else pick(task === "value" && Number.isFinite(Number(text)) ? Number(text) : text);
  }

  function onKey(event) {
    if (event.ctrlKey || event.metaKey || event.altKey || document.querySelector("dialog[open]")) return;
    const key = event.key.length === 1 ? event.key.toLowerCase() : event.key;
    if (key === "Enter" && event.target.matches("button, a")) return;
    let keys = { Enter: enter, Escape: focus };
    if (event.target !== field) {
      keys = { Enter: accept, s: () => step(1), b: () => step(-1), f: forget, l: brighten, "/": () => field.focus(), ...editor?.keys };
      [...classes].slice(0, DIGITS).forEach((one, index) => (keys[index + 1] = () => pick(one)));
    }
    if (!keys[key]) return;
    event.preventDefault();
    if (!event.repeat || key.startsWith("Arrow")) keys[key](event);
  }

  const brighten = () => stage.classList.toggle("bright");

  function show(chosen) {
    [labeller, samples, at] = [chosen, [], 0];
    draw();
    focus();
    step(0);
  }

  const controls = element(
    "aside",
    { class: "panel stack" },
    button("Enter", "Save as shown", accept, { class: "primary" }),
    buttons,
    element("label", {}, element("kbd", {}, "/"), fieldTitle, field, known),
    element("div", { class: "label-classes" }, button("S", "Skip", () => step(1)), button("B", "Back", () => step(-1)), button("L", "Brighten", brighten), button("F", "Forget", forget, { class: "for-admins", hidden: Boolean(other) })),
    help,
  );
  place.append(
    element("div", { class: "bar" }, element("h2", { class: "item" }, `${dataset} at ${other ?? site.name}`), choice("Samples", Object.entries(LABELLERS), "", show), counts),
    element("div", { class: "labelling" }, element("section", { class: "panel stack" }, about, stage, problem), controls),
  );
  document.addEventListener("keydown", onKey);
  async function showCounts() {
    const row = (await site.get(withQuery("1/samples", { site: other })).catch(/** @returns {Api.CountsByDataset} */ () => null))?.datasets[name];
    if (row) setText(counts, `${plural(row.samples, "sample")}, ${row.labelled} labelled, of which ${row.model_labelled} model-labelled`);
  }
  const end = repeat(other, () => (samples[at] || step(0), showCounts()));
  return () => (end(), document.removeEventListener("keydown", onKey));
}
