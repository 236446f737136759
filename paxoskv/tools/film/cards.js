// A node: who it is, what it holds of each key, and its disk.

function paintCard(now, card) {
  const { stage } = now;
  const { context, cardWidth: width, cardHeight: height } = stage;
  const { x, y, node } = card;
  const state = cardState(now.reel, node, now.position, stage.keys(), stage.entriesMax);
  const { up } = state;
  const paused = now.faultsOf(node, "pause");
  stage.targets.push({ left: x, right: x + width, top: y, bottom: y + height, kind: "node", node });
  // Shadows of the canvas's own are too slow for every frame.
  context.fillStyle = theme.dark ? "rgb(0 0 0 / 16%)" : "rgb(20 30 50 / 3%)";
  for (const spread of [4, 2.5, 1]) {
    rounded(context, x - spread, y - spread + 3, width + 2 * spread, height + 2 * spread, 10 + spread);
    context.fill();
  }
  rounded(context, x, y, width, height, 10);
  context.fillStyle = theme.panel;
  context.fill();
  context.lineWidth = 1;
  context.strokeStyle = up ? theme.line : theme.bad;
  context.setLineDash(up ? [] : [4, 4]);
  context.stroke();
  context.setLineDash([]);
  paintHead(now, card, state, paused);
  faded(context, up ? (paused ? 0.55 : 1) : 0.32, () => {
    let top = y + HEAD;
    if (!now.reel.paxos) {
      paintLog(now, card, state.log, top);
      top += 17;
    }
    paintRows(now, card, state.keys, top);
    paintDisk(now, card);
  });
}

function paintHead(now, card, { up, role, term }, paused) {
  const { context, cardWidth: width } = now.stage;
  const { x, y, node } = card;
  const middle = y + HEAD / 2 + 1;
  context.textAlign = "left";
  context.font = `650 13px ${theme.sans}`;
  context.fillStyle = up ? theme.ink : theme.faint;
  const name = `Node ${node}`;
  context.fillText(name, x + 12, middle);
  const room = width - 34 - widthOf(context, name);
  const showsRole = up && role !== null;
  context.textAlign = "right";
  if (showsRole) {
    const status = `${role}, term ${term}`;
    context.font = `${role === "leader" ? "650 " : ""}12px ${theme.sans}`;
    context.fillStyle = role === "leader" ? ballotColour(now.reel, `t${term}`) : theme.soft;
    context.fillText(widthOf(context, status) > room ? fitted(context, role, room) : status, x + width - 12, middle);
  }
  const fault = !up ? "crashed" : paused ? "standing still" : now.faultsOf(node, "partition") ? "cut off" : "";
  if (fault) {
    context.font = `12px ${theme.sans}`;
    context.fillStyle = up && paused ? theme.fault : theme.bad;
    // A leader that is cut off still believes that it leads, so the role stays and the fault goes below the log.
    context.fillText(fitted(context, fault, room), x + width - 12, showsRole ? y + HEAD + 21 : middle);
  }
}

const termColour = (reel, term) => ballotColour(reel, term ? `t${term}` : "-");

// The end of the log: dashed until an entry is on this node's disk, then outlined, and filled when it is also committed.
// A dot marks an entry that other nodes' disks have committed before it reached this one.
function paintLog(now, card, log, top) {
  const { context, cardWidth: width } = now.stage;
  const [x, y] = [card.x + 12, top];
  context.textAlign = "left";
  context.font = `10.5px ${theme.sans}`;
  context.fillStyle = theme.faint;
  context.fillText("log", x, y + 4);
  log.forEach(({ term, onDisk, committed }, place) => {
    const left = x + 22 + place * ENTRY;
    rounded(context, left, y, 8, 8, 2);
    context.strokeStyle = context.fillStyle = termColour(now.reel, term);
    context.lineWidth = 1.2;
    if (onDisk && committed) context.fill();
    else {
      context.setLineDash(onDisk ? [] : [2, 2]);
      context.stroke();
      context.setLineDash([]);
      if (committed) context.fillRect(left + 2.5, y + 2.5, 3, 3);
    }
  });
  context.textAlign = "right";
  context.fillStyle = theme.soft;
  if (log.length) context.fillText(String(log.at(-1).index), card.x + width - 12, y + 4);
}

