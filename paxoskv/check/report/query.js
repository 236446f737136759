// The language of the search box, which all reports share. An operation must match every term, in any letter case.
//
//   put, 70613       a kind, a client or a line, or any part of a value
//   "7"              a whole value, or a whole element of one: not 17 or 7-1
//   client 3         only that client
//   line 12          only that line of the file; "entry 12" means the same

const SEARCH_HINT = 'A kind, a value, "a whole value", client 3 or line 12';
const TERM = /(?:(client|line|entry)\s+)?(?:"([^"]*)"(?!\S)|(\S+))/g;
const WORD_CHARACTER = /[\p{L}\p{N}_.-]/u;

class Term {
  constructor(field, text, isWhole) {
    this.field = field === "entry" ? "line" : field;
    this.text = text;
    this.isWhole = isWhole;
    // Reports print numbers with separators, and the command prints "line 12:".
    this.line = /^\d[\d,]*:?$/.test(text) ? Number(text.replace(/[,:]/g, "")) : NaN;
  }

  // Whether the term applies to a field: "kind", "value", "client" or "line".
  covers(field) {
    return this.field ? this.field === field : field === "value" || !this.isWhole;
  }

  matchesKind(kind) {
    return this.covers("kind") && kind.toLowerCase() === this.text;
  }

  matchesClient(client) {
    return this.covers("client") && client.toLowerCase() === this.text;
  }

  matchesLine(line) {
    return line === this.line && this.covers("line");
  }

  // `shown` is a value as the report prints it, in lower case.
  matchesValue(shown) {
    const { text } = this;
    if (!this.covers("value")) return false;
    if (!this.isWhole) return shown.includes(text);
    if (text === "") return shown.includes('""');
    for (let at = shown.indexOf(text); at >= 0; at = shown.indexOf(text, at + 1)) {
      if (!WORD_CHARACTER.test(shown.charAt(at - 1) + shown.charAt(at + text.length))) return true;
    }
    return false;
  }
}

function parseQuery(text) {
  return Array.from(
    text.toLowerCase().matchAll(TERM),
    ([, field, whole, part]) => new Term(field, whole ?? part, whole !== undefined),
  );
}

// `position` is the index of the pinned match, or -1.
function describeMatches(position, total) {
  const matches = `${total.toLocaleString("en-GB")} ${total === 1 ? "match" : "matches"}`;
  return position < 0 ? matches : `${(position + 1).toLocaleString("en-GB")} of ${matches}`;
}
