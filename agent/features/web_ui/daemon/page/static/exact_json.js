// Reads and writes JSON without changing a number. JavaScript's own rounds 9007199254740993, and refuses NaN.

const TOKENS = /"[^"\\]*(?:\\.[^"\\]*)*"|-?(?:NaN|Infinity|(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][-+]?\d+)?)/g;
// Such a number passes through JavaScript's JSON as a text with this beginning, which no other text can know.
const MARK = `${crypto.getRandomValues(new Uint32Array(4)).join("-")}:`;
const MARKED = new RegExp(`"${MARK}([^"]*)"`, "g");

/** A number as it was written. */
export class ExactNumber {
  constructor(text) {
    this.text = text;
  }

  toString() {
    return this.text;
  }

  toJSON() {
    return MARK + this.text;
  }
}

const significantDigits = (text) => text.replace(/[eE].*|\D/g, "").replace(/^0+|0+$/g, "");
const fitsNumber = (text) => Number.isFinite(Number(text)) && significantDigits(String(Number(text))) === significantDigits(text);

/** The value of a JSON text, with an `ExactNumber` where a number would change; null if it is no JSON. */
export function parseExactly(text) {
  try {
    const marked = text.replace(TOKENS, (token) => (token.startsWith('"') || fitsNumber(token) ? token : `"${MARK}${token}"`));
    return JSON.parse(marked, (_, value) => (typeof value === "string" && value.startsWith(MARK) ? new ExactNumber(value.slice(MARK.length)) : value));
  } catch {
    return null;
  }
}

/** The inverse of `parseExactly`. */
export const writeExactly = (value, indent = 0) => JSON.stringify(value, null, indent).replace(MARKED, "$1");
