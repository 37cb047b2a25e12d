// Fills the banner that says whether the store serves. No page waits for it, and an answer expires unless it is renewed.
(function () {
  "use strict";
  const PAUSE_MS = 2000, VALID_MS = 6000, TIMEOUT_MS = 8000;
  const banner = document.getElementById("availability");
  let askedAt = 0, shownAt = 0, isAsking = false;

  function show({ state, headline, detail }) {
    banner.dataset.state = state;
    [headline, detail].forEach(function (text, at) {
      if (banner.children[at].textContent !== text) {  // a screen reader announces every change
        banner.children[at].textContent = text;
      }
    });
  }

  const unknown = (detail) => ({ state: "unknown", headline: "It is not known whether the store serves.", detail });

  async function ask() {
    try {
      const response = await fetch(banner.dataset.url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
      const problem = response.status === 401 ? "Log in again." : `The web server answered ${response.status}.`;
      return response.ok ? await response.json() : unknown(problem);
    } catch {
      return unknown("The web server does not answer.");
    }
  }

  // It compares wall-clock times, because timers stand still while a computer sleeps.
  async function tick() {
    if (banner.dataset.state !== "unknown" && Math.abs(Date.now() - shownAt) > VALID_MS) {
      show(unknown("The last answer is too old."));
    }
    if (!isAsking && !document.hidden && Math.abs(Date.now() - askedAt) >= PAUSE_MS) {
      [isAsking, askedAt] = [true, Date.now()];
      show(await ask());
      [isAsking, shownAt] = [false, Math.min(Date.now(), askedAt + PAUSE_MS)];  // a late answer is already old
    }
  }

  document.addEventListener("visibilitychange", tick);
  setInterval(tick, 500);
  tick();
})();
