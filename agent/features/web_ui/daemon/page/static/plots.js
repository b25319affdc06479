// Plots drawn as SVG, each with its figures in a table behind it.

import { clock, day, element, number, setChildren, setText, svg, table } from "./elements.js";

const HEIGHT = 212;
const MARGIN = { top: 10, right: 12, bottom: 38, ticks: 22, left: 52 }; // ticks: the bottom without the name of the axis
const COLOURS = 8;
const TICK = new Intl.NumberFormat("en", { maximumSignificantDigits: 6 }); // 0.9925 and 0.993 must differ
const LARGE_TICK = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 }); // seven digits do not fit

/** Round numbers between two limits, about `count` of them. */
export function ticks(low, high, count = 4) {
  const span = high - low || 1;
  const rough = span / count;
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = [1, 2, 5, 10].map((one) => one * power).find((one) => one >= rough);
  const found = [];
  for (let at = Math.ceil(low / step) * step; at <= high + step / 1e6; at += step) found.push(Number(at.toPrecision(12)));
  return found;
}

const TIME_STEPS_S = [60, 120, 300, 600, 900, 1800, 3600, 7200, 10_800, 21_600, 43_200, 86_400, 172_800, 432_000, 864_000, 2_592_000, 5_184_000, 10_368_000];

/** Round local times between two Unix times, at most `count` of them, each with its label. */
function timeTicks(low, high, count) {
  const step = TIME_STEPS_S.find((one) => (high - low) / one < count) ?? TIME_STEPS_S.at(-1);
  const east = (at) => -60 * new Date(1000 * at).getTimezoneOffset();
  const found = [];
  for (let local = Math.ceil((low + east(low)) / step) * step; local - east(high) <= high; local += step) {
    const at = local - east(local - east(low));
    found.push([at, local % 86_400 ? clock(at) : day(at).slice(0, -5)]);
  }
  return found;
}

const BAND = { widthMin: 3, bar: 5 }; // a short time stays visible in a long one
let hatchings = 0; // numbers the patterns, whose ids must differ

/** Marks the time `{kind, since, until}`: an alarm is shaded below a bar, a failure is a bar on the axis, and a gap is hatched. */
function bandFigures({ kind, since, until }, toX, axis, hatching) {
  const across = { x: toX(since), width: Math.max(toX(until) - toX(since), BAND.widthMin) };
  const whole = { ...across, class: `time-band ${kind}`, y: MARGIN.top, height: axis - MARGIN.top };
  if (kind === "gap") return [svg("rect", { ...whole, fill: `url(#${hatching})` })];
  if (kind === "failure") return [svg("rect", { ...whole, y: axis, height: BAND.bar })];
  return [svg("rect", whole), svg("rect", { ...across, class: "time-band-cap", y: MARGIN.top - BAND.bar, height: BAND.bar })];
}

