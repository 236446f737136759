// Captions: a sentence that describes a group of events, a note that explains the protocol rule, and the sentence's
// claims about the nodes (claims.js).

const NOTES = {
  Prepare: "Ballots order the proposers of a key: ballot 3.2 is counter 3 of node 2. A higher ballot preempts a lower one.",
  Promised: "An acceptor promises to reject all lower ballots. It replies only after the promise is durable.",
  Accept: "A proposer with promises from a majority may propose a value. It must build on the newest value that any of them has accepted.",
  TakeOver: "A take-over is Prepare and Accept in one request: only its sender has promised so far. An acceptor grants it if it can promise the ballot and has no vote newer than the sender's.",
  Reserved: "A node reserves ballots on disk in advance, so that a take-over need not wait for its own promise to be durable.",
  Accepted: "An acceptor replies only after the value is durable, so a crash cannot undo its vote.",
  Refused: "An acceptor refuses a ballot below its promise, and a take-over that builds on an outdated value. It returns the ballot to exceed.",
  LacksBase: "An Accept may omit a large value that has not changed. An acceptor that lacks the earlier vote asks for the whole Accept.",
  Read: "A read asks a majority for their accepted version. If they agree, it needs no disk write.",
  Version: "If a majority reports the same version, no newer write completed before the read began.",
  Fetch: "Read replies carry only versions. A node fetches the value only if it lacks it.",
  Register: "The value is sent with its version, so it cannot be confused with another write.",
  Relay: "A preempted proposer forwards its operations to the key's owner instead of competing with higher ballots.",
  Evaluated: "Peers cache these results in case the owner crashes before it replies.",
  RelayAnswer: "The owner executed the operations. The coordinator returns the results to its clients.",
  NotHolder: "The key is now owned at another ballot. The operations are forwarded again, and the register's deduplication table prevents repeats.",
  MayForget: "A deleted key leaves a tombstone, which keeps old values from reappearing. It can be collected once every replica has it.",
  Forget: "The tombstone is durable on every replica, so no older value can reappear.",
  Append: "Only the leader appends entries to the log and advances the commit index.",
  heartbeat: "Followers do not start an election while they receive the leader's heartbeats.",
  Appended: "A follower reports how far its log matches the leader's, once those entries are durable.",
  Rejected: "The follower lacks the preceding entry. The leader backtracks until their logs match.",
  stale: "A node rejects messages from an earlier term. Its reply has the new term, which makes the old leader step down.",
  VoteRequest: "A node requests votes after an election timeout. A voter requires the candidate's log to be at least as up to date as its own.",
  trial: "Pre-vote: a node first checks that it could win, so that a partitioned node does not disrupt the cluster. A pre-vote is not stored and binds nobody.",
  Vote: "Each node votes once per term and persists its vote before replying, so a term has at most one leader.",
  Forward: "Only the leader appends to the log, so followers forward client operations to it.",
  ReadRequest: "To avoid a stale read, a follower first asks the leader for the commit index.",
  ReadIndex: "Once a node has applied the log up to this index, it can serve the read locally.",
  commit: "Data on disk survives a crash. Data that is only in memory does not.",
  chosen: "The value is durable on a majority. Any two majorities intersect, so every later proposer builds on it.",
  committed: "An entry of the leader's term is committed once it is durable on a majority. Every later leader will have it.",
  crash: "The node loses its in-memory state but keeps its disk.",
  start: "The node recovers its state from disk, including every promise it has made.",
  call: "Any node can coordinate an operation on any key.",
  layer: "A node runs a transaction as single-key operations: it locks the keys, commits on the smallest one, and unlocks them.",
  callRaft: "Any node accepts operations. Followers forward them to the leader.",
  ok: "The response is sent only after the result is durable on a majority.",
  read: "The read is linearizable: it reflects every write that completed before it began.",
  page: "Each key is read at some instant during the request. The page is not a snapshot.",
  unknown: "The outcome is unknown: the operation may have taken effect, may do so later, or may never do so.",
};

