// Shows a banner with the time of the last refresh when a live page can no longer refresh itself.
(function () {
  "use strict";
  let lastSuccess = new Date();

  function banner() {
    return document.getElementById("stale");
  }

  function complain(why) {
    const shown = banner();
    if (shown) {
      shown.textContent = "This page has not been refreshed since " + lastSuccess.toISOString().slice(11, 19) + " UTC: " + why;
      shown.hidden = false;
    }
  }

  htmx.config.noSwap.push("4xx", "5xx"); // after an error, the page keeps its old content
  htmx.config.history = false; // a refresh is no step in the browser's history

  document.addEventListener("htmx:after:request", function (event) {
    if (event.detail.ctx.response.raw.ok) {
      lastSuccess = new Date();
      const shown = banner();
      if (shown) {
        shown.hidden = true;
      }
    }
  });

  // A refresh keeps wide tables scrolled to where they were.
  const wideTables = (event) => [...event.detail.ctx.target.querySelectorAll(".tx-scroll")];
  let offsets = [];
  document.addEventListener("htmx:before:swap", (event) => { offsets = wideTables(event).map((table) => table.scrollLeft); });
  document.addEventListener("htmx:after:swap", (event) => wideTables(event).forEach((table, index) => { table.scrollLeft = offsets[index] || 0; }));

  document.addEventListener("htmx:error", (event) =>
    complain(event.detail.ctx?.request.signal.aborted ? "the web server did not answer in time." : "the web server does not answer."));
  document.addEventListener("htmx:response:error", (event) =>
    complain("the web server answered " + event.detail.ctx.response.status + "."));
})();
