// Draws the charts of the history page with uPlot, from the JSON that the page and each refresh bring.
(function () {
  "use strict";
  const HEIGHT = 200;
  const COLOURS = ["#2b8ad6", "#1fa37a", "#d08a0b", "#9a6be0", "#7f8b99", "#16aec4", "#8f9a1d", "#c773b0"];
  const plots = new Map();
  let data = null;

  const themed = (name) => () => getComputedStyle(document.querySelector(".tx")).getPropertyValue(name).trim();
  const iso = (at) => new Date(at * 1000).toISOString();

  // Formats a value with its unit, as `format_value` in monitoring/history/series.py does.
  function text(unit, value) {
    if (value === null || value === undefined) {
      return "–";
    }
    if (unit === "state") {
      return data.states[value] || "";
    }
    const [scale, suffix] = data.units[unit].find(([least]) => value >= least) || data.units[unit].at(-1);
    return Number((value / scale).toPrecision(3)) + suffix;
  }

  function axis(more) {
    const grid = { stroke: themed("--tx-line"), width: 1 };
    return { stroke: themed("--tx-subtle"), grid, ticks: { show: false }, font: "11px Inter, sans-serif", ...more };
  }

  // Shades the usual range of each visible line, and puts a dot on its unusual values.
  function annotate(plot, chart) {
    const pen = plot.ctx;
    const x = (at) => Math.round(plot.valToPos(data.times[at], "x", true));
    const y = (value) => Math.round(plot.valToPos(value, "y", true));
    pen.save();
    pen.beginPath();
    pen.rect(plot.bbox.left, plot.bbox.top, plot.bbox.width, plot.bbox.height + 4);
    pen.clip();
    chart.lines.forEach(function (line, number) {
      if (!plot.series[number + 1].show) {
        return;
      }
      pen.fillStyle = COLOURS[number] + "18";
      line.highs.slice(0, -1).forEach(function (high, at) {
        if (high !== null) {
          pen.fillRect(x(at), y(high), x(at + 1) - x(at), y(line.lows[at]) - y(high));
        }
      });
      pen.fillStyle = themed("--tx-aborted")();
      for (const at of line.unusual.filter((at) => line.values[at] !== null)) {
        pen.beginPath();
        pen.arc(x(at), y(line.values[at]), 3 * devicePixelRatio, 0, 2 * Math.PI);
        pen.fill();
      }
    });
    pen.restore();
  }

  // Returns the positions of the values between two gaps. They have no line, so they need a point.
  function isolated(values) {
    return [...values.keys()].filter((at) => values[at] !== null && (values[at - 1] ?? values[at + 1] ?? null) === null);
  }

  function options(chart, width, hidden) {
    const tick = (at) => (at % 86400 ? iso(at).slice(11, 16) : iso(at).slice(5, 10));
    const least = { state: 3.3, count: 4 }[chart.unit] || 0;
    const steps = chart.unit === "bytes" ? { incrs: Array.from({ length: 40 }, (_, power) => 2 ** (20 + power)) } : {};
    return {
      width,
      height: HEIGHT,
      tzDate: (at) => uPlot.tzDate(new Date(at * 1000), "Etc/UTC"),
      cursor: { y: false, drag: { x: false, y: false, click() {} }, sync: { key: "history" } },
      scales: { x: { range: data.range }, y: { range: (_, low, high) => [0, Math.max(least, chart.unit === "state" ? 0 : high * 1.4) || 1] } },
      axes: [
        axis({ size: 28, space: 60, values: (_, splits) => splits.map(tick) }),
        axis({ size: 64, values: (_, splits) => splits.map((value) => text(chart.unit, value)), ...steps }),
      ],
      series: [
        { label: "At", value: (_, at) => (at ? iso(at).slice(5, 19).replace("T", " ") : "end") },
        ...chart.lines.map((line, number) => ({
          label: line.label,
          show: !hidden.includes(line.label),
          stroke: COLOURS[number],
          width: 1.5,
          points: { show: false, size: 4, filter: () => isolated(line.values) },
          value: (_, value, series, at) => text(chart.unit, at === null ? line.values.at(-1) : value),
        })),
      ],
      hooks: { draw: [(plot) => annotate(plot, chart)] },
    };
  }

  function drawChart(chart) {
    const place = document.getElementById("chart-" + chart.name);
    const old = plots.get(place);
    const hidden = old ? old.series.filter((line) => !line.show).map((line) => line.label) : [];
    old?.destroy();
    plots.delete(place);
    place.textContent = chart.lines.length ? "" : "No values were recorded in this time.";
    if (chart.lines.length) {
      const columns = [data.times, ...chart.lines.map((line) => line.values)];
      const plot = new uPlot(options(chart, place.clientWidth, hidden), columns, place);
      plot.over.addEventListener("click", function (event) {
        const at = data.times[plot.posToIdx(event.offsetX)];
        location.assign(document.getElementById("open-minute").action + "?at=" + iso(at).slice(0, 16));
      });
      plots.set(place, plot);
    }
  }

  // A chart is drawn when it comes near the window. Drawing all of them would delay the first ones.
  const nearby = new IntersectionObserver(function (entries) {
    for (const { target } of entries.filter((entry) => entry.isIntersecting)) {
      nearby.unobserve(target);
      drawChart(data.charts.find((chart) => target.id === "chart-" + chart.name));
    }
  }, { rootMargin: "300px" });

  function draw() {
    data = JSON.parse(document.getElementById("history-data").textContent);
    nearby.disconnect();
    document.querySelectorAll(".tx-chart").forEach((place) => nearby.observe(place));
  }

  document.addEventListener("DOMContentLoaded", draw);
  document.addEventListener("htmx:after:settle", draw);
  new ResizeObserver(function () {
    plots.forEach((plot, place) => plot.width !== place.clientWidth && plot.setSize({ width: place.clientWidth, height: HEIGHT }));
  }).observe(document.querySelector(".tx-charts"));
  // The theme switch changes a class of the root element.
  new MutationObserver(() => plots.forEach((plot) => plot.redraw(false))).observe(document.documentElement, { attributeFilter: ["class"] });
})();