const nodeName = (node) => `node ${node}`;
const capital = (text) => text.charAt(0).toUpperCase() + text.slice(1);
const ballotAndKey = (message) => `ballot ${message.ballot}${message.key === undefined ? "" : ` for key ${shown(message.key)}`}`;
const valueOf = (message) => (message.value === null ? "“absent”" : quoted(message.value)) + guardOf(message);
const plainBallot = (version) => String(version).split("/")[0];
// A trace records a take-over as an Accept with a base.
const messageKind = (message) => (message.kind === "Accept" && message.base !== undefined ? "TakeOver" : message.kind);
const takeOverOf = (message) => `promise ballot ${plainBallot(message.ballot)} and accept ${valueOf(message)} for key ${shown(message.key)} in one step`;

function keysOf(message) {
  if (message.key !== undefined) return `key ${shown(message.key)}`;
  const keys = (message.of ?? []).map((one) => shown(one.key, 16));
  if (!keys.length) return "";
  const distinct = [...new Set(keys)];
  const more = message.count > message.of.length ? [`${message.count - message.of.length} more`] : [];
  return `keys ${listed([...distinct, ...more])}`;
}

const theyOrIt = (whom, plural, singular) => (/^node \d+$/.test(whom) ? singular : plural);

const MESSAGE_SENTENCES = {
  Prepare: (m, who, whom) => `${who} asks ${whom} to promise ${ballotAndKey(m)}`,
  Promised: (m, who, whom) =>
    `${who} promises ${whom} ${m.ballot ? ballotAndKey(m) : "the requested ballot"}` +
    (m.accepted && m.accepted !== "-" ? `, and says that it has accepted ${m.accepted}` : ", and has accepted nothing yet"),
  Accept: (m, who, whom) => `${who} asks ${whom} to accept ${valueOf(m)} for key ${shown(m.key)} under ballot ${plainBallot(m.ballot)}`,
  TakeOver: (m, who, whom) => `${who} asks ${whom} to ${takeOverOf(m)}`,
  Reserved: (m, who, whom) => `${who} tells ${whom} that it has reserved the ballots below ${m.ballot} for take-overs`,
  Accepted: (m, who, whom) =>
    m.ballot ? `${who} tells ${whom} that it has accepted ${m.ballot} for ${keysOf(m)}` : `${who} tells ${whom} that it has accepted ${keysOf(m) || "the proposal"}`,
  Refused: (m, who, whom) => `${who} refuses ${whom} for key ${shown(m.key)}: it has promised ballot ${m.promised}`,
  LacksBase: (m, who, whom) => `${who} tells ${whom} that it lacks the value that the Accept has omitted`,
  Read: (m, who, whom) => `${who} asks ${whom} which version of key ${shown(m.key)} ${theyOrIt(whom, "they have", "it has")} accepted`,
  Version: (m, who, whom) =>
    `${who} tells ${whom} that it has accepted ${m.accepted === "-" ? "nothing" : m.accepted}${m.key === undefined ? "" : ` for key ${shown(m.key)}`}`,
  Fetch: (m, who, whom) => `${who} asks ${whom} for the value of key ${shown(m.key)}`,
  Register: (m, who, whom) => `${who} sends ${whom} the value, ${valueOf(m)}, of version ${m.accepted}`,
  Pages: (m, who, whom) => `${who} asks ${whom} which keys ${theyOrIt(whom, "they have", "it has")} from ${m.start ? shown(m.start) : "the first one"} on`,
  Page: (m, who, whom) => `${who} tells ${whom} ${m.keys.length ? `the versions that it has of ${plural(m.keys.length, "key")}` : "that it has no keys there"}`,
  Relay: (m, who, whom) => `${who} forwards operations to ${whom}, which owns key ${shown(m.key)} at ballot ${m.ballot}: ${listed(m.operations.slice(0, 3).map((one) => shown(one)))}${m.operations.length > 3 ? ` and ${m.operations.length - 3} more` : ""}`,
  Evaluated: (m, who, whom) => `${who} sends ${whom} tentative results of the operations that node ${m.origin} forwarded`,
  RelayAnswer: (m, who, whom) => `${who} sends ${whom} the results of the forwarded operations`,
  NotHolder: (m, who, whom) => `${who} tells ${whom} that it does not own the key at that ballot; it has promised ${m.promised}`,
  MayForget: (m, who, whom) => `${who} asks ${whom} whether the tombstone of key ${shown(m.key)} is on ${theyOrIt(whom, "their disks", "its disk")}, too`,
  Listening: (m, who, whom) => `${who} tells ${whom} that a large frame is arriving`,
  Probe: (m, who, whom) => `${who} asks ${whom} whether the transaction or write that blocks key ${shown(m.key)} is making progress`,
  ProbeReply: (m, who, whom) => `${who} tells ${whom} that it is ${m.progressing ? "still" : "not"} working on key ${shown(m.key)}`,
  Turn: (m, who, whom) => `${who} tells ${whom} that key ${shown(m.key)} is unlocked`,
  Missed: (m, who, whom) => `${who} asks ${whom} for key ${shown(m.key)}, whose update it missed`,
  Forget: (m, who, whom) => `${who} tells ${whom} to remove the tombstone of key ${shown(m.key)}, which is deleted everywhere`,
  Forgotten: (m, who, whom) => `${who} tells ${whom} ${m.except.length ? "which tombstones it must keep" : "that it agrees"}`,
  Append: (m, who, whom) =>
    m.entries.length
      ? `${who}, leader of term ${m.term}, sends ${whom} ${entriesOf(m)}`
      : `${who}, leader of term ${m.term}, sends ${whom} a heartbeat with commit index ${m.committed}`,
  Appended: (m, who, whom) => `${who} tells ${whom} that its log is on disk up to entry ${m.match}`,
  Rejected: (m, who, whom) =>
    m.stale ? `${who} tells ${whom} that term ${m.term} has begun` : `${who} tells ${whom} that it lacks the preceding entry; its hint is entry ${m.hint}`,
  VoteRequest: (m, who, whom) => `${who} asks ${whom} ${m.trial ? `whether ${theyOrIt(whom, "they", "it")} would vote` : "to vote"} for ${who} in term ${m.term}`,
  Vote: (m, who, whom) =>
    m.trial ? `${who} tells ${whom} that it ${m.granted ? "would" : "would not"} vote for it` : `${who} ${m.granted ? "votes for" : "does not vote for"} ${whom} in term ${m.term}`,
  Campaign: (m, who, whom) => `${who} asks ${whom} to start an election immediately`,
  Forward: (m, who, whom) => `${who} forwards operations to ${whom}: ${listed(m.operations.slice(0, 3).map((one) => shown(one)))}${m.operations.length > 3 ? ` and ${m.operations.length - 3} more` : ""}`,
  Expected: (m, who, whom) => `${who} asks ${whom} to send operations again, from batch ${m.batch} on`,
  ReadRequest: (m, who, whom) => `${who} asks ${whom} how far the log is committed, to answer a read`,
  ReadIndex: (m, who, whom) => (m.index < 0 ? `${who} tells ${whom} that it is not the leader` : `${who} tells ${whom} that the log is committed up to entry ${m.index}`),
  Chunk: (m, who, whom) => `${who} sends ${whom} part ${m.part} of a snapshot`,
  Install: (m, who, whom) => `${who} tells ${whom} that the snapshot is complete, up to entry ${m.index}`,
  Stored: (m, who, whom) => `${who} tells ${whom} that it has stored part ${m.part} of the snapshot`,
  Checkpointed: (m, who, whom) => `${who} tells ${whom} that it has a checkpoint at entry ${m.index}`,
  more: (m, who, whom) => `${who} sends ${whom} ${m.count} more messages`,
};

