// Has the browser save a table with exact cells, by the rules of `--csv` and `--spreadsheet`.

import { element } from "./elements.js";

/** In many locales a semicolon begins a cell, whatever the quotes say. */
const FORMULA = /(^|[;\t\r\n])[\s"]*[=+\-@\uff1d\uff0b\uff0d\uff20]./s;
const SIGNED_NUMBER = /^[+-]\d+([.,]\d+)?(e[+-]?\d+)?$/i;
/** What XML cannot hold, and what a reader would take for the code of such a character. */
const NEEDS_CODE = /[^\t\n\r -\ud7ff\ue000-\ufffd\u{10000}-\u{10ffff}]|_(?=x[\dA-Fa-f]{4}_)/gu;
const SCHEMAS = "http://schemas.openxmlformats.org";
const MAIN = `${SCHEMAS}/spreadsheetml/2006/main`;
const RELATIONSHIPS = `${SCHEMAS}/officeDocument/2006/relationships`;
const TYPE = "application/vnd.openxmlformats-officedocument.spreadsheetml";

/** `name` has no extension. */
export function saveTable(name, titles, lines, isWorkbook) {
  const rows = [titles, ...lines];
  const formula = !isWorkbook && rows.flat().find((cell) => typeof cell === "string" && FORMULA.test(cell) && !SIGNED_NUMBER.test(cell));
  if (formula) {
    alert(`CSV cannot hold "${formula}", because a spreadsheet would run it as a formula. Download the Excel workbook.`);
    return;
  }
  const url = URL.createObjectURL(isWorkbook ? workbookOf(rows) : csvOf(rows));
  element("a", { href: url, download: `${name}.${isWorkbook ? "xlsx" : "csv"}` }).click();
  setTimeout(() => URL.revokeObjectURL(url), 10_000);
}

function csvOf(rows) {
  const quote = (text) => (/[",\r\n]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text);
  return new Blob([rows.map((row) => row.map((cell) => quote(String(cell ?? ""))).join(",")).join("\r\n")], { type: "text/csv" });
}

function workbookOf(rows) {
  const relationship = (type, target) =>
    `<Relationships xmlns="${SCHEMAS}/package/2006/relationships"><Relationship Id="rId1" Type="${RELATIONSHIPS}/${type}" Target="${target}"/></Relationships>`;
  const sheet = rows.map((row) => `<row>${row.map(cellOf).join("")}</row>`).join("");
  const parts = {
    "[Content_Types].xml": `<Types xmlns="${SCHEMAS}/package/2006/content-types">
<Default Extension="rels" ContentType="application/vnd.openxmlformats-package.relationships+xml"/>
<Override PartName="/xl/workbook.xml" ContentType="${TYPE}.sheet.main+xml"/>
<Override PartName="/xl/worksheets/sheet1.xml" ContentType="${TYPE}.worksheet+xml"/></Types>`,
    "_rels/.rels": relationship("officeDocument", "xl/workbook.xml"),
    "xl/workbook.xml": `<workbook xmlns="${MAIN}" xmlns:r="${RELATIONSHIPS}"><sheets><sheet name="Sheet1" sheetId="1" r:id="rId1"/></sheets></workbook>`,
    "xl/_rels/workbook.xml.rels": relationship("worksheet", "worksheets/sheet1.xml"),
    "xl/worksheets/sheet1.xml": `<worksheet xmlns="${MAIN}"><sheetData>${sheet}</sheetData></worksheet>`,
  };
  return new Blob(zipOf(parts), { type: `${TYPE}.sheet` });
}

function cellOf(cell) {
  if (cell === null || cell === undefined || cell === "") return "<c/>";
  if (Number.isFinite(cell)) return `<c><v>${cell}</v></c>`;
  const text = String(cell)
    .replace(NEEDS_CODE, (found) => `_x${found.charCodeAt(0).toString(16).padStart(4, "0")}_`)
    .replace(/[&<>\r]/g, (found) => `&#${found.charCodeAt(0)};`);
  return `<c t="inlineStr"><is><t xml:space="preserve">${text}</t></is></c>`;
}

/** Returns the pieces of a ZIP file without compression. */
function zipOf(texts) {
  const encoder = new TextEncoder();
  const [files, directory] = [[], []];
  let offset = 0;
  for (const [path, text] of Object.entries(texts)) {
    const [name, data] = [encoder.encode(path), encoder.encode(text)];
    // The version, flags, method, time and date; then the checksum and both sizes; then the lengths of name and extra field.
    const common = [...shorts(20, 0, 0, 0, 0x21), ...longs(crc32(data), data.length, data.length), ...shorts(name.length, 0)];
    const head = Uint8Array.from([...longs(0x04034b50), ...common, ...name]);
    directory.push(...longs(0x02014b50), ...shorts(20), ...common, ...shorts(0, 0, 0), ...longs(0, offset), ...name);
    files.push(head, data);
    offset += head.length + data.length;
  }
  const count = Object.keys(texts).length;
  const end = [...longs(0x06054b50), ...shorts(0, 0, count, count), ...longs(directory.length, offset), ...shorts(0)];
  return [...files, Uint8Array.from([...directory, ...end])];
}

const shorts = (...numbers) => numbers.flatMap((number) => [number & 0xff, (number >>> 8) & 0xff]);
const longs = (...numbers) => numbers.flatMap((number) => shorts(number, number >>> 16));

function crc32(data) {
  let crc = ~0;
  for (const byte of data) {
    crc ^= byte;
    for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0xedb88320 : 0);
  }
  return ~crc;
}
