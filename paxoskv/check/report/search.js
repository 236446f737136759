// Finds operations in the key-value report. Typing counts the matches in the chosen key, and Enter visits them by start
// time. After the last one it goes on to the other keys, whose chunks are unpacked only then.

// Jepsen's names for two kinds.
const KIND_ALIASES = { get: "read", put: "write" };

const shownTexts = new WeakMap();
const rowsByStart = new WeakMap();
// Whether the report has only a part of some value that was searched.
let hasSearchedPartOfValue = false;

// `matches` are rows of the chosen key, and `position` is the index of the pinned one, or -1.
let search = { tests: [], matches: [], position: -1 };

// Returns a function that makes a predicate on the rows of a key. Many rows share a value, a client and a kind, so the
// term is compared with each of those once, and a row costs only a few array reads.
function compileTerm(term) {
  const kinds = report.kinds.map((kind) => term.matchesKind(kind) || term.matchesKind(KIND_ALIASES[kind] ?? kind));
  const clients = report.client_names.map((client) => term.matchesClient(printable(client)));
  const matchesAbsent = term.matchesValue(quoted(null));
  const get = KEY_OF_KIND.get("get");
  // Without timestamps, the finish of an operation is the line of its response.
  const finishesAreLines = report.time_unit !== "s";
  let [texts, values] = [null, null];
  return (columns) => {
    if (texts !== columns.texts) {
      texts = columns.texts;
      // Null also fills the fields that an operation does not have.
      if (!shownTexts.has(texts)) shownTexts.set(texts, texts.map((text) => (text === null ? "" : quoted(text).toLowerCase())));
      hasSearchedPartOfValue ||= texts.some(isPartial);
      values = shownTexts.get(texts).map((shown) => term.matchesValue(shown));
    }
    return (row) =>
      kinds[columns.kinds[row]] ||
      clients[columns.clients[row]] ||
      values[columns.arguments[row]] ||
      values[columns.conditions[row]] ||
      values[columns.results[row]] ||
      term.matchesLine(columns.numbers[row]) ||
      (finishesAreLines && term.matchesLine(columns.finishes[row])) ||
      (matchesAbsent && columns.kinds[row] === get && columns.outcomes[row] === OK && texts[columns.results[row]] === null);
  };
}

// The matching rows of a key, earliest first.
function matchingRows(columns, tests) {
  if (columns === null || !tests.length) return [];
  if (!rowsByStart.has(columns)) {
    const rows = Array.from(columns.starts.keys());
    rowsByStart.set(columns, rows.sort((left, right) => columns.starts[left] - columns.starts[right]));
  }
  return tests.reduce((rows, test) => rows.filter(test(columns)), rowsByStart.get(columns));
}

// Call this when the query or the chosen key has changed.
function updateSearch() {
  const tests = parseQuery(byId("search").value).map(compileTerm);
  search = { tests, matches: matchingRows(chosenColumns, tests), position: -1 };
  showMatches();
}

function namesAnotherKey() {
  return named.length > 0 && !named.includes(chosen);
}

function showMatches() {
  const { tests, matches, position } = search;
  const where = report.keys.length > 1 ? " in this key" : "";
  const next = namesAnotherKey() ? "opens the first key below" : "searches the others";
  const none = where ? `No match in this key. Enter ${next}.` : describeNoMatch();
  byId("matches").textContent = !tests.length ? "" : matches.length ? describeMatches(position, matches.length) + where : none;
}

function describeNoMatch() {
  const remark = hasSearchedPartOfValue ? " Long values were searched only in part." : "";
  if (report.operations_shown === report.operations) return remark ? `No match.${remark}` : "No operation matches.";
  return `No match among the ${count(report.operations_shown)} of ${plural(report.operations, "operation")} in this report.${remark}`;
}

// The index of the next key with a match, or -1. The chosen key comes last. Keys are visited in the order of their
// chunks, so that each chunk is unpacked once.
async function findKeyWithMatch(by) {
  const began = search;
  const stored = report.keys
    .flatMap(({ chunk, offset }, index) => (chunk === undefined ? [] : [{ chunk, offset, index }]))
    .sort((left, right) => by * (left.chunk - right.chunk || left.offset - right.offset))
    .map(({ index }) => index);
  const next = stored.indexOf(chosen) + 1;
  for (const index of [...stored.slice(next), ...stored.slice(0, next)]) {
    if (index === chosen) return began.matches.length ? index : -1;
    const columns = await loadKey(report.keys[index]);
    if (search !== began) break;
    if (matchingRows(columns, began.tests).length) return index;
  }
  return -1;
}

// Pin the next match, or the previous one if `by` is -1.
async function stepMatch(by) {
  const began = search;
  if (!began.tests.length || began.isMoving) return;
  const first = () => (by > 0 ? 0 : search.matches.length - 1);
  let position = began.position < 0 ? first() : began.position + by;
  if (!began.matches.length && namesAnotherKey()) {
    await choose(named[0]);
    return;
  }
  if (position < 0 || position >= began.matches.length) {
    began.isMoving = true;
    const index = await findKeyWithMatch(by).finally(() => (began.isMoving = false));
    if (search !== began) return;
    if (index < 0) {
      byId("matches").textContent = describeNoMatch();
      return;
    }
    if (index !== chosen) await choose(index);
    // The user may have chosen another key or typed on meanwhile.
    if (index !== chosen || !search.matches.length) return;
    revealChosenKey();
    position = first();
  }
  search.position = position;
  showMatches();
  pinOperation(search.matches[position]);
}