function paintRows(now, card, keys, top) {
  const { context, cardWidth: width } = now.stage;
  const { reel } = now;
  const x = card.x + 12;
  const keyWidth = Math.min(width * 0.28, 10 + Math.max(14, ...keys.map(({ key }) => 7.4 * Math.min(9, key.length))));
  const promisedX = x + keyWidth;
  const promisedWidth = width < 200 ? 55 : 64;
  const valueX = reel.paxos ? promisedX + promisedWidth : promisedX;
  const valueWidth = card.x + width - 8 - valueX;
  context.font = `9.5px ${theme.sans}`;
  context.textAlign = "left";
  context.fillStyle = theme.faint;
  context.fillText("key", x, top + 4);
  if (reel.paxos) {
    context.fillText("promised", promisedX, top + 4);
    context.fillText("accepted", valueX + 2, top + 4);
  } else context.fillText("value", valueX + 2, top + 4);
  keys.forEach((held, number) => {
    const middle = top + 15 + ROW * number + ROW / 2 - 2;
    context.font = `12px ${theme.mono}`;
    context.fillStyle = theme.soft;
    context.fillText(fitted(context, shown(held.key), keyWidth - 8), x, middle);
    if (!held.memory) {
      context.fillStyle = theme.faint;
      context.fillText("–", promisedX, middle);
      return;
    }
    if (reel.paxos) paintPromises(now, held, promisedX, middle, promisedWidth - 4);
    paintValues(now, held, valueX, middle, valueWidth);
  });
}

// What to draw of a key's promise or accepted value: that on disk, then that in memory if it is newer.
function layers({ memory, disk }, field) {
  const found = disk && disk[field] !== "-" ? [{ state: disk, durable: true }] : [];
  if (memory[field] !== (disk?.[field] ?? "-")) found.push({ state: memory, durable: false });
  return found;
}

function paintNothing(context, x, middle) {
  context.font = `12px ${theme.mono}`;
  context.fillStyle = theme.faint;
  context.fillText("–", x, middle);
}

// Widths for one or two items in a row. If they do not fit, the wider one gives way first.
function shared(wanted, room) {
  if (wanted.length === 1) return [Math.min(wanted[0], room)];
  return wanted.map((width, place) => Math.min(width, Math.max(room / 2, room - wanted[1 - place])));
}

function paintPromises(now, held, left, middle, width) {
  const { context } = now.stage;
  const promises = layers(held, "promised");
  if (!promises.length) return paintNothing(context, left, middle);
  context.font = `600 11.5px ${theme.mono}`;
  const widths = shared(promises.map(({ state }) => widthOf(context, state.promised)), width - LAYER_GAP);
  let x = left;
  promises.forEach(({ state, durable }, place) => {
    context.strokeStyle = context.fillStyle = ballotColour(now.reel, state.promised);
    // A ballot is squeezed, because part of one would read as another ballot.
    faded(context, durable ? 1 : 0.75, () => context.fillText(state.promised, x, middle, widths[place]));
    if (!durable) {
      context.lineWidth = 1;
      context.setLineDash([2, 2]);
      context.beginPath();
      context.moveTo(x, middle + 7.5);
      context.lineTo(x + widths[place], middle + 7.5);
      context.stroke();
      context.setLineDash([]);
    }
    x += widths[place] + LAYER_GAP + 2;
  });
}

const valueLabel = (state) => (state.guard?.startsWith("locked") ? "locked: " : "") + (state.value === null ? "absent" : shown(state.value, 60));
const valuePadding = (state) => (state.chosen ? 24 : 12);

function paintValues(now, held, left, middle, width) {
  const { context } = now.stage;
  const values = layers(held, "accepted").filter(({ state }) => state.value !== null || state.accepted !== "0");
  if (!values.length) return paintNothing(context, left + 6, middle);
  context.font = `600 11.5px ${theme.mono}`;
  const widths = shared(values.map(({ state }) => Math.ceil(widthOf(context, valueLabel(state))) + valuePadding(state)), width - LAYER_GAP);
  let x = left;
  values.forEach(({ state, durable }, place) => {
    paintValue(now, held.key, state, durable, x, middle, widths[place]);
    x += widths[place] + LAYER_GAP;
  });
}