function entriesOf(message) {
  const { entries } = message;
  const operations = entries.flatMap((entry) => entry.operations ?? []);
  const what = entries.length === 1 ? `entry ${entries[0].index}` : `entries ${entries[0].index} to ${entries[entries.length - 1].index}`;
  if (!operations.length) return `${what}, which opens its term`;
  const more = operations.length > 3 ? ` and ${operations.length - 3} more` : "";
  return `${what}: ${listed(operations.slice(0, 3).map((one) => shown(one)))}${more}`;
}

function noteKind(message) {
  if (message.kind === "Append" && !message.entries.length) return "heartbeat";
  if (message.trial) return "trial";
  if (message.stale) return "stale";
  return messageKind(message);
}

const noteOf = (frame) => (frame.messages.length ? NOTES[noteKind(frame.messages[0])] : "");

function sentenceOf(message, who, whom) {
  const words = MESSAGE_SENTENCES[messageKind(message)];
  return words ? words(message, who, whom) : `${who} sends ${message.kind} to ${whom}`;
}

function frameSentence(frame, whom) {
  const { messages } = frame;
  if (!messages.length) return `${capital(nodeName(frame.source))} sends ${whom} a frame`;
  const sentences = [sentenceOf(messages[0], nodeName(frame.source), whom)];
  if (messages.length > 1) {
    const others = messages.slice(1);
    if (others.length === 1) sentences.push(sentenceOf(others[0], "it", whom));
    else sentences.push(`sends ${others.length} more messages`);
  }
  return capital(sentences.join("; and "));
}

