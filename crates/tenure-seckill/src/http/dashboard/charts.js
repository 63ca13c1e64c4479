// Builds elements, bars and line charts. Data is only ever inserted as text, never as markup.

const CHART = { width: 290, height: 120, left: 38, right: 6, top: 8, bottom: 18, seconds: 60 };

const formatNumber = value => value.toLocaleString();
const formatTime = ms => new Date(ms).toLocaleString();
const formatClock = ms => new Date(ms).toLocaleTimeString();
const formatSeconds = ms => `${formatNumber(Math.floor(ms / 1000))} s`;
const formatCompact = value => value.toLocaleString("en", { notation: "compact", maximumFractionDigits: 1 });
const sum = values => values.reduce((total, value) => total + value, 0);

function element(name, className, ...children) {
  const node = document.createElement(name);
  if (className) node.className = className;
  node.append(...children);
  return node;
}

function svgElement(name, attributes, ...children) {
  const node = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [attribute, value] of Object.entries(attributes)) node.setAttribute(attribute, value);
  node.append(...children);
  return node;
}

// Shows a text, or hides the element if the text is empty.
function showText(node, text) {
  // A screen reader would announce the same text again.
  if (node.textContent !== text) node.textContent = text;
  node.hidden = !text;
}

const legendOf = series => series.filter(({ label }) => label).map(({ label, color }) => element("span", color, `● ${label}`));

// Returns a table cell with a horizontal bar. Each segment has a color, a value and a label.
function barCell(segments, total) {
  const spans = segments.map(({ color, value, label }) => {
    const span = element("span", color);
    span.style.width = `${total > 0 ? 100 * value / total : 0}%`;
    span.title = `${label}: ${formatNumber(value)}`;
    return span;
  });
  return element("td", "bar-column", element("div", "bar", ...spans));
}

// Returns the smallest of 2, 4, 10, 20, 40 and so on that is at least `value`.
function axisMaximum(value) {
  const magnitude = 10 ** Math.floor(Math.log10(Math.max(value, 2)));
  return [2, 4, 10].map(factor => factor * magnitude).find(maximum => maximum >= value);
}

// Draws one line for each series. `seconds` has one entry per second, oldest first. A null value leaves a gap.
function drawChart(figure, title, seconds, series) {
  const { width, height, left, right, top, bottom } = CHART;
  const maximum = axisMaximum(Math.max(...series.flatMap(({ field }) => seconds.map(second => second[field] ?? 0))));
  const x = index => left + (width - left - right) * index / (seconds.length - 1);
  const y = value => height - bottom - (height - top - bottom) * value / maximum;
  const grid = [0, maximum / 2, maximum].flatMap(value => [
    svgElement("path", { class: "grid", d: `M${left} ${y(value)}H${width - right}` }),
    svgElement("text", { x: left - 5, y: y(value) + 3, "text-anchor": "end" }, formatCompact(value)),
  ]);
  const timeLabels = [
    svgElement("text", { x: left, y: height - 4 }, `${seconds.length} s ago`),
    svgElement("text", { x: width - right, y: height - 4, "text-anchor": "end" }, "now"),
  ];
  const lines = series.map(({ field, color }) => {
    const steps = seconds.map((second, index) => {
      if (second[field] === null) return "";
      const point = `${x(index).toFixed(1)} ${y(second[field]).toFixed(1)}`;
      // A segment of length zero keeps a lone value visible as a dot.
      return index > 0 && seconds[index - 1][field] !== null ? `L${point}` : `M${point}h0`;
    });
    return svgElement("path", { class: `series ${color}`, d: steps.join("") });
  });
  const attributes = { viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": title };
  figure.replaceChildren(
    element("figcaption", "", title, ...legendOf(series)),
    svgElement("svg", attributes, ...grid, ...timeLabels, ...lines),
  );
}

