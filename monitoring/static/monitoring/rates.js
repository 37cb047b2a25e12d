// Draws the cluster page's live charts with uPlot, from the JSON in each refresh.
(function () {
  "use strict";
  // The label and the colour of each line, by the id of the chart's element.
  const LINES = {
    rates: [["Committed", "--tx-committed"], ["Reads", "--tx-read"], ["Aborted", "--tx-aborted"]],
    latency: [["p50", "--tx-committed"], ["p99", "--tx-aborted"]],
  };
  const plots = new Map();

  function colour(name) {
    return getComputedStyle(document.querySelector(".tx")).getPropertyValue(name).trim();
  }

  function clock(at) {
    return new Date(at * 1000).toISOString().slice(11, 19);
  }

  function axis(more) {
    return Object.assign({
      stroke: () => colour("--tx-subtle"),
      grid: { stroke: () => colour("--tx-line"), width: 1 },
      ticks: { show: false },
      font: "11px Inter, sans-serif",
    }, more);
  }

  function series(label, name, hasPoints) {
    return {
      label: label, stroke: () => colour(name), width: 2, points: { show: hasPoints, size: 4 },
      value: (_, value) => (value === null || value === undefined ? "–" : String(value)),
    };
  }

  function options(width, id) {
    return {
      width: width,
      height: 220,
      cursor: { y: false, drag: { x: false, y: false } },
      scales: { y: { range: (_, least, most) => [0, Math.max(5, Math.ceil(most * 1.15))] } },
      axes: [axis({ size: 32, space: 80, values: (_, splits) => splits.map(clock) }), axis({ size: 52 })],
      series: [
        { value: (_, at) => (at ? clock(at) : "–"), label: "At" },
        // Latency has gaps, and a value between two gaps makes no line.
        ...LINES[id].map(([label, name]) => series(label, name, id === "latency")),
      ],
    };
  }

  function drawChart(id) {
    const place = document.getElementById(id);
    const data = document.getElementById(id + "-data");
    if (!place || !data || typeof uPlot === "undefined") {
      return;
    }
    const columns = JSON.parse(data.textContent);
    if (columns[0].length < 2) {  // one point gives no time axis
      return;
    }
    const plot = plots.get(id);
    if (!plot || !place.contains(plot.root)) {
      place.replaceChildren();
      plots.set(id, new uPlot(options(place.clientWidth, id), columns, place));
    } else {
      plot.setData(columns);
    }
  }

  function draw() {
    Object.keys(LINES).forEach(drawChart);
  }

  document.addEventListener("DOMContentLoaded", draw);
  document.addEventListener("htmx:after:settle", draw);
  window.addEventListener("resize", function () {
    plots.forEach(function (plot, id) {
      const place = document.getElementById(id);
      if (place) {
        plot.setSize({ width: place.clientWidth, height: 220 });
      }
    });
  });
  // The theme switch changes a class on the root element, and a redraw picks up the new colours.
  new MutationObserver(() => plots.forEach((plot) => plot.redraw())).observe(document.documentElement, { attributeFilter: ["class"] });
})();