const DROP_WORDS = {
  cut: "The link is cut: ",
  lost: "Lost in transit: ",
  down: "The recipient is down: ",
  stale: "Discarded because it belongs to an earlier incarnation: ",
};

const FAULT_WORDS = {
  crash: ["Node {node} crashes", "Node {node} may restart"],
  "crash-in-turn": ["Node {node} is about to crash in the middle of an engine iteration", "Node {node} may restart"],
  kill: ["Node {node} is killed", "Node {node} is restarted"],
  pause: ["Node {node} is paused, and its input queues up", "Node {node} resumes"],
  partition: ["Node {node} is partitioned from all its peers", "Node {node} can be reached again"],
  "cut-one-way": ["The link from node {node} to node {peer} is cut", "The link from node {node} to node {peer} is restored"],
  flap: ["The link between nodes {node} and {peer} is flapping", "The link between nodes {node} and {peer} is stable again"],
  "slow-link": ["The link from node {node} to node {peer} becomes slow", "The link from node {node} to node {peer} is fast again"],
  "lossy-link": ["The link from node {node} to node {peer} loses frames", "The link from node {node} to node {peer} stops losing frames"],
  "stalled-link": ["The link between nodes {node} and {peer} stalls", "The link between nodes {node} and {peer} delivers its held frames"],
  "disk-stall": ["The disk of node {node} stalls", "The disk of node {node} works again"],
  "disk-full": ["The disk of node {node} is full", "The disk of node {node} has free space again"],
  "disk-failure": ["The next write to the disk of node {node} will fail", "The disk of node {node} is healthy again"],
  "clock-jump": ["The clock of node {node} jumps ahead", "The clock of node {node} runs normally again"],
  link: ["Node {node} has no connection to node {peer}", "Node {node} is connected to node {peer}"],
};

function faultSentence(kind, node, peer, ends, text) {
  if (text) return `${ends ? "Fault ended: " : ""}${ends ? text : capital(text)}`;
  const words = FAULT_WORDS[kind];
  if (!words) return `${capital(kind)}${node === null ? "" : ` at node ${node}`} ${ends ? "ends" : "begins"}`;
  const all = node === null ? words[ends ? 1 : 0].replace("node {node}", "several nodes") : words[ends ? 1 : 0];
  return all.replace("Node {node}", `Node ${node}`).replaceAll("{node}", node).replaceAll("{peer}", peer);
}

// The caption of the events from index `start` up to `end`: { text, note, tone, claims }.
const caption = (reel, start, end) => ({ claims: [], ...eventCaption(reel, start, end) });

