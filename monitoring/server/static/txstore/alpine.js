// Adapts the theme to Alpine's CSP build, which has no global names, no statements and no template literals.
// This script registers the theme's functions, and rewrites the few attributes that need more.
(function () {
  "use strict";

  // The state of a whole page. `tab` is the one that the server wants to be open.
  function page(tab) {
    return {
      activeTab: getCurrentTab() || tab,
      // Returns a form's target address, so that the same tab is open afterwards.
      address() {
        const hash = this.activeTab && this.activeTab !== "general" ? "#" + this.activeTab : "";
        return location.pathname + location.search + hash;
      },
      resizeSidebar(width, min, max) {
        this.sidebarWidth = Math.min(max, Math.max(min, width));
        localStorage.setItem("sidebarWidth", this.sidebarWidth);
      },
    };
  }

  const having = (attribute, part) => document.querySelectorAll(`[${CSS.escape(attribute)}*="${part}"]`);

  // Changes the attribute wherever it has `part` in it.
  function rewrite(attribute, part, change) {
    having(attribute, part).forEach((element) => element.setAttribute(attribute, change(element.getAttribute(attribute))));
  }

  // Turns `if (a) b` and `if (a) { b }` into `(a) && (b)`.
  const withoutIf = (text) => text.replace(/^if (\(.*?\)) \{?(.*?)\}?$/, "$1 && ($2)");

  document.addEventListener("alpine:init", function () {
    for (const make of [page, theme, searchCommand]) {
      Alpine.data(make.name, make);
    }
    const tab = /activeTab: '([\w-]*)'/.exec(document.body.getAttribute("x-data"));
    document.body.setAttribute("x-data", "page('" + (tab ? tab[1] : "") + "')");
    document.body.removeAttribute("x-init");
    rewrite("x-bind:action", "window.location", () => "address()");
    rewrite("x-bind:style", "${sidebarWidth}", () => "{ width: sidebarWidth + 'px' }");
    rewrite("x-on:mousemove.window", "resizing", () => "resizing && resizeSidebar($event.clientX, min, max)");
    rewrite("x-on:click", "if (", withoutIf);
    rewrite("x-on:keydown.enter.prevent", "if (", withoutIf);
    // The links to the pages of a list work without a script.
    having("x-on:click.prevent", "window.location").forEach((link) => link.removeAttribute("x-on:click.prevent"));
  });
})();
