// Makes every page of the admin work with the keyboard alone.
(function () {
  "use strict";
  const FOCUSABLE = "a[href], button, input, select, textarea, summary";
  const CLICKABLE = ":is(span, div, a:not([href]), h2)[x-on\\:click]:not(:empty)";

  // The theme's switches for the menu, the filters and the user's links react to the mouse only.
  function makeButton(element) {
    element.tabIndex = 0;
    element.setAttribute("role", "button");
    if (element.getAttribute("x-on:click").startsWith("sidebar")) {
      element.setAttribute("aria-label", "Show or hide the menu");
    }
    element.addEventListener("keydown", function (event) {
      if (event.target === element && (event.key === "Enter" || event.key === " ")) {
        event.preventDefault();
        element.click();
      }
    });
  }

  document.addEventListener("DOMContentLoaded", function () {
    document.querySelectorAll(CLICKABLE).forEach(makeButton);
    const content = document.getElementById("content");
    if (content && document.getElementById("nav-sidebar")) {
      content.tabIndex = -1;
      const link = { href: "#content", className: "tx-skip", textContent: "Skip to content" };
      document.body.prepend(Object.assign(document.createElement("a"), link));
    }
  });

  // A refresh replaces the focused element. The focus moves to the same element of the new content, if there is one:
  // it must never land on a button that acts on something else.
  const identity = (element) => [element.getAttribute("href") || element.outerHTML, element.form?.getAttribute("action")].join();
  const twins = (part, wanted) => [...part.querySelectorAll(FOCUSABLE)].filter((element) => identity(element) === wanted);
  let focused = null;

  document.addEventListener("htmx:before:swap", function (event) {
    const [part, element] = [event.detail.ctx.target, document.activeElement];
    focused = part.contains(element) ? { wanted: identity(element), place: twins(part, identity(element)).indexOf(element) } : null;
  });
  document.addEventListener("htmx:after:swap", function (event) {
    const candidates = focused ? twins(event.detail.ctx.target, focused.wanted) : [];
    if (candidates.length === 1 || candidates[0]?.matches("a")) {
      candidates[focused.place]?.focus({ preventScroll: true });
    }
  });
})();