function eventCaption(reel, start, end) {
  const event = reel.events[start];
  const [name, node] = event;
  switch (name) {
    case "start":
      return { text: event[2] > 1 ? `Node ${node} restarts` : `Node ${node} starts`, note: event[2] > 1 ? NOTES.start : "", claims: [nodeClaim(node, { up: true })] };
    case "crash":
      return { text: `Node ${node} crashes`, note: NOTES.crash, tone: "bad", claims: [nodeClaim(node, { up: false })] };
    case "journal":
      return journalCaption(reel, start);
    case "commit":
      return commitCaption(reel, start);
    case "state":
      return { text: `Node ${node} updates its state for key ${shown(event[2])}` };
    case "node":
      return roleCaption(reel, start);
    case "chosen":
      return chosenCaption(reel, start);
    case "send":
      return sendCaption(reel, start, end);
    case "receive": {
      const frame = reel.frames[node];
      return { text: receivedSentence(frame), note: noteOf(frame) };
    }
    case "drop": {
      const frame = reel.frames[node];
      const sentence = frameSentence(frame, nodeName(frame.target));
      return { text: `${DROP_WORDS[event[2]] ?? "Lost: "}${sentence.charAt(0).toLowerCase()}${sentence.slice(1)}`, tone: "bad" };
    }
    case "call": {
      const call = reel.callOf.get(node);
      return { text: `${caller(call)} asks node ${call.node}: ${request(call, 40)}`, note: call.client === null ? NOTES.layer : reel.paxos ? NOTES.call : NOTES.callRaft };
    }
    case "return": {
      const call = reel.callOf.get(node);
      if (reel.accused.has(node)) {
        return { text: `${caller(call)} receives: ${answer(call, 60)} (${request(call, 24)})`, note: `Part of the violation: ${reel.accused.get(node)}`, tone: "bad" };
      }
      if (call.outcome === "unknown") {
        return { text: `${caller(call)} gets no answer to: ${request(call, 40)}`, note: NOTES.unknown, tone: "bad" };
      }
      const certainly = call.outcome === "failed" ? "receives a definite failure" : `receives: ${answer(call, 60)}`;
      return {
        text: `${caller(call)} ${certainly} (${request(call, 24)})`,
        note: call.outcome !== "ok" || call.client === null ? "" : call.kind === "get" ? NOTES.read : call.kind === "scan" ? NOTES.page : NOTES.ok,
        tone: call.outcome === "ok" ? "good" : "bad",
      };
    }
    case "fault":
    case "heal":
      return { text: faultSentence(event[1], event[2], event[3], name === "heal", event[4]), tone: name === "heal" ? "good" : "bad" };
    case "failure":
      return { text: `Violation: ${event[2]}`, tone: "bad" };
    default:
      return { text: name };
  }
}

const nodesOf = (nodes) => (nodes.length === 1 ? nodeName(nodes[0]) : `nodes ${listed(nodes)}`);

// A holder may already have stored a later step of the same ballot, which builds on the chosen one.
function chosenCaption(reel, index) {
  const [, key, accepted, value, holders] = reel.events[index];
  const ahead = holders.filter((node) => reel.diskHistory(node, key).at(index)?.accepted !== accepted);
  const exact = holders.filter((node) => !ahead.includes(node));
  const hold = (nodes) => `${nodesOf(nodes)} ${nodes.length === 1 ? "holds" : "hold"}`;
  const what = value === null ? `key ${shown(key)} as absent` : `${shown(key)} = ${quoted(value)}`;
  const later = ahead.length ? `, and ${hold(ahead)} a value that builds on it` : "";
  return {
    text: `${capital(hold(exact))} ${what} on disk under ballot ${plainBallot(accepted)}${later}. That is a majority: it is chosen`,
    note: NOTES.chosen,
    tone: "good",
    claims: [
      ...exact.map((node) => keyClaim(node, key, "disk", { accepted, value, chosen: true })),
      ...ahead.map((node) => keyClaim(node, key, "disk", { accepted, orLater: true })),
    ],
  };
}

