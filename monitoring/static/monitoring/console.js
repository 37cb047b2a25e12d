// Runs the console's statements on Ctrl+Enter, and puts the cursor where an error is.
(function () {
  "use strict";
  const editor = document.getElementById("sql");
  const before = editor.dataset.errorAt ? [...editor.value].slice(0, Number(editor.dataset.errorAt)).join("") : editor.value;
  editor.setSelectionRange(before.length, before.length);
  editor.addEventListener("keydown", function (event) {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey) && !event.repeat) {
      editor.form.requestSubmit();
    }
  });
})();
