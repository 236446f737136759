// Finds operations in the reports that list them as table rows. `row_search.py` writes the rows' attributes.

const searchable = Array.from(document.querySelectorAll("tr[data-client]"), (element) => ({
  element,
  kind: element.dataset.kind,
  client: element.dataset.client,
  lines: element.dataset.lines.split(" ").map(Number),
  shown: element.dataset.call.toLowerCase(),
}));
let matches = [];
let position = -1;

function isMatch(row, term) {
  return (
    term.matchesValue(row.shown) ||
    term.matchesKind(row.kind) ||
    term.matchesClient(row.client) ||
    row.lines.some((line) => term.matchesLine(line))
  );
}

function updateSearch() {
  unpin();
  const terms = parseQuery(byId("search").value);
  matches = terms.length ? searchable.filter((row) => terms.every((term) => isMatch(row, term))) : [];
  position = -1;
  const none = terms.length ? "No listed operation matches. The report may list only part of the history." : "";
  byId("matches").textContent = matches.length ? describeMatches(position, matches.length) : none;
}

// Pin the next match, or the previous one if `by` is -1.
function stepMatch(by) {
  if (!matches.length) return;
  unpin();
  position = (Math.max(position, by > 0 ? -1 : 0) + by + matches.length) % matches.length;
  const { element } = matches[position];
  byId("matches").textContent = describeMatches(position, matches.length);
  byId("pinned").replaceChildren(
    make("p", { className: "call", textContent: element.dataset.call }),
    make("p", { className: "note", textContent: element.dataset.facts }),
  );
  element.classList.add("found");
  element.closest("details")?.setAttribute("open", "");
  element.scrollIntoView({ block: "center" });
}

function unpin() {
  matches[position]?.element.classList.remove("found");
  byId("pinned").replaceChildren();
}

byId("find").hidden = !searchable.length;
byId("search").title = SEARCH_HINT;
byId("search").addEventListener("input", updateSearch);
document.addEventListener("keydown", (event) => {
  if (event.ctrlKey || event.metaKey || event.altKey || event.isComposing) return;
  if (event.key === "Escape") unpin();
  else if (event.target === byId("search")) {
    if (event.key === "Enter") stepMatch(event.shiftKey ? -1 : 1);
  } else if (event.key === "/" && searchable.length) {
    event.preventDefault();
    byId("search").focus();
  }
});
