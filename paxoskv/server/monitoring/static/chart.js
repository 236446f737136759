// A line chart of the last two minutes.

const WINDOW_MS = 120_000;
const GAP_MS = 4000;
const MARGIN = { left: 38, right: 4, top: 15, bottom: 18 };
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

function shape(name, attributes, text = "") {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.textContent = text;
  return element;
}

/** Round up to 1, 2 or 5 times a power of ten. */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= value);
}

export class Chart {
  #svg;
  #samples = [];

  constructor(svg) {
    this.#svg = svg;
    new ResizeObserver(() => this.#draw()).observe(svg);
  }

  /** Add one value for each series. A null leaves a gap. The time of a sample that `includesFailures` is shaded. */
  add(values, includesFailures = false) {
    const time = Date.now();
    this.#samples = [...this.#samples.filter((sample) => sample.time > time - WINDOW_MS), { time, values, includesFailures }];
    this.#draw();
  }

  #draw() {
    const latest = this.#samples.at(-1);
    if (!latest) return;
    const { width, height } = this.#svg.getBoundingClientRect();
    const [left, right, bottom] = [MARGIN.left, width - MARGIN.right, height - MARGIN.bottom];
    const limit = roundUp(Math.max(1, ...this.#samples.flatMap((sample) => sample.values)));
    const x = (time) => right - ((right - left) * (latest.time - time)) / WINDOW_MS;
    const y = (value) => bottom - ((bottom - MARGIN.top) * value) / limit;
    const shading = this.#shading(x, bottom);
    this.#svg.replaceChildren(
      shape("path", { class: "shading", d: shading }),
      shape("text", { class: "key", x: left, y: MARGIN.top - 4 }, shading && "Shaded: failures"),
      ...[0, limit / 2, limit].flatMap((value) => [
        shape("line", { x1: left, x2: right, y1: y(value), y2: y(value) }),
        shape("text", { x: left - 8, y: y(value) + 4, "text-anchor": "end" }, compact.format(value)),
      ]),
      shape("text", { x: left, y: height - 4 }, "2 min ago"),
      shape("text", { x: right, y: height - 4, "text-anchor": "end" }, "now"),
      ...latest.values.map((_, series) => shape("path", { class: `series-${series}`, d: this.#path(series, x, y) })),
    );
  }

  #shading(x, bottom) {
    const boxes = this.#samples.map(({ time, includesFailures }, index) => {
      if (!includesFailures) return "";
      const start = Math.max(this.#samples[index - 1]?.time ?? time, time - GAP_MS);
      return `M${x(start)},${MARGIN.top}H${x(time)}V${bottom}H${x(start)}z`;
    });
    return boxes.join("");
  }

  #path(series, x, y) {
    const steps = this.#samples.map(({ time, values }, index) => {
      if (values[series] === null) return "";
      const previous = this.#samples[index - 1];
      const isJoined = previous && previous.values[series] !== null && time - previous.time < GAP_MS;
      // The empty segment makes an isolated sample visible as a dot.
      return `${isJoined ? "L" : "M"}${x(time)},${y(values[series])}h0`;
    });
    return steps.join("");
  }
}