function sendCaption(reel, start, end) {
  const frame = reel.frames[reel.events[start][1]];
  const targets = [];
  for (let index = start; index < end; index += 1) if (reel.events[index][0] === "send") targets.push(reel.events[index][3]);
  const everybody = targets.length > 1 && targets.length === reel.nodes.length - 1;
  const whom = everybody ? "the others" : nodesOf(targets);
  return { text: frameSentence(frame, whom), note: noteOf(frame), claims: frameClaims(frame) };
}

const RECEIVED = {
  Prepare: (m) => `the request to promise ${ballotAndKey(m)}`,
  Promised: (m) => `the promise of ${m.ballot ? ballotAndKey(m) : "its ballot"}`,
  Accept: (m) => `the request to accept ${valueOf(m)} for key ${shown(m.key)} under ballot ${plainBallot(m.ballot)}`,
  TakeOver: (m) => `the request to ${takeOverOf(m)}`,
  Reserved: (m) => `its reservation of the ballots below ${m.ballot}`,
  Accepted: (m) => `the acceptance of ${m.ballot ?? "its proposal"}${keysOf(m) ? ` for ${keysOf(m)}` : ""}`,
  Refused: (m) => `the refusal: ballot ${m.promised} was promised for key ${shown(m.key)}`,
  LacksBase: () => "the request for the whole Accept",
  Read: (m) => `a request for its version of key ${shown(m.key)}`,
  Version: (m) => `the version ${m.accepted === "-" ? "nothing accepted" : m.accepted}`,
  Fetch: (m) => `the request for the value of key ${shown(m.key)}`,
  Register: (m) => `the value, ${valueOf(m)}`,
  Relay: (m) => `forwarded operations on key ${shown(m.key)}`,
  Evaluated: () => "results that are not chosen yet",
  RelayAnswer: () => "the results of its forwarded operations",
  NotHolder: () => "a rejection of its forwarded operations",
  MayForget: (m) => `a request to confirm the tombstone of key ${shown(m.key)}`,
  Listening: () => "a notice that a large frame is arriving",
  Probe: (m) => `a question about its progress on key ${shown(m.key)}`,
  ProbeReply: (m) => `a progress report for key ${shown(m.key)}`,
  Turn: (m) => `a notice that key ${shown(m.key)} is unlocked`,
  Missed: (m) => `a request to repair key ${shown(m.key)}`,
  Forget: (m) => `a request to remove the tombstone of key ${shown(m.key)}`,
  Forgotten: () => "a tombstone collection reply",
  Append: (m) => (m.entries.length ? entriesOf(m) : "a heartbeat"),
  Appended: (m) => `an acknowledgement up to entry ${m.match}`,
  Rejected: () => "a rejection",
  VoteRequest: (m) => `the ${m.trial ? "pre-vote request" : "request for its vote"} in term ${m.term}`,
  // A refusal carries its sender's term, which need not be the one that was asked about.
  Vote: (m) => (m.granted ? `a ${m.trial ? "pre-vote" : "vote"} for term ${m.term}` : `a refusal to vote${m.trial ? " (pre-vote)" : ""}`),
  Forward: () => "forwarded operations",
  ReadRequest: () => "a request for the commit index",
  ReadIndex: (m) => (m.index < 0 ? "a not-leader reply" : `the read index ${m.index}`),
};

function receivedSentence(frame) {
  const first = frame.messages[0];
  const what = first ? (RECEIVED[messageKind(first)]?.(first) ?? `a ${first.kind}`) : "a frame";
  const more = frame.messages.length > 1 ? `, and ${frame.messages.length - 1} more` : "";
  return `Node ${frame.target} receives from node ${frame.source} ${what}${more}`;
}

// Describe what journal rows change together: keys in Paxos mode, the log and vote in Raft mode. `rows` are the indices of
// their events, and `place` is where the changes have got to. Returns { words, claim } for each change.
function changesOf(reel, rows, place) {
  const writes = new Map();
  for (const row of rows) {
    const [, end] = reel.groupBefore(row + 1);
    for (let index = row + 1; index < end; index += 1) {
      const write = reel.writes.get(index);
      if (write?.node === reel.events[row][1]) writes.set(write.key, { ...(writes.get(write.key) ?? write), after: write.after });
    }
  }
  return [...writes.values()].flatMap((write) => (write.key === null ? logChanges(reel, write, place) : keyChanges(write, place)));
}

