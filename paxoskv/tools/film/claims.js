// Claims: what a caption says about a node, as data, so that a test can compare it with the node's card (card_state.js).
//
// Each claim has `about` and `node`. Its other fields must equal those of the card:
//   about "node"     any of up, role and term
//   about "entry"    index, and any of term, onDisk and committed
//   about "key"      key, `place` ("memory", "disk" or "either"), and any of promised, accepted, value and chosen
// With `orLater`, the card may show a higher term or promise, or a later step of the accepted ballot. A reply waits for
// the disk, and meanwhile its sender may store more.

const nodeClaim = (node, facts) => ({ about: "node", node, ...facts });
const entryClaim = (node, index, facts) => ({ about: "entry", node, index, ...facts });
const keyClaim = (node, key, place, facts) => ({ about: "key", node, key, place, ...facts });

// What a message says about its sender when it is sent. By the time it arrives, that may no longer hold.
const MESSAGE_CLAIMS = {
  Promised: (m, node) => [keyClaim(node, m.key, "disk", { promised: m.ballot, accepted: m.accepted, orLater: true })],
  TakeOver: (m, node) => [keyClaim(node, m.key, "memory", { promised: plainBallot(m.ballot), orLater: true })],
  Accepted: (m, node) => (m.of ?? [m]).map((one) => keyClaim(node, one.key, "disk", { accepted: one.ballot, orLater: true })),
  Refused: (m, node) => [keyClaim(node, m.key, "either", { promised: m.promised })],
  Version: (m, node) => [keyClaim(node, m.key, "either", { accepted: m.accepted })],
  Register: (m, node) => [keyClaim(node, m.key, "either", { accepted: m.accepted, value: m.value })],
  Append: (m, node) => [
    nodeClaim(node, { role: "leader", term: m.term }),
    ...m.entries.map((entry) => entryClaim(node, entry.index, { term: entry.term })),
    entryClaim(node, m.committed, { committed: true }),
  ],
  Appended: (m, node) => [entryClaim(node, m.match, { onDisk: true })],
  Rejected: (m, node) => [nodeClaim(node, { term: m.term })],
  VoteRequest: (m, node) => [nodeClaim(node, m.trial ? { role: "pre-candidate", term: m.term - 1 } : { role: "candidate", term: m.term })],
  Vote: (m, node) => (m.trial ? [] : [nodeClaim(node, { term: m.term })]),
  ReadIndex: (m, node) => [entryClaim(node, m.index, { committed: true })],
};

function frameClaims(frame) {
  const claims = frame.messages.flatMap((message) => MESSAGE_CLAIMS[messageKind(message)]?.(message, frame.source) ?? []);
  // Log indices begin at 1, and a reply has no key if the trace lacks its request.
  return claims.filter((claim) => (claim.about === "entry" ? claim.index > 0 : claim.about === "node" || claim.key !== undefined));
}