function paintValue(now, key, state, durable, x, middle, wide) {
  const { context } = now.stage;
  const { reel } = now;
  const { chosen } = state;
  const colour = reel.paxos ? ballotColour(reel, state.accepted) : termColour(reel, state.term);
  const pop = clamp(1 - now.age(state.index) * 3, 0, 1);
  context.font = `600 11.5px ${theme.mono}`;
  const text = fitted(context, valueLabel(state), wide - valuePadding(state));
  const high = 16;
  const glow = chosen ? chosenGlow(now, key, state.accepted) : 0;
  if (glow > 0) {
    faded(context, glow, () => {
      context.strokeStyle = theme.good;
      context.lineWidth = 2;
      const spread = 2 + 5 * (1 - glow);
      rounded(context, x - spread, middle - high / 2 - spread, wide + 2 * spread, high + 2 * spread, 12);
      context.stroke();
    });
  }
  rounded(context, x - pop, middle - high / 2 - pop, wide + 2 * pop, high + 2 * pop, 9);
  if (durable) {
    context.fillStyle = colour;
    context.fill();
    context.fillStyle = theme.dark ? theme.page : "#fff";
  } else {
    context.strokeStyle = colour;
    context.lineWidth = 1.3;
    context.setLineDash([3, 2.5]);
    context.stroke();
    context.setLineDash([]);
    context.fillStyle = colour;
  }
  context.textAlign = "left";
  context.fillText(text, x + 6, middle + 0.5);
  if (chosen) {
    context.font = `700 11px ${theme.sans}`;
    context.fillText("✓", x + wide - 14, middle + 0.5);
  }
}

function chosenGlow(now, key, accepted) {
  const chosen = now.reel.chosen.get(key)?.at(now.position);
  return chosen?.version === accepted ? clamp(1 - now.age(chosen.index) / 1.1, 0, 1) : 0;
}

function paintDisk(now, card) {
  const { stage, reel } = now;
  const { context, cardWidth: width, cardHeight: height } = stage;
  const [x, y] = [card.x + 12, card.y + height - FOOT + 4];
  const stalled = now.faultsOf(card.node, "disk-stall", "disk-full");
  const flash = Math.max(0, ...now.recent.filter((index) => reel.events[index][0] === "commit" && reel.events[index][1] === card.node).map((index) => 1 - now.age(index) * 2.5));
  context.strokeStyle = theme.line;
  context.lineWidth = 1;
  context.beginPath();
  context.moveTo(card.x + 1, y - 5);
  context.lineTo(card.x + width - 1, y - 5);
  context.stroke();
  cylinder(context, x, y, stalled ? theme.bad : theme.soft, flash);
  const rows = reel.rows.at(now.position).filter((row) => row.node === card.node);
  const end = card.x + width - 12;
  const begin = x + 20;
  rows.slice(-12).forEach((row) => {
    const from = now.filmAt(row.start);
    const to = row.end === Infinity || stalled ? from + now.clock.typical * 4 : now.filmAt(row.end);
    const share = clamp((now.film - from) / Math.max(1e-12, to - from), 0, stalled ? 0.5 : 1);
    context.fillStyle = stalled ? theme.bad : theme.doubt;
    rounded(context, end - 9 - (end - 9 - begin) * smooth(share), y + 4, 9, 8, 2);
    context.fill();
  });
  context.font = `11px ${theme.sans}`;
  if (stalled) {
    context.textAlign = "left";
    context.fillStyle = theme.bad;
    context.fillText("hangs", begin, y + 8.5);
  } else if (!rows.length) {
    const stored = reel.stored.get(card.node).at(now.position) ?? 0;
    context.textAlign = "left";
    context.fillStyle = theme.faint;
    context.fillText(stored ? `${plural(stored, "row")} on disk` : "nothing on disk yet", begin, y + 8);
  }
}

function cylinder(context, x, y, colour, flash) {
  context.strokeStyle = flash > 0 ? theme.good : colour;
  context.lineWidth = 1.3 + flash;
  context.beginPath();
  context.ellipse(x + 6, y + 3, 6, 2.4, 0, 0, 2 * Math.PI);
  context.moveTo(x, y + 3);
  context.lineTo(x, y + 11.5);
  context.ellipse(x + 6, y + 11.5, 6, 2.4, 0, Math.PI, 0, true);
  context.lineTo(x + 12, y + 3);
  context.stroke();
}
