// A form to try a model. It follows from what the model says of itself: tensors, images, files, texts or a conversation.

import { element, explanation, number, setText } from "./elements.js";
import { parseExactly, writeExactly } from "./exact_json.js";
import { scaled, tensorOf, PIXELS, imageShape } from "./image_tensor.js";
import { parsed, problemOf, showAnswer } from "./model_answer.js";
import { languageForm } from "./model_chat.js";

const DEFAULT = "Default version";
const CLASSES_SHOWN_MAX = 12; // about two lines below a field
const ACCEPT = { image: "image/*", audio: "audio/wav,.wav", file: "" };

/**
 * `onDescribed()` is called whenever the default version has told its inputs.
 * @param {Site} site
 */
export function trial(site, name, onDescribed) {
  const version = element("select", { "aria-label": "Version", hidden: true }, element("option", { value: "" }, DEFAULT));
  const fields = element("div", { class: "fields" }, element("p", { class: "hint" }, "Loading the model's inputs …"));
  const label = element("input", { type: "text", id: "trial-label", placeholder: "anywhere", size: 12 });
  const send = element("button", { type: "submit", class: "primary", disabled: true }, "Ask");
  const stop = element("button", { type: "button", disabled: true }, "Stop");
  const missing = element("span", { class: "hint" });
  const told = element("p", { class: "hint", role: "status" });
  const answer = element("div", { class: "answer", "aria-live": "polite" });
  const bar = element("div", { class: "bar", hidden: true }, send, stop, element("span", { class: "choose" }, element("label", { for: "trial-label" }, "May be served in"), label), missing);
  const form = element(
    "form",
    { class: "trial" },
    version,
    fields,
    bar,
    told,
    answer,
  );
  let read = null; // returns {body, headers} of the request
  let beginTurn = null; // of a chat: returns {place, end()} for the next answer
  let metadata = null;
  let known = "";
  let defaultVersion = "";
  let asking = null;
  let described = null; // the version whose form is shown

  async function describe() {
    const mine = (described = version.value);
    send.disabled = true;
    read = null;
    try {
      const found = await site.get(`/data/model/inputs?${query()}`);
      if (described !== mine) return;
      metadata = found;
      const made = formFor(metadata);
      fields.replaceChildren(...made.parts);
      ({ read, beginTurn } = made);
      bar.hidden = false;
      send.disabled = Boolean(asking);
      if (!mine) onDescribed();
    } catch (error) {
      if (described !== mine) return;
      described = null;
      fields.replaceChildren(element("p", { class: "problem" }, explanation(error)));
    }
  }
  const query = () => new URLSearchParams({ name, ...(version.value ? { version: version.value } : {}) });

  // Only looking at the page must not take another model's memory.
  const wake = element("button", { type: "button", class: "wake" }, "Load the model to try it");
  wake.addEventListener("click", () => {
    fields.replaceChildren(element("p", { class: "hint" }, "Loading the model …"));
    describe();
  });
  version.addEventListener("change", describe);
  stop.addEventListener("click", () => asking?.abort());
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    if (send.disabled) return; // Enter in a text field asks, too
    asking = new AbortController();
    send.disabled = true;
    stop.disabled = false;
    answer.replaceChildren();
    answer.setAttribute("aria-busy", "true"); // read aloud once it is whole
    setText(told, "Asking …");
    const began = performance.now();
    const took = () => {
      const ms = performance.now() - began;
      return ms < 1000 ? number(ms, "ms") : number(ms / 1000, "s");
    };
    let turn = null;
    try {
      const { body, headers } = await read();
      turn = beginTurn?.();
      const place = label.value.trim();
      const response = await fetch(`data/model/ask?${query()}`, {
        method: "POST",
        body,
        headers: { ...headers, ...(place ? { "Atoll-Residency": place } : {}) },
        signal: asking.signal,
        redirect: "error", // a proxy's sign-in page is no answer of the model
      });
      const by = response.headers.get("Atoll-Served-By");
      const who = () => `Served ${by ? `by ${by} ` : ""}in ${took()}`;
      if (!response.ok) throw problemOf(await response.text(), response.status);
      await showAnswer(turn?.place ?? answer, response, metadata, (more) => setText(told, [who(), more].filter(Boolean).join(", ")));
    } catch (error) {
      const why = error.name === "AbortError" ? `Stopped after ${took()}` : error instanceof TypeError ? "The site does not respond. Try again later" : explanation(error);
      setText(told, "");
      answer.prepend(element("p", { class: "problem" }, why));
    }
    turn?.end();
    asking = null;
    answer.removeAttribute("aria-busy");
    send.disabled = !read;
    stop.disabled = true;
  });

  return {
    element: form,
    /**
     * Offer these versions; called again whenever they may have changed.
     * @param {Api.ShownVersion[]} rows
     */
    versions(rows) {
      const serving = rows.filter((one) => one.sites.some((place) => ["ready", "failing"].includes(place.state)));
      const now = JSON.stringify(serving.map((one) => one.version));
      if (now !== known) {
        const chosen = version.value;
        const options = serving.map((one) => element("option", { value: one.version }, `Version ${one.version}`));
        version.replaceChildren(element("option", { value: "" }, DEFAULT), ...options);
        version.value = serving.some((one) => one.version === chosen) ? chosen : "";
        version.hidden = serving.length < 2;
        known = now;
      }
      // Another version may take other inputs.
      const usual = serving.find((one) => one.deployed)?.version;
      if (usual && defaultVersion && usual !== defaultVersion && described === "") described = null;
      defaultVersion = usual ?? defaultVersion;
      // A site that restarts serves nothing for a moment: what was entered stays.
      const loadsOnRequest = rows.some((row) => row.follows_demand);
      setText(missing, serving.length || loadsOnRequest ? "" : "No site serves it now.");
      if (!serving.length && loadsOnRequest) {
        if (described === null && !wake.isConnected) fields.replaceChildren(...fields.querySelectorAll(".problem"), wake);
      } else if (!serving.length) {
        send.disabled = true;
        if (!metadata) fields.replaceChildren(element("p", { class: "hint" }, "No site serves it now."));
      } else if (described !== version.value) describe();
      else send.disabled = !read || Boolean(asking);
    },
  };
}

