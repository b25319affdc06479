// The search. Enter in the field leads to search.html#q=WORDS, which alone loads INDEX, the text of all sections.
// Words match anywhere, also within names such as `sites_min` or `--patience`, and a section must have all of them.

const RESULTS_MAX = 30; // nobody reads further
const EXCERPT_CHARS = 240;
const TITLE_WEIGHT = 2; // a word in a heading counts more than any number of them in the text
const USUAL_CHARS = 1500; // of a section; longer ones need more matches for the same score

const field = document.getElementById("search-words");
const results = document.getElementById("search-results");

function element(tag, ...children) {
  const made = document.createElement(tag);
  made.append(...children);
  return made;
}

/** How well a section fits the words; 0 if it lacks one. */
function score(section, words) {
  const [title, page, text] = [section.title, section.page, section.text].map((one) => one.toLowerCase());
  const scores = words.map((word) => {
    const count = text.split(word).length - 1;
    return TITLE_WEIGHT * title.includes(word) + page.includes(word) + count / (count + 1 + text.length / USUAL_CHARS);
  });
  if (scores.includes(0)) return 0;
  return scores.reduce((sum, one) => sum + one, 0) + text.includes(words.join(" "));
}

/** The text around the first word, with all words marked. */
function excerpt(text, words) {
  const found = text.toLowerCase().indexOf(words[0]);
  const begin = text.lastIndexOf(" ", found - EXCERPT_CHARS / 3) + 1;
  const pattern = new RegExp(`(${words.map((word) => word.replace(/[^\w]/g, "\\$&")).join("|")})`, "i");
  const parts = text.slice(begin, begin + EXCERPT_CHARS).split(pattern);
  const marked = parts.map((part, place) => (place % 2 ? element("mark", part) : part));
  return element("p", begin ? "… " : "", ...marked, begin + EXCERPT_CHARS < text.length ? " …" : "");
}

function search() {
  const words = field.value.toLowerCase().split(/\s+/).filter(Boolean);
  const scored = words.length ? INDEX.map((section) => [score(section, words), section]) : [];
  const found = scored.filter(([points]) => points).sort(([one], [other]) => other - one);
  const items = found.slice(0, RESULTS_MAX).map(([, section]) => {
    const link = element("a", section.page === section.title ? section.page : `${section.page} › ${section.title}`);
    link.href = section.location;
    return element("li", link, excerpt(section.text, words));
  });
  results.replaceChildren(...items);
  const count = found.length === 1 ? "1 section has" : `${found.length || "No"} sections have`;
  document.getElementById("search-count").textContent = words.length ? `${count} these words.` : "";
}

const asAnchor = () => `#${new URLSearchParams({ q: field.value })}`;

if (results) {
  field.value = new URLSearchParams(location.hash.slice(1)).get("q") ?? "";
  field.focus();
  field.addEventListener("input", () => {
    history.replaceState(null, "", asAnchor());
    search();
  });
  search();
} else {
  field.addEventListener("keydown", (event) => {
    if (event.key === "Enter") location.href = field.dataset.page + asAnchor();
  });
}