function keyChanges({ node, key, before, after }, place) {
  const { promised, accepted, value } = after;
  const changes = [];
  const accepts = accepted !== "-" && before?.accepted !== accepted;
  if (accepts) {
    const what = value === null ? `${shown(key)} absent` : `${shown(key)} = ${quoted(value)}`;
    changes.push({ words: `${what}, accepted under ballot ${plainBallot(accepted)}`, claim: keyClaim(node, key, place, { accepted, value }) });
  }
  if (promised !== (accepts ? plainBallot(accepted) : (before?.promised ?? "-"))) {
    changes.push({ words: `the promise of ballot ${promised} for key ${shown(key)}`, claim: keyClaim(node, key, place, { promised }) });
  }
  return changes;
}

function logChanges(reel, write, place) {
  const { node, before, after } = write;
  const { term, last, lastTerm } = after;
  const changes = [];
  if (last && (before?.last !== last || before.lastTerm !== lastTerm)) {
    changes.push({ words: `its log up to entry ${last}`, claim: entryClaim(node, last, { onDisk: place === "disk" }) });
  }
  if (before && before.term !== term) {
    changes.push({ words: `term ${term}${castsVote(reel, write) ? ", and its vote in it" : ""}`, claim: nodeClaim(node, { term, orLater: place === "disk" }) });
  }
  return changes;
}

// A trace does not record a node's vote. A candidate votes for itself, and another node in answer to a request.
function castsVote(reel, { node, after, turn }) {
  if (after.role === "candidate") return true;
  const [name, number] = reel.events[turn - 1] ?? [];
  return name === "receive" && reel.votes.has(`${node} ${reel.frames[number].source} ${after.term}`);
}

function diskCaption(opening, changes, otherwise) {
  const named = changes.slice(0, 2);
  const words = [...named.map((change) => change.words), ...(changes.length > 2 ? [`${changes.length - 2} more`] : [])];
  return { text: words.length ? `${opening}: ${listed(words)}` : otherwise, note: NOTES.commit, claims: named.map((change) => change.claim) };
}

function journalCaption(reel, start) {
  const [, node, , bytes] = reel.events[start];
  return diskCaption(`Node ${node} writes to its disk`, changesOf(reel, [start], "memory"), `Node ${node} writes ${plural(bytes, "byte")} to its disk`);
}

function commitCaption(reel, start) {
  const opening = `Node ${reel.events[start][1]} has it on disk`;
  return diskCaption(opening, changesOf(reel, reel.rowsOf(start), "disk"), opening);
}

function roleCaption(reel, index) {
  const [, node, role, term, leader, last, , committed] = reel.events[index];
  const before = reel.roles.get(node)?.at(index);
  if (!before || before.role !== role || before.term !== term) {
    const claims = [nodeClaim(node, { role, term })];
    if (role === "leader") return { text: `Node ${node} has a majority of votes: it is the leader of term ${term}`, note: NOTES.Vote, tone: "good", claims };
    if (role === "candidate") return { text: `Node ${node} becomes a candidate in term ${term}`, note: NOTES.VoteRequest, claims };
    return { text: `Node ${node} is a ${role} in term ${term}`, claims };
  }
  if (before.committed !== committed) {
    const claims = [entryClaim(node, committed, { committed: true })];
    return { text: `Node ${node} knows that the log is committed up to entry ${committed}`, note: NOTES.committed, tone: role === "leader" ? "good" : undefined, claims };
  }
  if (before.leader !== leader) return { text: leader ? `Node ${node} follows node ${leader}` : `Node ${node} has lost contact with its leader` };
  if (before.last !== last) return { text: `The log of node ${node} goes up to entry ${last}`, claims: [entryClaim(node, last, {})] };
  return { text: `Node ${node} has applied the log to its keys` };
}