// --- the form ----------------------------------------------------------------------------------
/** @returns {{parts: any[], read: Function, beginTurn?: Function}} */
export function formFor(metadata) {
  const notes = metadata.parameters ?? {};
  if (metadata.platform === "language") return languageForm(parsed(notes.tasks)?.[0] ?? "generate", "upstream" in notes);
  const note = parsed(notes["atoll.names"]);
  const names = note?.inherited ?? note?.predict ?? note; // wrapped, so that older sites do not misread it
  if (takesCsv(names)) return tableRow(names.columns);
  const kinds = metadata.platform?.startsWith("onnx") ? {} : (parsed(notes.inputs) ?? {});
  const optional = metadata.platform?.startsWith("onnx") ? [] : (parsed(notes.optional) ?? []);
  const inputs = metadata.inputs.map((spec, index) => input(spec, kinds[spec.name] ?? "tensor", optional.includes(spec.name), index));
  return {
    parts: inputs.map((one) => one.element),
    async read() {
      const tensors = inputs.filter((one) => one.tensor?.());
      const given = inputs.filter((one) => one.value() !== null);
      return tensors.length ? binary(metadata, given) : multipart(given);
    },
  };
}

function field(id, title, control, hint) {
  return element("div", { class: "field" }, element("label", { for: id }, title), control, hint && element("p", { class: "hint" }, hint));
}

function takesCsv(names) {
  if (!names?.columns?.length || names.tensors_only || names.argument) return false;
  const types = names.columns.map((column) => column.type);
  return !types.includes("image") && types.join() !== "text";
}

