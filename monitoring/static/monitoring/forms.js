// Ignores the second click of a double click on a form's button. The server would not act again, but the browser would
// drop the answer to the first click, which may show a new token for the only time.
document.addEventListener("click", function (event) {
  if (event.detail > 1 && event.target.closest("button, input[type=submit]")?.form?.method === "post") {
    event.preventDefault();
  }
});
