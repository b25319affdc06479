// The forms to try a language model: a chat, a text to complete, texts to embed, or documents to rank.

import { choice, element } from "./elements.js";

const WRITING = { temperature: 0.2, max_tokens: 500, stream: true };
const json = (content) => ({ body: JSON.stringify(content), headers: { "Content-Type": "application/json" } });
const lines = (control) => control.value.split("\n").filter((line) => line.trim());

function area(id, title, rows) {
  const control = element("textarea", { id, rows, required: true });
  return [element("div", { class: "field" }, element("label", { for: id }, title), control), control];
}

function chat() {
  let messages = [];
  const log = element("div", { class: "chat", role: "log", "aria-label": "Conversation", tabindex: "0", hidden: true });
  const [part, question] = area("trial-question", "Message", 2);
  const reset = element("button", { type: "button", class: "link new-chat", hidden: true, onclick: startAnew }, "New chat");
  part.append(element("p", { class: "bar hint" }, "Enter sends, Shift+Enter starts a new line.", reset));
  question.addEventListener("keydown", (event) => {
    if (event.key === "Enter" && !event.shiftKey && !event.isComposing) {
      event.preventDefault();
      question.form.requestSubmit();
    }
  });

  // It follows the text as that is written, unless somebody has scrolled up to read.
  let isAtEnd = true;
  log.addEventListener("scroll", () => (isAtEnd = log.scrollHeight - log.scrollTop - log.clientHeight < 40));
  new MutationObserver(() => isAtEnd && (log.scrollTop = log.scrollHeight)).observe(log, { childList: true, subtree: true });

  function startAnew() {
    messages = [];
    log.replaceChildren();
    log.hidden = reset.hidden = true;
    question.focus();
  }

  function beginTurn() {
    const content = question.value;
    const asked = element("p", { class: "turn user text" }, element("span", { class: "unseen" }, "You: "), content);
    const place = element("div", { class: "turn model answer", "aria-busy": "true" });
    log.append(asked, place);
    log.hidden = false;
    reset.hidden = isAtEnd = true;
    question.value = "";
    function end() {
      const written = place.querySelector(".text:not(.hint)")?.textContent;
      place.removeAttribute("aria-busy");
      if (place.textContent) {
        messages.push({ role: "user", content }, { role: "assistant", content: written ?? "" });
      } else {
        asked.remove();
        place.remove();
        question.value ||= content; // it can be sent again
      }
      log.hidden = reset.hidden = !messages.length;
    }
    return { place, end };
  }

  return { parts: [log, part], read: async () => json({ messages: [...messages, { role: "user", content: question.value }], ...WRITING }), beginTurn };
}

function completion() {
  const [part, prompt] = area("trial-prompt", "The beginning of a text", 3);
  return { parts: [part], read: async () => json({ prompt: prompt.value, ...WRITING }) };
}

function embedding() {
  const [part, texts] = area("trial-texts", "Texts, one per line", 4);
  return { parts: [part], read: async () => json({ task: "embedding", input: lines(texts) }) };
}

function rerank() {
  const [first, question] = area("trial-query", "Query", 1);
  const [second, documents] = area("trial-documents", "Documents, one per line", 5);
  return { parts: [first, second], read: async () => json({ task: "rerank", query: question.value, documents: lines(documents) }) };
}

/** `{parts, read(), beginTurn()}`. A base model cannot chat, and only an upstream's server knows its task, so a person chooses. */
export function languageForm(task, isUpstream) {
  if (task === "embedding") return embedding();
  if (task === "rerank") return rerank();
  /** @type {Record<string, {parts: any[], read: Function, beginTurn?: Function}>} */
  const forms = { Chat: chat(), Complete: completion(), ...(isUpstream && { Embed: embedding(), Rerank: rerank() }) };
  let chosen = forms.Chat;
  const place = element("div", { class: "fields" }, chosen.parts);
  const tasks = choice("Task", Object.keys(forms).map((name) => [name, name]), "Chat", (name) => place.replaceChildren(...(chosen = forms[name]).parts));
  return { parts: [tasks, place], read: () => chosen.read(), beginTurn: () => chosen.beginTurn?.() };
}
