// A request for a model to copy, as curl and as Python. The site writes both, as it does for atoll serve.

import { copyButton } from "./actions.js";
import { request } from "./connection.js";
import { choice, element, explanation, setText, withQuery } from "./elements.js";
import { problemOf } from "./model_answer.js";

const LANGUAGES = [["curl", "curl"], ["python", "Python"]];
const SAVE_MS = 10_000;

/**
 * `{element, load()}`. With `token`, the request carries that token; otherwise it can be tested from here.
 * @param {Site} site
 */
export function requestToCopy(site, name, token = "") {
  /** @type {Api.ModelExamples} */
  let told = null;
  let language = "curl";
  const kinds = element("select", { "aria-label": "Kind of request", onchange: draw });
  const code = element("pre", { class: "request-code", tabindex: "0", role: "group", "aria-label": "The request" });
  const files = element("p", { class: "bar" });
  const notes = element("p", { class: "hint" });
  const result = element("p", { role: "status" });
  const problem = element("p", { class: "problem", role: "alert" });
  const tester = element("button", { type: "button", class: "test", hidden: Boolean(token), onclick: test }, "Test it");
  const buttons = element("div", { class: "bar" }, copyButton(() => code.textContent, "Copy the request"), tester, result);
  const bar = element("div", { class: "bar" }, choice("Language", LANGUAGES, language, (one) => ((language = one), draw())), kinds);
  const content = element("div", { class: "stack", hidden: true }, bar, code, buttons, files, notes);
  let isTesting = false;

  function draw() {
    const example = told.examples[kinds.selectedIndex];
    const isCurl = language === "curl";
    const exported = token && isCurl ? `export ${told.token_variable}=${token}\n` : "";
    code.dataset.language = language;
    setText(code, exported + (isCurl ? example.curl : example.python));
    const needed = example.files.filter((file) => code.textContent.includes(file));
    files.hidden = !needed.length;
    files.replaceChildren("It reads your own file, or this sample:", ...needed.map((file) => element("button", { type: "button", class: "link", onclick: () => save(file) }, `Download ${file}`)));
    const setToken = told.token_variable && !exported ? [`Set ${told.token_variable} to `, token ? "the token. " : element("a", { href: "#/applications" }, "an application's token"), token ? "" : ". "] : [];
    const install = isCurl ? "" : `It needs the package ${example.python.includes("from openai") ? "openai" : "requests"}. `;
    notes.replaceChildren(...setToken, install, told.is_local ? "This address works only on the site's own machine." : "");
    setText(result, "");
  }

  /** A model does not tell all that it demands, so the others are tried if the chosen request fails. */
  async function test() {
    if (isTesting) return; // disabling the button would take the focus from it
    isTesting = true;
    const chosen = kinds.selectedIndex;
    setText(result, "Asking …");
    setText(problem, "");
    try {
      const order = [...new Set([chosen, ...told.examples.keys()])];
      const tested = await request("POST", withQuery("/data/model/examples/test", { name }), { order });
      kinds.selectedIndex = tested.index;
      draw();
      if (tested.problem) setText(problem, `Put in your own values. With these made-up ones, the response is: ${problemOf(tested.problem, 400).message}`);
      else setText(result, tested.index === chosen ? "The model answers this request." : "The model refused that request, and answers this one.");
    } catch (error) {
      setText(result, "");
      setText(problem, explanation(error));
    }
    isTesting = false;
  }

  const save = (file) =>
    site.attempt(async () => {
      const query = new URLSearchParams({ name, file, index: String(kinds.selectedIndex) });
      const response = await fetch(`data/model/examples/file?${query}`, { method: "POST", redirect: "error" });
      if (!response.ok) throw problemOf(await response.text(), response.status);
      const url = URL.createObjectURL(await response.blob());
      element("a", { href: url, download: file }).click();
      setTimeout(() => URL.revokeObjectURL(url), SAVE_MS);
    });

  return {
    element: element("div", { class: "request stack" }, content, problem),
    async load() {
      try {
        told = await request("GET", withQuery("/data/model/examples", { name, host: location.hostname, token: token && "yes" }));
      } catch (error) {
        content.hidden = true;
        return setText(problem, explanation(error));
      }
      kinds.replaceChildren(...told.examples.map((one) => element("option", {}, one.title)));
      kinds.hidden = told.examples.length < 2 || !told.examples[0].title; // those that differ only in values are left to the test
      content.hidden = false;
      setText(problem, "");
      return draw();
    },
  };
}
