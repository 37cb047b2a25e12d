// Adapts the theme to Alpine's CSP build, which has no global names and allows only one expression per attribute.
// This script registers the theme's functions, and rewrites the few attributes that have several expressions.
(function () {
  "use strict";

  // The state of a whole page. `tab` is the one that the server wants to be open.
  function page(tab) {
    return {
      activeTab: tab,
      sidebarMobileOpen: false,
      sidebarDesktopOpen: localStorage.getItem("sidebarDesktopOpen") !== "0",
      init() {
        this.activeTab = getCurrentTab() || tab;
        this.$watch("sidebarDesktopOpen", (isOpen) => localStorage.setItem("sidebarDesktopOpen", isOpen ? "1" : "0"));
      },
      // Returns a form's target address, so that the same tab is open afterwards.
      address() {
        const hash = this.activeTab && this.activeTab !== "general" ? "#" + this.activeTab : "";
        return location.pathname + location.search + hash;
      },
    };
  }

  // Changes the attribute wherever it has `part` in it.
  function rewrite(attribute, part, change) {
    for (const element of document.querySelectorAll("[" + CSS.escape(attribute) + '*="' + part + '"]')) {
      element.setAttribute(attribute, change(element.getAttribute(attribute)));
    }
  }

  document.addEventListener("alpine:init", function () {
    for (const make of [page, theme, searchForm, searchDropdown, searchCommand]) {
      Alpine.data(make.name, make);
    }
    const tab = /activeTab: '([\w-]*)'/.exec(document.body.getAttribute("x-data"));
    document.body.setAttribute("x-data", "page('" + (tab ? tab[1] : "") + "')");
    document.body.removeAttribute("x-init");
    rewrite("x-bind:action", "window.location", () => "address()");
    rewrite("x-on:click", "localStorage.setItem", (text) => text.split(";")[0]);
    rewrite("x-on:keydown.enter.prevent", "if (", (text) => text.replace(/^if \((.*?)\) /, "$1 && "));
  });
})();