/** A field for each column. The row is sent as CSV, so that the site reads each cell by its column's type. */
function tableRow(columns) {
  const cells = columns.map((_, index) => element("input", { type: "text", id: `trial-${index}` }));
  const hint = ({ type, classes }) => (classes?.length && classes.length <= CLASSES_SHOWN_MAX ? classes.filter((name) => name && name !== "*").join(", ") : type);
  const line = (texts) => `${texts.map((text) => `"${text.replaceAll('"', '""')}"`).join(",")}\n`;
  return {
    parts: columns.map((column, index) => field(cells[index].id, column.name, cells[index], hint(column))),
    read: async () => ({ body: line(columns.map((column) => column.name)) + line(cells.map((cell) => cell.value)), headers: { "Content-Type": "text/csv" } }),
  };
}

function input(spec, kind, isOptional, index) {
  const id = `trial-${index}`;
  const title = `${spec.name}${isOptional ? " (optional)" : ""}`;
  if (kind in ACCEPT) {
    const file = element("input", { type: "file", id, accept: ACCEPT[kind] || null, required: !isOptional });
    return { spec, element: field(id, title, file), value: () => file.files[0] ?? null };
  }
  if (kind === "text" || kind === "json") {
    const text = element("textarea", { id, rows: 2, required: !isOptional });
    const hint = kind === "json" ? "JSON, or a text" : null;
    return { spec, element: field(id, title, text, hint), value: () => (text.value || !isOptional ? text.value : null) };
  }
  return tensorInput(spec, id, title, isOptional);
}

function tensorInput(spec, id, title, isOptional) {
  const described = `${spec.datatype} [${spec.shape.join(", ")}]`;
  if (spec.datatype === "BYTES") {
    const text = element("textarea", { id, rows: 2, required: !isOptional });
    return { spec, element: field(id, title, text, described), value: () => (text.value || !isOptional ? text.value : null) };
  }
  const numbers = element("textarea", { id, rows: 3, spellcheck: "false" }, example(spec.shape));
  const plain = field(id, title, numbers, `${described}, as JSON lists`);
  const shape = imageShape(spec);
  if (!shape) return { spec, element: plain, value: () => numbers.value };

  const picture = pictureInput(shape, `${id}-image`, `${title}: an image`, spec);
  const place = element("div", {}, picture.element);
  const other = element("button", { type: "button", class: "link" }, "Type numbers instead");
  let isPicture = true;
  other.addEventListener("click", () => {
    isPicture = !isPicture;
    place.replaceChildren(isPicture ? picture.element : plain);
    setText(other, isPicture ? "Type numbers instead" : "Choose an image instead");
  });
  return { spec, element: element("div", {}, place, other), value: () => numbers.value, tensor: () => (isPicture ? picture : null) };
}

/** Zeros in the tensor's shape, short enough to be edited. */
function example(shape) {
  const sizes = shape.map((size) => (size < 0 ? 1 : size));
  if (sizes.reduce((a, b) => a * b, 1) > 64) return "";
  return JSON.stringify(sizes.reduceRight((inner, size) => Array(size).fill(inner), 0));
}

