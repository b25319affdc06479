// Deploy a model: the site runs `atoll model push` for files that are uploaded or a name at Hugging Face, and this page signs.

import { upload } from "./connection.js";
import { badge, byName, bytes, choice, element, explanation, plural, setChildren, setText, withQuery } from "./elements.js";

const SHOWN_MAX = 200;
const STATES = {
  uploading: ["off", "uploading"],
  running: ["off", "working"],
  signing: ["warning", "waits for a signature"],
  done: ["good", "deployed"],
  failed: ["bad", "failed"],
};
const SOURCES = [["files", "Files"], ["folder", "Directory"], ["hub", "Hugging Face"]];
const PLACES = [["before", "As before"], ["everywhere", "All sites"], ["sites", "Chosen sites"]];
const ENGINES = [["", "As before, or none"], ["vllm", "vLLM"], ["sglang", "SGLang"], ["transformers", "transformers serve"], ["llama-server", "llama-server"]];
const IGNORE_BASE_NAME = "Accept an adapter that names another base";
const MAY_REMOVE = "Stop serving it at the other sites";
const RESET_OPTIONS = "Drop the options of the deployed version";

let mine = null; // the deployment that this tab has begun: only that is signed without a further click

/** @param {Site} site */
export function deployment(place, site, model) {
  const text = (id, more) => element("input", { type: "text", id, autocomplete: "off", ...more });
  const field = (control, title, hint) => element("div", { class: "field" }, element("label", { for: control.id }, title), control, hint && element("p", { class: "hint" }, hint));
  const inputs = {
    files: element("input", { type: "file", id: "deploy-files", multiple: true }),
    folder: element("input", { type: "file", id: "deploy-folder", webkitdirectory: true }),
    hub: text("deploy-hub", { placeholder: "hf:OWNER/NAME" }),
  };
  const sources = {
    files: field(inputs.files, "Files", "An ONNX file, perhaps with its weights; a ZIP archive with one; a GGUF file; or a file of XGBoost, LightGBM, CatBoost or skops."),
    folder: field(inputs.folder, "Directory", "A model's directory from Hugging Face or MLflow. Without an engine or a base, the site converts it."),
    hub: field(inputs.hub, "Name at Hugging Face", `${site.name} downloads it from huggingface.co. Without an engine or a base, it converts it.`),
  };
  const name = text("deploy-name", { required: true, value: model });
  const version = text("deploy-version", { placeholder: "the next number" });
  const residency = text("deploy-residency", { placeholder: "as before, or anywhere" });
  const tableFiles = Object.fromEntries(["rows", "answers"].map((key) => [key, element("input", { type: "file", id: `deploy-${key}` })]));
  const tableTexts = Object.fromEntries(["classes", "columns", "target", "types", "missing"].map((key) => [key, text(`deploy-${key}`)]));
  const tableOptions = element(
    "details",
    {},
    element("summary", {}, "For a tabular model"),
    element(
      "div",
      { class: "stack" },
      field(tableFiles.rows, "Rows", "Some rows as its predict takes them, in CSV or Parquet. They give the types, and are not published."),
      field(tableFiles.answers, "Predictions", "What predict or predict_proba gives for these rows."),
      field(tableTexts.types, "Types", "What CSV does not keep, such as float32, sparse or zip=str,visits=Int64."),
      field(tableTexts.classes, "Classes", "In the model's order, with commas, if its file only numbers them."),
      field(tableTexts.columns, "Columns", "Likewise, if neither the model nor the rows have names."),
      field(tableTexts.target, "Target", "What a regressor's value is called in the response."),
      field(tableTexts.missing, "Missing", "The number that XGBoost was told to take for a missing value."),
    ),
  );
  const engine = element("select", { id: "deploy-engine" }, ENGINES.map(([value, title]) => element("option", { value }, title)));
  const engineOptions = text("deploy-engine-options", { placeholder: "max-model-len=8192" });
  const base = text("deploy-base", { placeholder: "NAME or NAME:VERSION" });
  const ignoreBaseName = element("input", { type: "checkbox", id: "deploy-ignore-base-name" });
  const languageOptions = element(
    "details",
    {},
    element("summary", {}, "For an engine, or a LoRA adapter"),
    element(
      "div",
      { class: "stack" },
      field(engine, "Engine", "It gets the model as it is. The sites' settings must name it."),
      field(engineOptions, "Engine options", "With blanks between them."),
      field(base, "Base", "For a PEFT adapter: the deployed model that it changes."),
      element("label", {}, ignoreBaseName, ` ${IGNORE_BASE_NAME}`),
    ),
  );
  const resetOptions = element("input", { type: "checkbox", id: "deploy-reset" });
  const mayRemove = element("input", { type: "checkbox", id: "deploy-remove" });
  const removing = element("label", {}, mayRemove, ` ${MAY_REMOVE}`);
  const before = element("p", { class: "hint" }, `Where its last version is served; a new model at ${site.name}.`);
  const picker = sitePicker(site);
  const submit = element("button", { type: "submit", class: "primary" }, "Deploy");
  const problem = element("p", { class: "problem", role: "alert" });
  const progress = progressPanel(site, (isBusy) => (submit.disabled = isBusy));
  let [source, where] = ["files", "before"];

  function arrange() {
    for (const [key, part] of Object.entries(sources)) part.hidden = key !== source;
    picker.element.hidden = removing.hidden = where !== "sites";
    tableOptions.hidden = source === "hub";
    before.hidden = where !== "before";
  }

  /** Returns the order's keys for a model of tables, and adds their files to `files`. */
  function readTableOptions(files) {
    const options = {};
    for (const [key, input] of Object.entries(tableTexts)) options[key] = input.value.trim();
    for (const [key, input] of Object.entries(tableFiles)) {
      const [file] = input.files;
      if (!file) continue;
      options[key] = `.${key}/${file.name}`; // no file of the model is in a hidden folder
      files.set(options[key], file);
    }
    return options;
  }

  async function deploy() {
    setText(problem, "");
    const files = new Map(source === "hub" ? [] : [...inputs[source].files].map((one) => [one.webkitRelativePath.replace(/^[^/]*\//, "") || one.name, one]));
    if (source === "folder") for (const path of files.keys()) if (/(^|\/)\./.test(path)) files.delete(path); // such as .git, which has all weights again
    const hub = inputs.hub.value.trim();
    const options = source === "hub" ? {} : readTableOptions(files);
    let id = null;
    try {
      if (where === "sites" && !picker.chosen.size) throw new Error("Choose at least one site");
      const order = {
        name: name.value.trim(),
        version: version.value.trim(),
        hub: source === "hub" && hub ? hub.replace(/^(hf:)?/, "hf:") : "",
        files: Object.fromEntries([...files].map(([path, one]) => [path, one.size])),
        folder: source === "folder" ? inputs.folder.files[0]?.webkitRelativePath.split("/")[0] : "",
        sites: where === "sites" ? [...picker.chosen] : [],
        everywhere: where === "everywhere",
        residency: residency.value.split(/[\s,]+/).filter(Boolean),
        may_remove: where === "sites" && mayRemove.checked,
        reset_options: resetOptions.checked,
        engine: engine.value,
        engine_options: engineOptions.value.split(/[\s,]+/).filter(Boolean),
        base: base.value.trim(),
        ignore_base_name: ignoreBaseName.checked,
        ...options,
      };
      mine = id = (await site.post("/data/deploy", order)).id;
      const total = [...files.values()].reduce((sum, one) => sum + one.size, 0);
      let done = 0;
      for (const [path, file] of files) {
        await upload(withQuery("/data/deploy/file", { id, path }), file, (sent) => progress.uploaded(done + sent, total));
        done += file.size;
      }
    } catch (error) {
      setText(problem, explanation(error));
      if (id) await site.post("/data/deploy/cancel", { id }).catch(() => null);
    }
  }

  const form = element(
    "form",
    { class: "panel stack deploy", onsubmit: (event) => (event.preventDefault(), deploy()) },
    choice("Source", SOURCES, source, (one) => ((source = one), arrange())),
    Object.values(sources),
    tableOptions,
    languageOptions,
    element("div", { class: "pair" }, field(name, "Name"), field(version, "Version")),
    field(residency, "Residency", "Jurisdictions where it may be stored and run, such as DE, FR."),
    element("label", {}, resetOptions, ` ${RESET_OPTIONS}`),
    element("h3", {}, "Serve it at"),
    choice("Serve it at", PLACES, where, (one) => ((where = one), arrange())),
    before,
    picker.element,
    removing,
    element("div", { class: "bar" }, submit, problem),
  );
  arrange();
  place.append(
    element("p", {}, element("a", { href: "#/models" }, "All models")),
    element("h2", { class: "item" }, "Deploy a model"),
    element("div", { class: "columns trial-first" }, form, progress.element),
  );
  return () => (picker.end(), progress.end());
}

function remedyInForm(mend) {
  if (mend.startsWith("add --yes")) return `Choose those sites too, or tick “${MAY_REMOVE}”`;
  if (mend.includes("--ignore-base-name")) return mend.replace("add --ignore-base-name", `tick “${IGNORE_BASE_NAME}”`);
  if (mend.includes("--base NAME")) return mend.replace("add --base", "fill in --base").replace("--base NAME", "the field “Base”").replace("--engine", "“Engine”");
  if (mend.includes("add --reset-options")) return mend.replace("add --reset-options", `tick “${RESET_OPTIONS}”`);
  if (mend.includes("--reset-options")) return `Give that again, here or on the command line, or tick “${RESET_OPTIONS}”`;
  return mend;
}

/** @param {Site} site */
function sitePicker(site) {
  const chosen = new Set();
  let names = [];
  const find = element("input", { type: "search", placeholder: "Find a site", "aria-label": "Find a site", oninput: draw });
  find.addEventListener("keydown", (event) => event.key === "Enter" && event.preventDefault()); // it would deploy
  const matching = () => names.filter((one) => one.includes(find.value.trim().toLowerCase()));
  const all = element("button", { type: "button", onclick: () => (matching().forEach((one) => chosen.add(one)), draw()) }, "Choose all found");
  const none = element("button", { type: "button", onclick: () => (chosen.clear(), draw()) }, "None");
  const count = element("span", { class: "hint", role: "status" });
  const list = element("ul", { class: "site-picker" });
  const tell = () => setText(count, `${plural(chosen.size, "site")} chosen${matching().length > SHOWN_MAX ? `; the first ${SHOWN_MAX} are shown` : ""}`);

  function draw() {
    const box = (name) => element("input", { type: "checkbox", value: name, checked: chosen.has(name), onchange: (event) => (chosen[event.target.checked ? "add" : "delete"](name), tell()) });
    list.replaceChildren(...matching().slice(0, SHOWN_MAX).map((name) => element("li", {}, element("label", {}, box(name), ` ${name}`))));
    tell();
  }

  const end = site.follow("/data/site-names", (answer) => {
    const sorted = answer?.names.toSorted(byName) ?? names;
    if (String(sorted) === String(names)) return;
    names = sorted;
    draw();
  });
  return { element: element("div", { class: "stack" }, element("div", { class: "bar" }, find, all, none), list, count), chosen, end };
}

/**
 * The site's latest deployment, whoever has begun it; `told(isBusy)` learns whether it still runs.
 * @param {Site} site
 */
function progressPanel(site, told) {
  /** @type {Api.PushState} */
  let shown = null;
  const heading = element("h3");
  const state = element("span", { role: "status" });
  const sign = element("button", { type: "button", class: "primary", onclick: publish }, "Sign and publish");
  const cancel = element("button", { type: "button", onclick: () => site.attempt(() => site.post("/data/deploy/cancel", { id: shown.id })) });
  const bar = element("progress", { "aria-label": "Upload" });
  const amount = element("span", { class: "hint" });
  const sending = element("div", { class: "bar" }, bar, amount);
  const lines = element("pre", { tabindex: "0", "aria-label": "Output" });
  const failure = element("p", { class: "problem", role: "alert" });
  const link = element("a");
  const panel = element("section", { class: "panel stack deploying", hidden: true }, element("div", { class: "bar" }, heading, state, element("span", { class: "actions" }, sign, cancel)), sending, lines, failure, link);

  async function publish() {
    const { id, bodies } = shown;
    mine = null;
    sign.disabled = true;
    await site.attempt(async () => {
      await site.sign({ bodies });
      await site.post("/data/deploy/signed", { id });
    });
    sign.disabled = false;
  }

  const end = site.follow("/data/deploy", (answer) => {
    if (!answer) return;
    shown = answer.deployment;
    const isBusy = Boolean(shown) && !["done", "failed"].includes(shown.state);
    told(isBusy);
    panel.hidden = !shown;
    if (!shown) return;
    setText(heading, shown.name);
    setChildren(state, [shown.state === "failed" && shown.is_published ? badge("warning", "published, but not ready everywhere") : badge(...STATES[shown.state])]);
    sign.hidden = shown.state !== "signing";
    cancel.hidden = !isBusy;
    setText(cancel, shown.is_published ? "Stop waiting" : "Cancel");
    sending.hidden = shown.state !== "uploading";
    lines.hidden = !shown.lines.length;
    setText(lines, shown.lines.join("\n"));
    lines.scrollTop = lines.scrollHeight;
    const { what, why, mend = "" } = shown.failure ?? {};
    setText(failure, explanation({ message: what, why, mend: remedyInForm(mend) }));
    link.hidden = !(shown.is_published || shown.state === "done");
    link.href = `#/models/${encodeURIComponent(shown.name)}`;
    setText(link, `Show ${shown.name}`);
    if (shown.state === "signing" && shown.id === mine) publish();
  });

  function uploaded(done, total) {
    Object.assign(bar, { max: total || 1, value: done });
    setText(amount, `${bytes(done)} of ${bytes(total)}`);
  }
  return { element: panel, uploaded, end };
}
