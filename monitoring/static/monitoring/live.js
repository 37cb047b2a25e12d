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

  document.addEventListener("htmx:afterRequest", function (event) {
    if (event.detail.successful) {
      lastSuccess = new Date();
      const shown = banner();
      if (shown) {
        shown.hidden = true;
      }
    }
  });

  // A refresh keeps wide tables scrolled to where they were.
  const wideTables = (event) => [...event.detail.target.querySelectorAll(".tx-scroll")];
  let offsets = [];
  document.addEventListener("htmx:beforeSwap", (event) => { offsets = wideTables(event).map((table) => table.scrollLeft); });
  document.addEventListener("htmx:afterSwap", (event) => wideTables(event).forEach((table, index) => { table.scrollLeft = offsets[index] || 0; }));

  document.addEventListener("htmx:sendError", () => complain("the web server does not answer."));
  document.addEventListener("htmx:timeout", () => complain("the web server did not answer in time."));
  document.addEventListener("htmx:responseError", (event) =>
    complain("the web server answered " + event.detail.xhr.status + "."));
})();