function pictureInput(shape, id, title, spec) {
  const file = element("input", { type: "file", id, accept: "image/*" });
  const canvas = element("canvas", { width: shape.width, height: shape.height, class: "preview", role: "img", "aria-label": "What the model sees" });
  const pixels = element("select", { id: `${id}-pixels` }, PIXELS.map(([value, text]) => element("option", { value }, text)));
  pixels.value = spec.datatype === "UINT8" ? "255" : "1";
  const paper = canvas.getContext("2d", { willReadFrequently: true });
  paper.fillRect(0, 0, shape.width, shape.height);
  let isFilled = false;
  function clearAll() {
    paper.fillRect(0, 0, shape.width, shape.height);
    file.value = "";
    isFilled = false;
  }
  file.addEventListener("change", async () => {
    if (!file.files[0]) return;
    try {
      await scaled(file.files[0], canvas);
      file.setCustomValidity("");
      isFilled = true;
    } catch {
      file.setCustomValidity("This browser cannot read the image");
      file.reportValidity();
    }
  });
  const isDrawn = shape.channels === 1 && shape.width <= 64;
  if (isDrawn) drawOn(canvas, paper, () => (isFilled = true));
  const clear = element("button", { type: "button", class: "quiet", onclick: clearAll }, "Clear");
  return {
    element: element(
      "div",
      { class: "image-input" },
      canvas,
      element(
        "div",
        {},
        field(id, title, file, `Scaled here to ${shape.width} × ${shape.height}${shape.channels === 1 ? ", grey" : ""}${isDrawn ? "; or draw on the image" : ""}`),
        field(`${id}-pixels`, "Pixels", pixels),
        isDrawn && clear,
      ),
    ),
    read() {
      if (!isFilled) throw new Error(isDrawn ? "Draw something or choose an image first" : "Choose an image first");
      return tensorOf(paper.getImageData(0, 0, shape.width, shape.height).data, shape, pixels.value, spec.datatype);
    },
  };
}

function drawOn(canvas, paper, drawn) {
  canvas.classList.add("drawable");
  let last = null;
  const at = (event) => {
    const box = canvas.getBoundingClientRect();
    return [((event.clientX - box.x) * canvas.width) / box.width, ((event.clientY - box.y) * canvas.height) / box.height];
  };
  canvas.addEventListener("pointerdown", (event) => {
    canvas.setPointerCapture(event.pointerId);
    last = at(event);
  });
  canvas.addEventListener("pointermove", (event) => {
    if (!last) return;
    const next = at(event);
    Object.assign(paper, { strokeStyle: "white", lineWidth: canvas.width / 12, lineCap: "round" });
    paper.beginPath();
    paper.moveTo(...last);
    paper.lineTo(...next);
    paper.stroke();
    last = next;
    drawn();
  });
  for (const name of ["pointerup", "pointercancel"]) canvas.addEventListener(name, () => (last = null));
}

/** A request as `FormData` makes it, except that line breaks in texts are not changed to CR LF. */
function multipart(inputs) {
  const boundary = crypto.getRandomValues(new Uint32Array(4)).join("-");
  const quoted = (name) => `"${name.replace(/["\r\n]/g, encodeURIComponent)}"`;
  const parts = inputs.flatMap((input) => {
    const value = input.value();
    const file = value instanceof File ? `; filename=${quoted(value.name)}\r\nContent-Type: ${value.type || "application/octet-stream"}` : "";
    return [`--${boundary}\r\nContent-Disposition: form-data; name=${quoted(input.spec.name)}${file}\r\n\r\n`, value, "\r\n"];
  });
  return { body: new Blob([...parts, `--${boundary}--\r\n`]), headers: { "Content-Type": `multipart/form-data; boundary=${boundary}` } };
}

/** A request with the images' tensors in binary (Triton's extension for binary data). */
function binary(metadata, inputs) {
  const parts = [];
  const described = inputs.map((one) => {
    const picture = one.tensor?.();
    const { name, datatype } = one.spec;
    if (picture) {
      const { shape, data } = picture.read();
      parts.push(data);
      return { name, datatype, shape, parameters: { binary_data_size: data.byteLength } };
    }
    const values = parseExactly(one.value());
    if (values === null) throw new Error(`${name}: expected JSON lists`);
    const shape = [];
    for (let inner = values; Array.isArray(inner); inner = inner[0]) shape.push(inner.length);
    return { name, datatype, shape, data: [values].flat(Infinity) };
  });
  const outputs = metadata.outputs.map(({ name }) => ({ name, parameters: { binary_data: false } }));
  const header = new TextEncoder().encode(writeExactly({ inputs: described, outputs }));
  return {
    body: new Blob([header, ...parts]),
    headers: { "Content-Type": "application/octet-stream", "Inference-Header-Content-Length": String(header.length) },
  };
}
