// What a node's card shows at a position. cards.js paints a node's role, log and keys only from this, and the claims of
// the captions (claims.js) are tested against it.

// Returns:
//   up          false after a crash
//   role, term  in Raft mode, or null
//   log         the last `entriesMax` entries, each { index, term, onDisk, committed }
//   keys        for each of `keys`, { key, memory, disk }. Each of those is { promised, accepted, value, guard, chosen },
//               or null if unknown. They differ while a journal row is under way.
function cardState(reel, node, position, keys, entriesMax) {
  const memory = reel.roles.get(node).at(position);
  const disk = reel.durableRoles.get(node).at(position);
  const log = [];
  for (let index = Math.max(1, memory?.last - entriesMax + 1); index <= memory?.last; index += 1) {
    const term = reel.entryTerm(memory, index);
    // The disk may still hold another leader's entry at this index.
    const onDisk = index <= disk?.last && reel.entryTerm(disk, index) === term;
    log.push({ index, term, onDisk, committed: index <= memory.committed });
  }
  const held = (key, history) => {
    const state = history.at(position);
    if (!state) return null;
    if (reel.paxos) return { ...state, chosen: isChosen(reel, position, key, state.accepted) };
    // A key's version in Raft mode is its entry's index times 2 ** 20, plus its place in the entry.
    return { ...state, term: memory && reel.entryTerm(memory, Math.floor(Number(state.accepted) / 2 ** 20)) };
  };
  return {
    // A trace that was cut may begin when all nodes run already.
    up: reel.lives.get(node).at(position)?.up ?? true,
    role: memory?.role ?? null,
    term: memory?.term ?? null,
    log,
    keys: keys.map((key) => ({ key, memory: held(key, reel.stateHistory(node, key)), disk: held(key, reel.diskHistory(node, key)) })),
  };
}

function isChosen(reel, position, key, accepted) {
  const chosen = reel.chosen.get(key)?.at(position);
  if (!chosen) return false;
  const [ballot, step] = accepted.split("/");
  const [chosenBallot, chosenStep] = chosen.version.split("/");
  return ballot === chosenBallot && Number(step) <= Number(chosenStep);
}