const hatchingPattern = (id) =>
  svg("pattern", { id, width: 6, height: 6, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)" }, svg("line", { class: "hatching", x1: 3, x2: 3, y2: 6 }));

/**
 * Lines over a common x axis. `update([{name, points: [[x, y], ...]}])` draws them; y may be null for a gap.
 * Options: title, x and y (names of the axes, with units), low and high (fixed limits of y), height, isTime (x is Unix time),
 * isExact (six digits instead of three), empty (shown without figures), firstColour (of the first line).
 * A second argument of `update` may fix the `range` of x as [left, right], and give `bands`.
 * @param {Record<string, any>} options
 */
export function lineChart({ title, x, y, low, high, height = HEIGHT, isTime = false, isExact = false, empty = "No data yet", firstColour = 0 }) {
  const showX = isTime ? (at) => `${day(at).slice(0, -5)} ${clock(at)}` : number;
  const showY = (value) => (isExact && Number.isFinite(value) ? TICK.format(value) : number(value));
  let series = [];
  let [range, bands] = [[], []];
  const hatching = `hatching-${(hatchings += 1)}`;
  let width = 0;
  const picture = svg("svg", { role: "img", "aria-label": title, height });
  const legend = element("ul", { class: "legend" });
  const note = element("p", { class: "reading", "aria-hidden": "true" });
  const figures = element("details", {}, element("summary", {}, "Values"));
  const figure = element(
    "figure",
    { class: "plot" },
    element("figcaption", {}, title),
    element("div", { class: "drawing" }, picture, note),
    legend,
    figures,
  );
  let scale = null;
  let shown = null; // {names, table} while the figures are open

  function draw() {
    if (!width) return;
    const points = series.flatMap((one) => one.points.filter(([, value]) => value !== null));
    picture.setAttribute("viewBox", `0 0 ${width} ${height}`);
    if (!points.length) {
      scale = null;
      picture.replaceChildren(svg("text", { class: "empty", x: width / 2, y: height / 2 }, empty));
      return;
    }
    const xs = series.flatMap((one) => one.points.map(([at]) => at));
    const ys = points.map(([, value]) => value);
    const yTicks = ticks(low ?? Math.min(...ys), high ?? Math.max(...ys));
    if (yTicks.length > 1 && yTicks.at(-1) < Math.max(...ys)) yTicks.push(2 * yTicks.at(-1) - yTicks.at(-2));
    const limits = {
      left: range[0] ?? Math.min(...xs),
      right: Math.max(range[1] ?? -Infinity, ...xs),
      low: Math.min(low ?? Infinity, yTicks[0], ...ys),
      high: Math.max(high ?? -Infinity, yTicks.at(-1), ...ys),
    };
    const across = width - MARGIN.left - MARGIN.right;
    const axis = height - (isTime ? MARGIN.ticks : MARGIN.bottom);
    const down = axis - MARGIN.top;
    const toX = (at) => MARGIN.left + (across * (at - limits.left)) / (limits.right - limits.left || 1);
    const toY = (value) => MARGIN.top + down * (1 - (value - limits.low) / (limits.high - limits.low || 1));
    scale = { toX, xs: [...new Set(xs)].sort((a, b) => a - b) };
    const xTicks = isTime
      ? timeTicks(limits.left, limits.right, Math.max(2, across / 60))
      : ticks(limits.left, limits.right, Math.max(5, Math.floor(width / 110)))
          .filter((at) => at <= limits.right && (Number.isInteger(at) || !xs.every(Number.isInteger)))
          .map((at) => [at, TICK.format(at)]);
    const marked = bands.filter((band) => band.until >= limits.left).map((band) => ({ ...band, since: Math.max(band.since, limits.left) }));
    picture.replaceChildren(
      ...(marked.length ? [hatchingPattern(hatching), ...marked.flatMap((band) => bandFigures(band, toX, axis, hatching))] : []),
      svg(
        "g",
        { class: "grid" },
        yTicks.map((at) => [
          svg("line", { x1: MARGIN.left, x2: width - MARGIN.right, y1: toY(at), y2: toY(at) }),
          svg("text", { x: MARGIN.left - 6, y: toY(at) + 4, "text-anchor": "end" }, (Math.abs(at) < 1e6 ? TICK : LARGE_TICK).format(at)),
        ]).flat(),
        xTicks.map(([at, label]) => svg("text", { x: Math.min(toX(at), width - 3.5 * label.length), y: axis + 16, "text-anchor": "middle" }, label)),
        !isTime && svg("text", { x: MARGIN.left + across / 2, y: height - 4, "text-anchor": "middle" }, x),
      ),
      ...series.map((one, index) =>
        svg("path", { class: `series s${(firstColour + index) % COLOURS}`, d: path(one.points, toX, toY) }),
      ),
      ...series.flatMap((one, index) =>
        one.points.filter(isAlone).map(([at, value]) => svg("circle", { class: `series s${(firstColour + index) % COLOURS}`, cx: toX(at), cy: toY(value), r: 2.5 })),
      ),
      svg("line", { class: "cursor", y1: MARGIN.top, y2: axis, x1: -9, x2: -9 }),
    );
  }

  function read(event) {
    if (!scale) return;
    const at = event.offsetX;
    const nearest = scale.xs.reduce((best, one) => (Math.abs(scale.toX(one) - at) < Math.abs(scale.toX(best) - at) ? one : best));
    const cursor = picture.querySelector(".cursor");
    cursor.setAttribute("x1", scale.toX(nearest));
    cursor.setAttribute("x2", scale.toX(nearest));
    const values = series
      .map((one) => [one.name, one.points.find(([where]) => where === nearest)?.[1]])
      .filter(([, value]) => value !== null && value !== undefined);
    setText(note, `${isTime ? "" : `${x} `}${showX(nearest)}: ${values.slice(0, 8).map(([name, value]) => `${name} ${showY(value)}`).join(", ")}`);
  }

  picture.addEventListener("pointermove", read);
  picture.addEventListener("pointerleave", () => {
    picture.querySelector(".cursor")?.setAttribute("x1", -9);
    picture.querySelector(".cursor")?.setAttribute("x2", -9);
    setText(note, "");
  });
  figures.addEventListener("toggle", fillTable);

  /** The table stays while the same lines are shown, and so do its order and how far somebody has scrolled. */
  function fillTable() {
    if (!figures.open) return;
    const names = series.map((one) => one.name);
    if (shown?.names.join("\n") !== names.join("\n")) {
      shown?.table.element.remove();
      const columns = [x, ...names].map((name, index) => ({ title: name, numeric: true, value: (row) => row[index], show: (row) => (index ? showY : showX)(row[index]) }));
      shown = { names, table: table({ caption: `${title}, ${y}`, key: ([at]) => at, columns }) };
      figures.append(shown.table.element);
    }
    const values = series.map((one) => new Map(one.points));
    const xs = new Set(values.flatMap((one) => [...one.keys()]));
    shown.table.update([...xs].map((at) => [at, ...values.map((one) => one.get(at))]));
  }

  new ResizeObserver(([entry]) => {
    const found = Math.round(entry.contentRect.width);
    if (found === width) return;
    width = found;
    draw();
  }).observe(picture.parentNode ?? picture);

  return {
    element: figure,
    update(given, more = {}) {
      series = given;
      [range, bands] = [more.range ?? [], more.bands ?? []];
      setChildren(legend, series.length > 1 || isTime ? series.map((one, index) => element("li", { class: `s${(firstColour + index) % COLOURS}` }, one.name)) : []);
      draw();
      fillTable();
    },
  };
}

/** Whether a point has no neighbour to which a line could lead. */
const isAlone = ([, value], index, points) => value !== null && (points[index - 1]?.[1] ?? points[index + 1]?.[1] ?? null) === null;

function path(points, toX, toY) {
  let isPen = false;
  return points
    .map(([at, value]) => {
      if (value === null) {
        isPen = false;
        return "";
      }
      const step = `${isPen ? "L" : "M"}${toX(at).toFixed(1)} ${toY(value).toFixed(1)}${isPen ? "" : "h0"}`; // alone, it is a dot
      isPen = true;
      return step;
    })
    .join("");
}

/** A small line without axes, for a table's cell. `label` tells its content in words. */
export function sparkline(values, label, width = 80, height = 18) {
  const known = values.filter((one) => one !== null);
  const top = Math.max(...known, 0) || 1;
  const points = values.map((value, index) => [index, value]);
  const toX = (at) => 1 + ((width - 2) * at) / Math.max(values.length - 1, 1);
  const toY = (value) => height - 1.5 - ((height - 3) * value) / top;
  return svg(
    "svg",
    { class: "sparkline", role: "img", "aria-label": label, width, height, viewBox: `0 0 ${width} ${height}` },
    svg("path", { class: "series s0", d: path(points, toX, toY) }),
  );
}

/**
 * A chart without axes that fills the width of its place. Each of `lines` has a value for each step, or null for a gap; the
 * first is shaded. The lower edge is zero, and the upper one the highest value.
 */
export function areaChart(lines, label) {
  const [width, height] = [300, 60];
  const top = Math.max(...lines.flat(), 0) || 1;
  const toX = (at) => (width * at) / (lines[0].length - 1);
  const toY = (value) => height * (1 - value / top);
  const drawn = lines.map((values) => values.map((value, index) => [index, value]));
  const runs = path(drawn[0], toX, toY).split("M").slice(1);
  const area = runs.map((run) => `M${run}V${height}H${parseFloat(run)}z`).join("");
  const dots = (points) => points.filter(isAlone).map(([at, value]) => `M${toX(at)} ${toY(value)}h0`).join("");
  return svg(
    "svg",
    { class: "area-chart", role: "img", "aria-label": label, viewBox: `0 0 ${width} ${height}`, preserveAspectRatio: "none" },
    svg("path", { class: "area s0", d: area }),
    drawn.flatMap((points, index) => [svg("path", { class: `series s${index}`, d: path(points, toX, toY) }), svg("path", { class: `series dots s${index}`, d: dots(points) })]),
  );
}

/** A bar that is full at 1; the text beside it tells the figure. */
export function shareBar(share) {
  const width = Math.max(0, Math.min(1, share || 0)) * 100;
  return svg(
    "svg",
    { class: "share", "aria-hidden": "true", viewBox: "0 0 100 8", preserveAspectRatio: "none" },
    svg("rect", { class: "whole", width: 100, height: 8 }),
    svg("rect", { class: "part", width, height: 8 }),
  );
}
